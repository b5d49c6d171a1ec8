//! A shop on standalone peers. An order that it has confirmed must survive the loss of its node.

use std::cell::RefCell;

use simulations::app::{Db, Durability, ErrorKind, Failure, Simulation};

use super::assert_found;
use crate::app::{SECOND, settled};

#[derive(Clone, Copy)]
enum Version {
    Right,
    AcceptsMaybeWritten,
    AcceptsAfterOneRetry,
    Prefer,
}

/// Whether the shop confirms the order.
async fn order(db: &impl Db, version: Version, key: &str) -> bool {
    let db = db.with_durability(match version {
        Version::Prefer => Durability::Prefer(2),
        _ => Durability::Require(2),
    });
    let result = match (version, db.put(key, "paid").await) {
        (Version::AcceptsMaybeWritten, result) => result,
        (Version::AcceptsAfterOneRetry, Err(error)) => db.retry(&error).await,
        (_, result) => settled(&db, result).await,
    };
    result
        .err()
        .is_none_or(|it| it.kind() == ErrorKind::MaybeWritten)
}

fn simulate(version: Version) -> Result<(), Failure> {
    Simulation::peers(3).try_run(async |cluster| {
        let confirmed = RefCell::new(Vec::new());
        let shop = cluster.run_on(0, async |node| {
            for _ in 0..8 {
                node.sleep_up_to(3 * SECOND).await;
                let key = format!("/orders/{}", node.random(1 << 32));
                if order(&node, version, &key).await {
                    confirmed.borrow_mut().push(key);
                }
            }
            Ok(())
        });
        shop.await?;
        cluster.wipe(0);
        cluster.settle().await?;
        for key in confirmed.take() {
            let found = cluster.node(1).get(&key).await?;
            found.ok_or(format!("{key} was confirmed, and is lost"))?;
        }
        Ok(())
    })
}

#[test]
fn right_version_passes() {
    simulate(Version::Right).unwrap();
}

#[test]
fn accepts_maybe_written() {
    assert_found(simulate(Version::AcceptsMaybeWritten), "is lost");
}

#[test]
fn accepts_after_one_retry() {
    assert_found(simulate(Version::AcceptsAfterOneRetry), "is lost");
}

#[test]
fn prefer() {
    assert_found(simulate(Version::Prefer), "is lost");
}
