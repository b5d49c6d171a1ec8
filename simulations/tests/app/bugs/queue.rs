//! Workers in a fleet take jobs under leases. Each job must get one result.

use simulations::app::{Db, DbError, Failure, Op, Simulation};

use super::assert_found;
use crate::app::{SECOND, settled};

const JOBS: usize = 4;

#[derive(Clone, Copy)]
enum Version {
    Right,
    ChecksThenWrites,
}

/// Returns whether the job is known to have a result.
async fn work(db: &impl Db, version: Version, job: usize) -> Result<bool, DbError> {
    let lease = format!("/jobs/{job}/lease");
    let results = format!("/jobs/{job}/results");
    let take = Op::put_for(lease.parse()?, "", 5 * SECOND).if_absent();
    let held = settled(db, db.batch([take]).await).await?.dot.unwrap();
    let release = Op::delete(lease.parse()?).if_match(held);
    if db.list(&results).await?.is_empty() {
        db.sleep(SECOND).await;
        let result = Op::put(format!("{results}/{}", db.random(1 << 32)).parse()?, "");
        match version {
            Version::Right => return db.batch([result, release]).await.map(|_| true),
            Version::ChecksThenWrites => {
                if db.get(&lease).await?.is_none_or(|it| it.dot != held) {
                    return Ok(false);
                }
                db.batch([result]).await?;
            }
        }
    }
    _ = db.batch([release]).await;
    Ok(true)
}

fn simulate(version: Version) -> Result<(), Failure> {
    Simulation::fleet(3).try_run(async |cluster| {
        let workers = cluster.run_on_all(async |node| {
            for job in 0..JOBS {
                while !work(&node, version, job).await.unwrap_or(false) {
                    node.sleep_up_to(3 * SECOND).await;
                }
            }
            Ok(())
        });
        workers.await?;
        cluster.settle().await?;
        for job in 0..JOBS {
            let count = cluster
                .node(0)
                .list(&format!("/jobs/{job}/results"))
                .await?
                .len();
            assert!(count == 1, "/jobs/{job} has {count} results");
        }
        Ok(())
    })
}

#[test]
fn right_version_passes() {
    simulate(Version::Right).unwrap();
}

#[test]
fn checks_then_writes() {
    assert_found(simulate(Version::ChecksThenWrites), "has 2 results");
}
