//! A map that a watch keeps. Once the writes have ended, it must equal the listing.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::pin::pin;

use futures::StreamExt as _;
use futures::future::select;
use simulations::app::{Change, Db, Dot, Failure, Key, Result, Simulation};

use super::assert_found;
use crate::app::SECOND;

#[derive(Clone, Copy, PartialEq)]
enum Version {
    Right,
    IgnoresReset,
}

async fn follow(db: &impl Db, version: Version, cache: &RefCell<BTreeMap<Key, Dot>>) -> Result {
    loop {
        if let Ok(mut watch) = db.watch("/items").await {
            cache.borrow_mut().clear();
            while let Some(Ok(change)) = watch.next().await {
                let mut cache = cache.borrow_mut();
                match change {
                    Change::Put(entry) => _ = cache.insert(entry.key, entry.dot),
                    Change::Deleted(key) => _ = cache.remove(&key),
                    Change::Reset if version == Version::Right => cache.clear(),
                    Change::Reset | Change::Listed => {}
                }
            }
        }
        db.sleep(SECOND).await;
    }
}

fn simulate(simulation: &Simulation, version: Version) -> Result<(), Failure> {
    simulation.try_run(async |cluster| {
        let cache = RefCell::default();
        let following = cluster.run_on(0, async |node| follow(&node, version, &cache).await);
        let checking = async {
            let writers = cluster.run_on_all(async |node| {
                for round in 0..8 {
                    let key = |round: u32| format!("/items/{}-{round}", node.id());
                    node.sleep_up_to(3 * SECOND).await;
                    _ = node.put(&key(round + 1), "").await;
                    _ = node.delete(&key(round)).await;
                }
                Ok(())
            });
            writers.await?;
            cluster.settle().await?;
            cluster.sleep(15 * SECOND).await;
            let listed = cluster.node(0).list("/items").await?.into_iter();
            let listed: BTreeMap<_, _> = listed.map(|entry| (entry.key, entry.dot)).collect();
            assert_eq!(cache.take(), listed, "the cache is stale");
            Ok(())
        };
        select(pin!(following), pin!(checking))
            .await
            .factor_first()
            .0
    })
}

#[test]
fn right_version_passes() {
    for simulation in [Simulation::peers(3), Simulation::fleet(3)] {
        simulate(&simulation, Version::Right).unwrap();
    }
}

#[test]
fn ignores_reset() {
    for simulation in [Simulation::peers(3), Simulation::fleet(3)] {
        assert_found(simulate(&simulation, Version::IgnoresReset), "is stale");
    }
}
