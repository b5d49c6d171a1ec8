//! A bank in a fleet. What it tells a customer about a transfer must agree with its ledger.

use std::cell::RefCell;

use simulations::app::{Db, DbError, ErrorKind, Failure, Op, Simulation, Written};

use super::assert_found;
use crate::app::{SECOND, settled};

#[derive(Clone, Copy)]
enum Version {
    Right,
    RepeatsMaybeWritten,
    RefusesMaybeWritten,
    AcceptsMaybeWritten,
    RetriesOnce,
}

/// Moves one unit, and records the transfer's id in the ledger.
async fn attempt(db: &impl Db, id: &str) -> Result<Written, DbError> {
    let record = format!("/ledger/{id}/{}", db.random(1 << 32));
    let mut ops = vec![Op::put(record.parse()?, "")];
    for (account, amount) in [("/accounts/a", -1), ("/accounts/b", 1)] {
        let key = account.parse()?;
        ops.push(match db.get(account).await? {
            Some(old) => Op::put(key, (old.json::<i64>()? + amount).to_string()).if_match(old.dot),
            None => Op::put(key, amount.to_string()).if_absent(),
        });
    }
    db.batch(ops).await
}

/// Whether the customer is told that the transfer succeeded.
async fn transfer(db: &impl Db, version: Version, id: &str) -> bool {
    match attempt(db, id).await {
        Err(error) if error.kind() == ErrorKind::MaybeWritten => match version {
            Version::Right => settled(db, Err(error)).await.is_ok(),
            Version::RepeatsMaybeWritten => {
                while settled(db, attempt(db, id).await).await.is_err() {
                    db.sleep(SECOND).await;
                }
                true
            }
            Version::RefusesMaybeWritten => false,
            Version::AcceptsMaybeWritten => true,
            Version::RetriesOnce => db.retry(&error).await.is_ok(),
        },
        known => known.is_ok(),
    }
}

fn simulate(version: Version) -> Result<(), Failure> {
    Simulation::fleet(3).try_run(async |cluster| {
        let told = RefCell::new(Vec::new());
        let customers = cluster.run_on_all(async |node| {
            for _ in 0..4 {
                node.sleep_up_to(3 * SECOND).await;
                let id = node.random(1 << 32).to_string();
                let succeeded = transfer(&node, version, &id).await;
                told.borrow_mut().push((id, succeeded));
            }
            Ok(())
        });
        customers.await?;
        cluster.settle().await?;
        for (id, succeeded) in told.take() {
            let records = format!("/ledger/{id}");
            let wrong = match (succeeded, cluster.node(0).list(&records).await?.len()) {
                (true, 1) | (false, 0) => continue,
                (true, 0) => "confirmed, but not made",
                (true, _) => "made twice",
                (false, _) => "refused, but made",
            };
            return Err(format!("the transfer {records} was {wrong}").into());
        }
        Ok(())
    })
}

#[test]
fn right_version_passes() {
    simulate(Version::Right).unwrap();
}

#[test]
fn repeats_maybe_written() {
    assert_found(simulate(Version::RepeatsMaybeWritten), "made twice");
}

#[test]
fn refuses_maybe_written() {
    assert_found(simulate(Version::RefusesMaybeWritten), "refused, but made");
}

#[test]
fn accepts_maybe_written() {
    assert_found(
        simulate(Version::AcceptsMaybeWritten),
        "confirmed, but not made",
    );
}

#[test]
fn retries_once() {
    assert_found(simulate(Version::RetriesOnce), "refused, but made");
}
