//! Fleet administration through the CLI.

use harness::{strings, wait_for, wait_ok};
use serde_json::{Value, json};

use super::{DemoFleet, holders_of, is_placed, times};

/// Runs a command and returns its exit code with its output or its error.
pub(super) fn run(fleet: &DemoFleet, at: usize, command: &[&str]) -> (Option<i32>, String) {
    let done = harness::output(fleet[at].cli(command).env("KVDB_DB", "stock"), "");
    let message = if done.status.success() {
        done.stdout
    } else {
        done.stderr
    };
    (done.status.code(), String::from_utf8(message).unwrap())
}

/// Retries a command until it succeeds.
fn succeed(fleet: &DemoFleet, at: usize, command: &[&str]) -> String {
    wait_for(&command.join(" "), || {
        let (code, message) = run(fleet, at, command);
        (code == Some(0)).then_some(message)
    })
}

/// Waits until `kvdb members` shows this state, or omits the member for `None`.
fn wait_standing(fleet: &DemoFleet, at: usize, of: usize, wanted: Option<&str>) {
    let start = format!("member {} ", fleet.ids[of]);
    wait_for(&format!("member {of} to be {wanted:?}"), || {
        let members = succeed(fleet, at, &["members"]);
        (members.lines().find_map(|line| line.strip_prefix(&start)) == wanted).then_some(())
    });
}

/// Waits until exactly this many holders are placed, and returns them.
fn holders(fleet: &DemoFleet, at: usize, count: usize) -> Vec<usize> {
    wait_for(&format!("{count} holders"), || {
        let placement: Value =
            serde_json::from_str(&succeed(fleet, at, &["placement", "stock", "--json"])).unwrap();
        let view = &placement["databases"][0];
        is_placed(view, count).then(|| {
            strings(&view["ready"])
                .iter()
                .map(|id| fleet.index_of(id))
                .collect()
        })
    })
}

fn assert_complete(fleet: &DemoFleet, at: usize, keys: usize) {
    let listed = succeed(fleet, at, &["ls", "/k"]);
    assert_eq!(listed.lines().count(), keys, "at {at}: {listed}");
}

const KEYS: usize = 300;

#[test]
#[ignore = "slow"]
fn operator_can_drain_change_holders_and_forget_a_member() {
    let mut fleet = DemoFleet::start(4, 1, times(5_000, 500));
    fleet.wait_settled(1);
    let made = succeed(
        &fleet,
        0,
        &["database", "create", "stock", "--holders", "1"],
    );
    assert!(
        made.starts_with("database stock ") && made.contains("holders 1"),
        "{made}"
    );
    let first = holders(&fleet, 0, 1)[0];
    let id = fleet.ids[first].clone();
    // All further commands go through another member.
    let asked = (first + 1) % 4;
    for of in 0..4 {
        wait_standing(
            &fleet,
            asked,
            of,
            Some(if of == asked {
                "live capacity=100 this"
            } else {
                "live capacity=100"
            }),
        );
    }
    assert_eq!(holders(&fleet, asked, 1), [first]);
    let placed = succeed(&fleet, asked, &["placement", "stock"]);
    assert!(
        placed.contains(" durability=require(1) ") && placed.contains(&format!("\n  ready {id}\n")),
        "{placed}"
    );
    let claims = succeed(&fleet, asked, &["claims"]);
    assert!(
        claims.contains(&format!("claim stock {id} ready\n")),
        "{claims}"
    );
    let ops: Vec<Value> = (0..KEYS)
        .map(|n| json!({ "put": format!("/k/{n}"), "value": "x".repeat(5_000) }))
        .collect();
    let batch = json!({ "ops": ops }).to_string();
    wait_ok("a batch", || {
        fleet[asked].request("POST", "/v1/databases/stock/batch", &batch)
    });

    // The only copy moves before the command returns, so the member can be removed at once.
    let drained = succeed(&fleet, asked, &["drain", &id, "--wait", "2m"]);
    assert!(drained.contains("holds nothing any more"), "{drained}");
    fleet[first].kill();
    let claims = succeed(&fleet, asked, &["claims"]);
    assert!(
        claims.contains("claim stock ") && !claims.contains(&id),
        "{claims}"
    );
    assert_complete(&fleet, asked, KEYS);
    // The member is still draining after a restart, until that is undone.
    fleet[first].spawn();
    wait_standing(&fleet, asked, first, Some("live capacity=100 draining"));
    assert_ne!(holders(&fleet, asked, 1), [first]);
    succeed(&fleet, asked, &["drain", &id, "--undo"]);
    wait_for("the database to move back", || {
        holders(&fleet, asked, 1) == [first]
    });
    assert_complete(&fleet, asked, KEYS);

    succeed(&fleet, asked, &["database", "holders", "stock", "3"]);
    let three = holders(&fleet, asked, 3);
    wait_for("a write on three disks", || {
        let written: Value =
            serde_json::from_str(&succeed(&fleet, asked, &["put", "/k/more", "1", "--json"]))
                .unwrap();
        (strings(&written["holders"]).len() == 3).then_some(())
    });
    // The only holder of `demo` cannot be forgotten.
    let needed = [asked, fleet.wait_holders(1)[0]];
    let gone = three.into_iter().find(|at| !needed.contains(at)).unwrap();
    forget_holder(&mut fleet, asked, gone);
}

/// One of three holders stops and never comes back.
fn forget_holder(fleet: &mut DemoFleet, asked: usize, gone: usize) {
    let id = fleet.ids[gone].clone();
    fleet[gone].stop();
    wait_standing(fleet, asked, gone, Some("dead capacity=-"));
    // The offline holder may have unique writes, so it must be forgotten first.
    // One request, because the CLI would repeat it until the fleet has replaced that holder.
    let lowered = fleet[asked]
        .request("PATCH", "/v1/databases/stock", br#"{"holders":2}"#)
        .unwrap();
    assert!(
        lowered.status == 503 && lowered.text().contains("forget"),
        "{lowered:?}"
    );
    let (code, message) = run(fleet, asked, &["members", "forget", &id]);
    assert!(
        code == Some(2) && message.contains("--yes"),
        "{code:?} {message}"
    );
    wait_for("the member to be forgotten", || {
        let (code, message) = run(fleet, asked, &["members", "forget", &id, "--yes"]);
        // An earlier attempt may have succeeded without confirmation.
        (code == Some(0) || message.contains("is not a fleet member")).then_some(())
    });
    wait_standing(fleet, asked, gone, None);
    let (code, message) = run(fleet, asked, &["database", "holders", "stock", "4"]);
    assert!(
        code == Some(2) && message.contains("holders in a fleet of 3"),
        "{code:?} {message}"
    );
    succeed(fleet, asked, &["database", "holders", "stock", "2"]);
    assert!(!holders(fleet, asked, 2).contains(&gone));
    for at in fleet.running() {
        assert_complete(fleet, at, KEYS + 1);
    }
}

#[test]
fn put_waits_for_the_requested_holders_and_reports_them() {
    // One holder is frozen but not declared dead, so the requested count decides the outcome.
    let fleet = DemoFleet::start(3, 3, times(300_000, 60_000));
    let ready = fleet.wait_holders(3);
    let server = ready[0];
    let hung = ready[2];
    let put = |flags: &[&str]| -> Value {
        let command = [&["put", "/k", "1", "--db", "demo", "--json"], flags].concat();
        serde_json::from_str(&succeed(&fleet, server, &command)).unwrap()
    };
    fleet[hung].freeze();
    for (flags, confirmed, least) in [
        (&["--require", "2"][..], true, 2),
        (&["--prefer", "2", "--deadline", "1m"], true, 2),
        (&["--prefer", "3", "--deadline", "500ms"], false, 1),
        (&["--local"], true, 1),
    ] {
        let written = put(flags);
        let holders = strings(&written["holders"]);
        assert_eq!(written["confirmed"], confirmed, "{flags:?}: {written}");
        assert!(
            holders.len() >= least && !holders.contains(&fleet.ids[hung]),
            "{flags:?}: {written}"
        );
        assert!(
            written["took_ms"].as_f64().is_some_and(|took| took > 0.0),
            "{flags:?}: {written}"
        );
    }
    // The default needs all three.
    // Without `--attempt` the put is rejected unwritten once the frozen holder has missed a probe.
    wait_for("an unconfirmed put", || {
        let line = "put /k 1 --db demo --deadline 500ms --attempt";
        let (code, message) = run(&fleet, server, &line.split(' ').collect::<Vec<_>>());
        assert!(matches!(code, Some(3 | 4)), "{code:?} {message}");
        code == Some(4)
    });
    let (code, message) = run(
        &fleet,
        server,
        &[
            "put",
            "/k",
            "1",
            "--db",
            "demo",
            "--require",
            "2",
            "--local",
        ],
    );
    assert_eq!(code, Some(2), "{message}");
    // The text output and the HTTP API report the same.
    let message = succeed(
        &fleet,
        server,
        &["put", "/k", "1", "--db", "demo", "--require", "2"],
    );
    let (_, message) = message
        .split_once(" on disk at ")
        .unwrap_or_else(|| panic!("{message}"));
    assert!(
        message.contains(&fleet.ids[server])
            && message.contains(" in ")
            && message.ends_with(" ms\n"),
        "{message}"
    );
    let response = fleet[server].confirm("/k", "1", "?durability=require(2)");
    assert!(
        holders_of(&response).len() == 2
            && response.json()["took_ms"]
                .as_f64()
                .is_some_and(|took| took > 0.0),
        "{response:?}"
    );
    fleet[hung].resume();
    assert_eq!(strings(&put(&[])["holders"]).len(), 3);
}
