//! If removal must be final, write a marker. An edge replica renews a session that head office deletes meanwhile, and the put
//! survives the delete.

use std::time::Duration;

use futures::future::try_join;
use simulations::app::{Db, DbError, Failure, Simulation, Written};

use crate::Layout;

const SESSION: &str = "/sessions/7";

async fn revoke(db: &impl Db, layout: Layout) -> Result<Written, DbError> {
    match layout {
        Layout::Wrong => db.delete(SESSION).await,
        Layout::Right => db.put("/revoked/7", "").await,
    }
}

async fn is_valid(db: &impl Db) -> Result<bool, DbError> {
    Ok(db.get(SESSION).await?.is_some() && db.get("/revoked/7").await?.is_none())
}

pub(crate) fn simulate(layout: Layout, seeds: u64) -> Result<(), Failure> {
    let simulation = Simulation::fleet(3).replicas(1).writable("/sessions");
    simulation.seeds(seeds).try_run(async |cluster| {
        let office = cluster.run_on(0, async |node| {
            while node.put(SESSION, "opened").await.is_err() {
                node.sleep(Duration::from_secs(1)).await;
            }
            node.sleep_up_to(Duration::from_secs(10)).await;
            while revoke(&node, layout).await.is_err() {
                node.sleep(Duration::from_secs(1)).await;
            }
            Ok(())
        });
        let shop = cluster.run_on(3, async |node| {
            for _ in 0..10 {
                node.sleep_up_to(Duration::from_secs(4)).await;
                if is_valid(&node).await? {
                    node.put(SESSION, "renewed").await?;
                }
            }
            Ok(())
        });
        Box::pin(try_join(office, shop)).await?;
        cluster.settle().await?;
        if is_valid(&cluster.node(0)).await? {
            return Err(format!("{SESSION} was revoked, and is valid again").into());
        }
        Ok(())
    })
}
