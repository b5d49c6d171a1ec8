//! Deletes are writes, and can race. A plain delete also removes a message that arrived after the get.

use std::cell::RefCell;
use std::time::Duration;

use futures::future::try_join;
use simulations::app::{Db, Failure, Op, Result, Simulation};

use crate::Layout;

const INBOX: &str = "/inbox/7";

async fn consume(db: &impl Db, layout: Layout, process: impl AsyncFn(&[u8])) -> Result {
    if let Some(message) = db.get(INBOX).await? {
        process(&message.value).await;
        let delete = match layout {
            Layout::Wrong => Op::delete(message.key),
            Layout::Right => Op::delete(message.key).seen([message.dot]),
        };
        db.batch([delete]).await?;
    }
    Ok(())
}

pub(crate) fn simulate(layout: Layout, seeds: u64) -> Result<(), Failure> {
    Simulation::peers(2).seeds(seeds).try_run(async |cluster| {
        let processed = RefCell::new(Vec::new());
        // A message replaces the previous one, so only the last must arrive.
        let producer = cluster.run_on(0, async |node| {
            let mut message = String::new();
            for _ in 0..3 {
                node.sleep_up_to(Duration::from_secs(5)).await;
                message = format!("message-{}", node.random(1_000_000));
                node.put(INBOX, &message).await?;
            }
            Ok(message)
        });
        let consumer = cluster.run_on(1, async |node| {
            let process = async |message: &[u8]| {
                node.sleep(Duration::from_secs(2)).await;
                processed.borrow_mut().push(message.to_vec());
            };
            for _ in 0..20 {
                node.sleep(Duration::from_secs(1)).await;
                consume(&node, layout, &process).await?;
            }
            Ok(())
        });
        let (last, ()) = Box::pin(try_join(producer, consumer)).await?;
        cluster.settle().await?;
        let waiting = cluster.node(1).get(INBOX).await?;
        if waiting.is_some_and(|it| it.value == last)
            || processed.take().contains(&last.clone().into())
        {
            return Ok(());
        }
        Err(format!("{last} was deleted unread").into())
    })
}
