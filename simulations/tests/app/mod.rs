//! Applications in the simulator.

mod bugs;
mod calls;
mod failures;
mod files;
mod first;
#[path = "../../../hoarder/examples/shopping/test.rs"]
mod shopping;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::{join, try_join};
use simulations::app::{
    self as api, Change, Db, DbError, Durability, ErrorKind, Node, Op, Simulation, Written,
};

const SECOND: Duration = Duration::from_secs(1);

fn scripted(simulation: Simulation) -> Simulation {
    simulation.faults(&[]).seeds(1)
}

#[test]
fn the_guide_shows_the_first_test() {
    let guide = include_str!("../../../docs/testing.md");
    let test = include_str!("first.rs");
    assert!(guide.contains(&format!("```rust\n{test}```")));
    assert!(test.lines().count() <= 30);
}

#[test]
fn simulated_nodes_pass_the_calls_that_real_ones_do() {
    // One of four members holds no copy.
    let fleet = (0..5).map(|id| (Simulation::fleet(4).replicas(1), id));
    let single = [
        Simulation::peers(1),
        Simulation::peers(2),
        Simulation::fleet(1),
    ];
    for (simulation, id) in single.map(|it| (it, 0)).into_iter().chain(fleet) {
        scripted(simulation).run(async |cluster| Ok(calls::check_calls(cluster.node(id)).await?));
    }
}

#[test]
fn cut_peers_keep_siblings_and_a_clock_decides_the_winner() {
    scripted(Simulation::peers(2)).run(async |cluster| {
        cluster.cut(&[0], &[1]);
        cluster.step_clock(0, 60_000);
        let ahead = cluster.node(0);
        let other = cluster.node(1);
        assert_eq!(ahead.now(), other.now() + 60 * SECOND);
        ahead.put("/k", "earlier").await?;
        let confirmed = other.with_durability(Durability::Require(2));
        let error = confirmed.put("/k", "later").await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::MaybeWritten);
        cluster.heal();
        while other.retry(&error).await.is_err() {}
        cluster.settle().await?;
        let siblings = other.siblings("/k").await?;
        let values: Vec<_> = siblings.into_iter().map(|it| it.value).collect();
        assert_eq!(values, ["earlier", "later"]);
        assert_eq!(ahead.now(), other.now());
        Ok(())
    });
}

#[test]
fn a_member_without_a_quorum_fails_while_the_others_continue() {
    scripted(Simulation::fleet(3)).run(async |cluster| {
        cluster.cut(&[0], &[1, 2]);
        cluster.sleep(30 * SECOND).await;
        let alone = cluster.node(0);
        let other = cluster.node(1);
        let failed = [
            alone.put("/k", "alone").await.err(),
            alone.get("/k").await.err(),
        ];
        let kinds = failed.map(|error| error.unwrap().kind());
        assert_eq!(kinds, [ErrorKind::Unavailable; 2]);
        other.put("/k", "quorum").await?;
        cluster.settle().await?;
        assert_eq!(alone.get("/k").await?.unwrap().value, "quorum");
        Ok(())
    });
}

#[test]
fn an_edge_replica_keeps_to_its_grant_while_offline() {
    let simulation = Simulation::fleet(1).replicas(2).writable("/stock");
    scripted(simulation.add_only("/sales")).run(async |cluster| {
        let till = cluster.node(1);
        cluster.cut(&[0], &[1]);
        cluster.crash(1);
        assert_eq!(till.get("/k").await.unwrap_err().kind(), ErrorKind::Closed);
        cluster.restart(1).await;
        till.put("/stock/tea", "3").await?;
        till.put("/sales/1", "tea").await?;
        for refused in [
            till.put("/prices/tea", "0").await,
            till.add("/sales/count", 1).await,
            till.delete("/sales/1").await,
        ] {
            assert_eq!(refused.unwrap_err().kind(), ErrorKind::Invalid);
        }
        assert!(cluster.node(0).list("/").await?.is_empty());
        cluster.wipe(2);
        cluster.settle().await?;
        assert_eq!(cluster.node(2).list("/").await?.len(), 2);
        Ok(())
    });
}

#[test]
fn a_crash_ends_tasks_and_restarts_the_application_and_a_pause_delays_them() {
    scripted(Simulation::peers(1)).run(async |cluster| {
        let ticks = Rc::new(Cell::new(0));
        let starts = Cell::new(0);
        let app = cluster.run_on(0, async |node| {
            starts.set(starts.get() + 1);
            let ticks = Rc::clone(&ticks);
            let clock = node.clone();
            node.spawn(async move {
                loop {
                    clock.sleep(SECOND).await;
                    ticks.set(ticks.get() + 1);
                }
            });
            node.sleep(60 * SECOND).await;
            Ok(starts.get())
        });
        let script = async {
            cluster.sleep(SECOND * 5 / 2).await;
            cluster.pause(0, 10 * SECOND);
            cluster.sleep(9 * SECOND).await;
            assert_eq!(ticks.get(), 2);
            cluster.sleep(SECOND * 3 / 2).await;
            assert_eq!(ticks.get(), 3);
            cluster.crash(0);
            cluster.sleep(10 * SECOND).await;
            cluster.restart(0).await;
            cluster.sleep(SECOND * 3 / 2).await;
            assert_eq!(ticks.get(), 4);
        };
        assert_eq!(join(app, script).await.0?, 2);
        Ok(())
    });
}

#[test]
fn a_wiped_member_serves_reads_once_its_restart_returns() {
    scripted(Simulation::fleet(3)).run(async |cluster| {
        cluster.node(0).put("/k", "kept").await?;
        cluster.wipe(0);
        cluster.restart(0).await;
        assert_eq!(cluster.node(0).get("/k").await?.unwrap().value, "kept");
        Ok(())
    });
}

#[test]
fn a_deadline_ends_a_write_and_its_retry_by_the_true_clock() {
    scripted(Simulation::peers(2)).run(async |cluster| {
        let node = cluster.node(0);
        let began = cluster.now();
        cluster.cut(&[0], &[1]);
        cluster.step_clock(0, 60_000);
        let db = node
            .with_durability(Durability::Require(2))
            .with_deadline(SECOND);
        let error = db.put("/k", "").await.unwrap_err();
        assert_eq!(
            node.retry(&error).await.unwrap_err().kind(),
            ErrorKind::MaybeWritten
        );
        assert_eq!(cluster.now().duration_since(began)?.as_secs(), 2);
        Ok(())
    });
}

/// The whole seconds that a `prefer(k)` put takes.
async fn preferring(node: &Node, holders: u8) -> api::Result<u64> {
    let began = node.now();
    let db = node.with_durability(Durability::Prefer(holders));
    db.put("/k", "").await?;
    Ok(node.now().duration_since(began)?.as_secs())
}

#[test]
fn prefer_waits_for_a_peer_only_while_it_is_connected_and_for_three_seconds_more() {
    scripted(Simulation::peers(2)).run(async |cluster| {
        let node = cluster.node(0);
        cluster.sleep(60 * SECOND).await;
        cluster.pause(1, SECOND * 9 / 2);
        assert_eq!(preferring(&node, 2).await?, 4);
        cluster.crash(1);
        cluster.sleep(SECOND / 2).await;
        assert_eq!(preferring(&node, 2).await?, 2);
        for _ in 0..100 {
            assert_eq!(preferring(&node, 2).await?, 0);
        }
        let required = node.with_durability(Durability::Require(2));
        let error = required.put("/k", "").await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::MaybeWritten);

        cluster.crash(0);
        cluster.restart(0).await;
        cluster.sleep(SECOND / 2).await;
        assert_eq!(preferring(&node, 2).await?, 2);
        assert_eq!(preferring(&node, 2).await?, 0);
        Ok(())
    });
}

#[test]
fn prefer_waits_for_the_connected_peers_even_if_they_are_too_few() {
    scripted(Simulation::peers(3)).run(async |cluster| {
        cluster.crash(2);
        cluster.sleep(60 * SECOND).await;
        cluster.pause(1, SECOND * 3 / 2);
        assert_eq!(preferring(&cluster.node(0), 3).await?, 1);
        cluster.wipe(0);
        assert!(cluster.node(1).get("/k").await?.is_some());
        Ok(())
    });
}

#[test]
fn prefer_on_an_offline_edge_replica_waits_until_its_deadline() {
    scripted(Simulation::fleet(1).replicas(1)).run(async |cluster| {
        cluster.crash(0);
        cluster.sleep(60 * SECOND).await;
        assert!(preferring(&cluster.node(1), 2).await? >= 9);
        Ok(())
    });
}

/// Retries a write until its outcome is known.
async fn settled(db: &impl Db, mut result: Result<Written, DbError>) -> Result<Written, DbError> {
    while let Err(error) = &result
        && error.kind() == ErrorKind::MaybeWritten
    {
        db.sleep(SECOND / 10).await;
        result = db.retry(error).await;
    }
    result
}

#[test]
fn adds_count_once_under_random_faults() {
    for simulation in [Simulation::peers(3), Simulation::fleet(3).replicas(1)] {
        simulation.seeds(3).run(async |cluster| {
            let done = Cell::new(0);
            let not_failed = Cell::new(0);
            let adding = cluster.run_on_all(async |node| {
                let db = node.with_deadline(3 * SECOND);
                for _ in 0..5 {
                    node.sleep_up_to(3 * SECOND).await;
                    not_failed.set(not_failed.get() + 1);
                    match settled(&db, db.add("/n", 1).await).await {
                        Ok(_) => done.set(done.get() + 1),
                        Err(_) => not_failed.set(not_failed.get() - 1),
                    }
                }
                Ok(())
            });
            adding.await?;
            cluster.settle().await?;
            let count = cluster.node(0).counter("/n").await?;
            assert!((done.get()..=not_failed.get()).contains(&count), "{count}");
            Ok(())
        });
    }
}

/// Adds one, exactly once if it returns.
async fn increment(node: &Node) -> api::Result {
    let mut result = node
        .update("/n", |old| Some([old.unwrap_or_default(), b"+"].concat()))
        .await
        .map(drop);
    while let Err(error) = &result
        && error.kind() == ErrorKind::MaybeWritten
    {
        node.sleep(SECOND).await;
        result = node.retry(error).await.map(drop);
    }
    Ok(result?)
}

#[test]
fn updates_in_a_fleet_count_once_under_random_faults() {
    Simulation::fleet(4).seeds(4).run(async |cluster| {
        let done = Cell::new(0);
        let not_failed = Cell::new(0);
        let adding = cluster.run_on_all(async |node| {
            for _ in 0..10 {
                node.sleep_up_to(3 * SECOND).await;
                not_failed.set(not_failed.get() + 1);
                match increment(&node).await {
                    Ok(()) => done.set(done.get() + 1),
                    Err(_) => not_failed.set(not_failed.get() - 1),
                }
            }
            Ok(())
        });
        adding.await?;
        cluster.settle().await?;
        let count = cluster.node(0).get("/n").await?.unwrap().value.len();
        assert!((done.get()..=not_failed.get()).contains(&count), "{count}");
        Ok(())
    });
}

#[test]
fn watches_add_up_to_the_listing_under_random_faults() {
    let simulations = [Simulation::peers(3), Simulation::fleet(4).replicas(1)];
    for simulation in simulations {
        simulation.seeds(4).run(async |cluster| {
            let mirrors = RefCell::new(vec![BTreeMap::new(); cluster.size()]);
            let watching = cluster.run_on_all(async |node| {
                loop {
                    node.sleep(SECOND).await;
                    let Ok(mut watch) = node.watch("/k").await else {
                        continue;
                    };
                    mirrors.borrow_mut()[node.id()].clear();
                    while let Some(Ok(change)) = watch.next().await {
                        let mirror = &mut mirrors.borrow_mut()[node.id()];
                        match change {
                            Change::Put(it) => _ = mirror.insert(it.key, it.dot),
                            Change::Deleted(key) if key.as_str() == "/k/end" => return Ok(()),
                            Change::Deleted(key) => _ = mirror.remove(&key),
                            Change::Reset => mirror.clear(),
                            Change::Listed => {}
                        }
                    }
                }
            });
            let writing = async {
                let writers = cluster.run_on_all(async |node| {
                    for _ in 0..15 {
                        node.sleep_up_to(3 * SECOND).await;
                        let key = format!("/k/{}", node.random(8)).parse()?;
                        let op = match node.random(4) {
                            0 => Op::delete(key),
                            1 => Op::put_for(key, "", SECOND),
                            _ => Op::put(key, ""),
                        };
                        _ = node.batch([op]).await;
                    }
                    Ok(())
                });
                writers.await?;
                cluster.settle().await?;
                cluster.sleep(30 * SECOND).await;
                for id in 0..cluster.size() {
                    let mut listed = cluster.node(id).list("/k").await?;
                    let mut mirror = mirrors.borrow()[id].clone();
                    listed.retain(|entry| mirror.remove(&entry.key) != Some(entry.dot));
                    assert!(listed.is_empty(), "n{id}: {listed:?}");
                    assert!(mirror.is_empty(), "n{id}: {mirror:?}");
                }
                cluster.node(0).put_for("/k/end", "", 5 * SECOND).await?;
                Ok(())
            };
            try_join(watching, writing).await.map(drop)
        });
    }
}
