//! Confirm replication. A peer is discarded a second after its put, which a partition has kept from the others.

use std::time::Duration;

use simulations::app::{Db, Durability, ErrorKind, Failure, Result, Simulation};

use crate::Layout;

const ORDER: &str = "/orders/7";

async fn record_payment(db: &impl Db, layout: Layout) -> Result {
    let durability = match layout {
        Layout::Wrong => Durability::Local,
        Layout::Right => Durability::Require(2),
    };
    let mut written = db.with_durability(durability).put(ORDER, "paid").await;
    while let Err(error) = &written
        && error.kind() == ErrorKind::MaybeWritten
    {
        written = db.retry(error).await;
    }
    written?;
    Ok(())
}

pub(crate) fn simulate(layout: Layout, seeds: u64) -> Result<(), Failure> {
    Simulation::peers(3).seeds(seeds).try_run(async |cluster| {
        let payment = cluster.run_on(0, async |node| {
            node.sleep_up_to(Duration::from_secs(20)).await;
            record_payment(&node, layout).await
        });
        payment.await?;
        cluster.sleep(Duration::from_secs(1)).await;
        cluster.wipe(0);
        cluster.settle().await?;
        match cluster.node(1).get(ORDER).await? {
            Some(_) => Ok(()),
            None => Err(format!("{ORDER} was lost with its node").into()),
        }
    })
}
