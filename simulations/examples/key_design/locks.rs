//! A check before a write is not a lock. Even in a fleet, a worker can pause or lose its quorum between the charge and its record,
//! and the next one charges again.

use std::cell::RefCell;
use std::time::Duration;

use simulations::app::{Db, DbError, Failure, Op, Simulation};

use crate::Layout;

/// A payment provider: the idempotency key of each charge.
#[derive(Default)]
struct Card(RefCell<Vec<Option<&'static str>>>);

impl Card {
    fn charge(&self, key: Option<&'static str>) {
        let mut charges = self.0.borrow_mut();
        if key.is_none() || !charges.contains(&key) {
            charges.push(key);
        }
    }
}

async fn work(db: &impl Db, layout: Layout, worker: usize, card: &Card) -> Result<(), DbError> {
    if layout == Layout::Wrong {
        let lock = Op::put_for("/jobs/7/lock".parse()?, "", Duration::from_secs(5));
        db.batch([lock.if_absent()]).await?;
    }
    if db.list("/jobs/7/done").await?.is_empty() {
        card.charge((layout == Layout::Right).then_some("job-7"));
        db.sleep(Duration::from_secs(4)).await;
        db.put(&format!("/jobs/7/done/{worker}"), "").await?;
    }
    Ok(())
}

pub(crate) fn simulate(layout: Layout, seeds: u64) -> Result<(), Failure> {
    Simulation::fleet(3).seeds(seeds).try_run(async |cluster| {
        let card = Card::default();
        let workers = cluster.run_on_all(async |node| {
            loop {
                node.sleep_up_to(Duration::from_secs(6)).await;
                if work(&node, layout, node.id(), &card).await.is_ok() {
                    return Ok(());
                }
            }
        });
        workers.await?;
        match card.0.take().len() {
            1 => Ok(()),
            times => Err(format!("the card was charged {times} times for /jobs/7").into()),
        }
    })
}
