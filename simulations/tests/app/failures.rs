//! What a failed simulation reports.

use std::cell::Cell;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use crdt::{Key, LocalOp};
use simulations::app::{Cluster, Db, Failure, Fault, Result, Simulation};
use simulations::random::Random;
use simulations::runner::{Extras, run};
use simulations::scenario::Scenario;
use simulations::workload::Application;

use super::{SECOND, scripted};

fn failure(test: impl AsyncFn(Cluster) -> Result) -> Failure {
    let simulation = scripted(Simulation::peers(2)).time_limit(60 * SECOND);
    simulation.try_run(test).unwrap_err()
}

#[track_caller]
fn assert_has(failure: &Failure, parts: &[&str]) {
    for part in parts {
        assert!(
            failure.to_string().contains(part),
            "no {part:?} in: {failure}"
        );
    }
}

async fn lose_an_update(cluster: Cluster) -> Result {
    let appends = cluster.run_on_all(async |node| {
        node.sleep(SECOND * (10 + u32::try_from(node.id())?)).await;
        node.put("/other", "").await?;
        let append = |old: Option<&[u8]>| Some([old.unwrap_or_default(), b"x"].concat());
        Ok(node.update("/list", append).await?)
    });
    appends.await?;
    cluster.settle().await?;
    let list = cluster.node(0).get("/list").await?.unwrap();
    assert_eq!(list.value.len(), 2, "an update is lost");
    Ok(())
}

#[test]
fn a_report_has_the_necessary_fault_the_keys_involved_and_a_replay() {
    let simulation = Simulation::peers(2).faults(&[Fault::Partition, Fault::Clock]);
    let failure = simulation.try_run(lose_an_update).unwrap_err();
    let replay = format!("SIM_SEED={} ", failure.replay());
    assert_has(
        &failure,
        &[&replay, "failures.rs", "an update is lost", "it needs 1 of"],
    );
    assert_has(
        &failure,
        &["put /list \"x\" if absent -> #", "merged /list = \"x\" #"],
    );
    let report = failure.to_string();
    assert!(
        !report.contains("/other") && report.lines().count() < 40,
        "{report}"
    );
    let again = simulation.replay(failure.replay()).try_run(lose_an_update);
    assert_eq!(again.unwrap_err().to_string(), report);
}

#[test]
fn a_long_history_is_cut_and_follows_the_keys_that_the_message_names() {
    let test = async |cluster: Cluster| {
        for number in 0..100 {
            cluster.node(0).put("/a/k", number.to_string()).await?;
        }
        cluster.node(0).put("/b", "").await?;
        Err("wrong values below /a.".into())
    };
    let failure = failure(test);
    assert_has(
        &failure,
        &["without any random fault", "earlier lines", "\"99\""],
    );
    assert!(!failure.to_string().contains("/b") && failure.to_string().lines().count() < 50);
    let whole = scripted(Simulation::peers(2)).replay(failure.replay());
    assert_has(&whole.try_run(test).unwrap_err(), &["put /a/k \"0\""]);
}

#[test]
fn a_replay_shows_whole_values_and_lists() {
    let test = async |cluster: Cluster| {
        for number in 0..7 {
            cluster
                .node(0)
                .put(&format!("/a/{number}"), format!("{:100}end", ""))
                .await?;
        }
        cluster.node(0).list("/a").await?;
        Err("wrong".into())
    };
    let failure = failure(test);
    assert_has(&failure, &["…", "and 2 more"]);
    let replay = scripted(Simulation::peers(2)).replay(failure.replay());
    let whole = replay.try_run(test).unwrap_err().to_string();
    assert!(
        whole.contains(" end\" #7") && !whole.contains('…') && !whole.contains("more"),
        "{whole}"
    );
}

#[test]
fn shrinking_does_not_end_at_another_error() {
    let failure = Simulation::peers(1)
        .faults(&[Fault::Clock])
        .fault_time(200 * SECOND)
        .try_run(async |cluster| {
            let node = cluster.node(0);
            for second in 0..200 {
                let expected = node.now() + SECOND;
                cluster.sleep(SECOND).await;
                if node.now() != expected {
                    return Err(format!("the clock stepped after {second} s").into());
                }
            }
            Err("nothing happened".into())
        });
    assert_has(
        &failure.unwrap_err(),
        &["the clock stepped", "it needs 1 of"],
    );
}

#[test]
fn a_passing_test_prints_what_it_covered() {
    let test = "app::a_deadline_ends_a_write_and_its_retry_by_the_true_clock";
    let mut command = std::process::Command::new(std::env::current_exe().unwrap());
    let output = command
        .args(["--exact", test])
        .env_remove("SIM_SEEDS")
        .output()
        .unwrap();
    let printed = String::from_utf8(output.stderr).unwrap();
    let expected =
        "passed 1 seed: 2 writes, 0 reads (0 with siblings), 2 MaybeWritten (1 on a retry)";
    assert!(printed.contains(expected), "{printed}");
}

#[test]
fn errors_and_panics_of_tasks_name_their_node() {
    let error = failure(async |cluster| {
        cluster.node(1).spawn(async { Err("broken".into()) });
        cluster.sleep(SECOND).await;
        Ok(())
    });
    assert_eq!(error.message(), "on n1: broken");
    let panic = failure(async |cluster| cluster.run_on(1, async |_| panic!("broken")).await);
    assert_has(&panic, &["on n1: panicked at ", "broken"]);
    let misuse = failure(async |cluster| Ok(cluster.node(2).get("/k").await.map(drop)?));
    assert_has(&misuse, &["there is no node 2"]);
}

#[test]
#[expect(clippy::disallowed_types, reason = "the mistake to detect")]
fn nondeterminism_is_reported_although_the_runs_pass() {
    let order = failure(async |cluster| {
        for number in (0..20).collect::<std::collections::HashSet<_>>() {
            cluster.node(0).put(&format!("/{number}"), "").await?;
        }
        Ok(())
    });
    assert_has(
        &order,
        &["not deterministic", "where the other has", "HashMap"],
    );
    // The difference lies beyond the part of a value that a line shows.
    let clock = failure(async |cluster| {
        let value = format!("{:100}{:?}", "", std::time::Instant::now());
        Ok(cluster.node(0).put("/k", value).await.map(drop)?)
    });
    assert_has(&clock, &["not deterministic", "different values"]);
    let runs = Cell::new(0);
    let flaky = failure(async |_| match runs.replace(1) {
        0 => Err("only once".into()),
        _ => Ok(()),
    });
    assert_has(&flaky, &["not deterministic", "only once"]);
}

#[test]
fn an_application_that_cannot_finish_fails_instead_of_hanging() {
    let foreign = failure(async |cluster| {
        cluster
            .run_on(0, async |_| std::future::pending().await)
            .await
    });
    assert_has(&foreign, &["the simulation does not control"]);
    let sleeping = failure(async |cluster| {
        loop {
            cluster.sleep(Duration::ZERO).await;
        }
    });
    assert_has(&sleeping, &["did not finish within 60.000 s"]);
    let down = failure(async |cluster| {
        cluster.crash(0);
        cluster.run_on(0, async |_| Ok(())).await
    });
    assert_has(&down, &["did not finish", "crashes"]);
    let polling = failure(async |cluster| {
        while cluster.node(0).get("/k").await?.is_none() {}
        Ok(())
    });
    assert_has(&polling, &["let loops sleep", "get /k -> nothing"]);
    let spinning = failure(async |_| {
        let spin = |context: &mut std::task::Context<'_>| {
            context.waker().wake_by_ref();
            Poll::Pending
        };
        std::future::poll_fn(spin).await
    });
    assert_has(&spinning, &["keeps yielding"]);
}

struct Calls(Rc<Cell<u32>>);

impl Application for Calls {
    fn next(
        &mut self,
        _: usize,
        _: &dyn Fn(&Key) -> Option<bytes::Bytes>,
        _: &mut Random,
    ) -> Vec<LocalOp> {
        self.0.set(self.0.get() + 1);
        Vec::new()
    }

    fn confirmed(&mut self, _: usize, _: &[LocalOp]) {}
}

#[test]
fn a_workload_application_is_called_by_peers_and_refused_in_a_fleet() {
    for members in [0, 3] {
        let mut scenario = Scenario {
            nodes: 3,
            ..Scenario::default()
        };
        scenario.fleet.members = members;
        scenario.workload.operations = 10;
        scenario.faults.seconds = 5;
        let calls = Rc::default();
        let extras = Extras {
            application: Some(Box::new(Calls(Rc::clone(&calls)))),
            ..Extras::default()
        };
        let refusal = run(&scenario, 0, extras).violation.map(|it| it.what);
        let is_refused = refusal.is_some_and(|it| it.contains("use `simulations::app`"));
        assert_eq!(
            (is_refused, calls.get()),
            [(false, 10), (true, 0)][members / 3]
        );
    }
}
