//! Peers that are often offline put, resume, read, resolve and remove files. The rules must lose no file, and each shortcut of
//! `docs/design/files.md` must lose one. `SIM_SEEDS=500` runs the rules longer.

mod ledger;
mod store;
mod user;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::pin::pin;
use std::rc::Rc;

use futures::future::{Either, select};
use hoarder_proto::internal::files::FileKey;
use simulations::app::{Cluster, Result, Simulation};

use self::ledger::{Ledger, Mark};
use self::store::Store;
use self::user::User;
use super::SECOND;

const PEERS: usize = 3;
const FILES: u8 = 4;
/// A file is left alone after these rounds, because a later put would hide a loss.
const ROUNDS_PER_FILE: usize = 2;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Shortcut {
    ShareChunksByHash,
    CollectChunksWithoutHead,
    PutDeletesUnfinished,
    ResolveByNewHead,
    ResolveByDeleting,
}

fn file_key(number: u8) -> FileKey {
    FileKey::new(format!("/files/{number}").parse().unwrap()).unwrap()
}

/// Cuts most links early in a round, and restarts the nodes that crash. It never returns.
async fn disturb(cluster: &Cluster) {
    let node = cluster.node(0);
    node.sleep_up_to(SECOND).await;
    for one in 0..PEERS {
        for other in 0..one {
            if node.random(4) > 0 {
                cluster.cut(&[one], &[other]);
            }
        }
    }
    loop {
        cluster.sleep(SECOND).await;
        for id in 0..PEERS {
            cluster.restart(id).await;
        }
    }
}

/// Each user acts once, and again after a crash. The peers then get a random time to sync.
async fn round(cluster: &Cluster, users: &[User]) -> Result {
    let acting = cluster.run_on_all(async |node| Box::pin(users[node.id()].act()).await);
    let acting = pin!(acting);
    let disturbing = pin!(disturb(cluster));
    if let Either::Left((acted, _)) = select(acting, disturbing).await {
        acted?;
    }
    cluster.heal();
    cluster.node(0).sleep_up_to(8 * SECOND).await;
    Ok(())
}

/// Returns the situations that the run has reached.
async fn scenario(cluster: Cluster, shortcut: Option<Shortcut>) -> Result<BTreeSet<Mark>> {
    let ledger = Rc::new(RefCell::new(Ledger::default()));
    let store = |id: usize| Store::new(cluster.node(id), shortcut, Rc::clone(&ledger));
    for number in 0..FILES {
        let user = |id: usize| User::new(cluster.clone(), store(id), number);
        let users: Vec<_> = (0..PEERS).map(user).collect();
        for _ in 0..ROUNDS_PER_FILE {
            round(&cluster, &users).await?;
        }
    }
    cluster.settle().await?;
    for id in 0..PEERS {
        ledger::check_nothing_is_lost(&store(id)).await?;
    }
    Ok(ledger.take().marks)
}

/// The scenario's own cuts and crashes must suffice. Without random faults, a failure also needs no shrinking.
#[track_caller]
fn assert_caught(shortcut: Shortcut, reason: &str) {
    let simulation = Simulation::peers(PEERS).faults(&[]).seeds(100);
    let result =
        simulation.try_run(async |cluster| scenario(cluster, Some(shortcut)).await.map(drop));
    let failure = result.unwrap_err();
    assert!(failure.message().contains(reason), "{failure}");
    println!("{failure}");
}

#[test]
fn the_rules_lose_no_file() {
    let reached = RefCell::new(BTreeSet::new());
    let simulation = Simulation::peers(PEERS).fault_time(60 * SECOND);
    simulation.run(async |cluster| {
        let marks = scenario(cluster, None).await?;
        reached.borrow_mut().extend(marks);
        Ok(())
    });
    let is_replay = std::env::var_os("SIM_SEED").is_some();
    if !is_replay {
        assert_eq!(reached.take(), BTreeSet::from(Mark::ALL));
    }
}

/// The control for the shortcuts, which run without random faults.
#[test]
fn the_rules_lose_no_file_without_random_faults() {
    let simulation = Simulation::peers(PEERS).faults(&[]).seeds(10);
    simulation.run(async |cluster| scenario(cluster, None).await.map(drop));
}

#[test]
fn sharing_chunks_by_hash_loses_a_version() {
    assert_caught(Shortcut::ShareChunksByHash, "is lost");
}

#[test]
fn collecting_chunks_without_a_head_loses_a_version() {
    assert_caught(Shortcut::CollectChunksWithoutHead, "is lost");
}

#[test]
fn a_put_that_deletes_unfinished_uploads_loses_a_version() {
    assert_caught(Shortcut::PutDeletesUnfinished, "is lost");
}

#[test]
fn resolving_by_a_new_head_loses_a_version() {
    assert_caught(Shortcut::ResolveByNewHead, "is lost");
}

#[test]
fn resolving_by_deleting_loses_a_file() {
    assert_caught(Shortcut::ResolveByDeleting, "has no readable version");
}
