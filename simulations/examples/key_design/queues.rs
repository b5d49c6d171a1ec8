//! Start a queue from its head again. A job from a disconnected peer arrives behind the worker's position.

use std::cell::RefCell;
use std::time::{Duration, UNIX_EPOCH};

use simulations::app::{Db, Failure, Key, Result, Simulation};

use crate::Layout;

/// `done` has the finished jobs, in the order of service.
async fn work(db: &impl Db, layout: Layout, done: &RefCell<Vec<Key>>) -> Result {
    let after = match layout {
        Layout::Wrong => done.borrow().last().cloned(),
        Layout::Right => None,
    };
    for job in db.list("/jobs").await? {
        if after.as_ref().is_none_or(|after| job.key > *after) {
            done.borrow_mut().push(job.key.clone());
            db.delete(job.key.as_str()).await?;
        }
    }
    Ok(())
}

pub(crate) fn simulate(layout: Layout, seeds: u64) -> Result<(), Failure> {
    Simulation::peers(3).seeds(seeds).try_run(async |cluster| {
        let queued = RefCell::new(Vec::new());
        let done = RefCell::new(Vec::new());
        let running = cluster.run_on_all(async |node| {
            for _ in 0..4 {
                node.sleep_up_to(Duration::from_secs(6)).await;
                if node.id() == 0 {
                    work(&node, layout, &done).await?;
                } else {
                    let time = node.now().duration_since(UNIX_EPOCH)?.as_millis();
                    let job: Key = format!("/jobs/{time:015}-{}", node.id()).parse()?;
                    node.put(job.as_str(), "").await?;
                    queued.borrow_mut().push(job);
                }
            }
            Ok(())
        });
        running.await?;
        cluster.settle().await?;
        work(&cluster.node(0), layout, &done).await?;
        let done = done.take();
        match queued.take().iter().find(|job| !done.contains(job)) {
            Some(job) => Err(format!("{job} never ran, although the worker emptied /jobs").into()),
            None => Ok(()),
        }
    })
}
