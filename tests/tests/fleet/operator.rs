//! A fleet in the hands of its operator, by the commands of the manual.

use std::process::Command;

use serde_json::{Value, json};

use super::{Fleet, Times, strings, wait_for};
use crate::cluster::program;

/// Gives a member a command: its exit code, and what it says.
pub(super) fn say(fleet: &Fleet, at: usize, command: &[&str]) -> (Option<i32>, String) {
    let server = format!("http://127.0.0.1:{}", fleet.nodes[at].http);
    let done = Command::new(program())
        .args(command)
        .env("KVDB_SERVER", server)
        .env("KVDB_DB", "stock")
        .output()
        .unwrap();
    let said = if done.status.success() {
        done.stdout
    } else {
        done.stderr
    };
    (done.status.code(), String::from_utf8(said).unwrap())
}

/// Gives the same command until it succeeds: members may not know enough of each other yet.
fn done(fleet: &Fleet, at: usize, command: &[&str]) -> String {
    wait_for(&command.join(" "), || {
        let (code, said) = say(fleet, at, command);
        (code == Some(0)).then_some(said)
    })
}

/// Waits until `kvdb members` says this of a member; `None` for no word at all.
fn wait_standing(fleet: &Fleet, at: usize, of: usize, wanted: Option<&str>) {
    let start = format!("member {} ", fleet.ids[of]);
    wait_for(&format!("member {of} is {wanted:?}"), || {
        let members = done(fleet, at, &["members"]);
        (members.lines().find_map(|line| line.strip_prefix(&start)) == wanted).then_some(())
    });
}

/// The holders, once there are so many, all of them ready, and nobody else has a claim.
fn holders(fleet: &Fleet, at: usize, count: usize) -> Vec<usize> {
    wait_for(&format!("{count} holders"), || {
        let placement: Value =
            serde_json::from_str(&done(fleet, at, &["placement", "stock", "--json"])).unwrap();
        let view = &placement["databases"][0];
        let [mut wanted, mut ready] = ["desired", "ready"].map(|field| strings(&view[field]));
        wanted.sort();
        ready.sort();
        let settled =
            ready.len() == count && ready == wanted && view["claims"].as_array()?.len() == count;
        settled.then(|| ready.iter().map(|id| fleet.at(id)).collect())
    })
}

/// Nothing that was ever written is missing.
fn assert_whole(fleet: &Fleet, at: usize, keys: usize) {
    let listed = done(fleet, at, &["ls", "/k"]);
    assert_eq!(
        listed.lines().count(),
        keys,
        "at {at}: {listed}\n{}",
        fleet.logs()
    );
}

const KEYS: usize = 300;

#[test]
#[ignore = "slow"]
fn an_operator_drains_a_member_changes_the_holders_and_forgets_who_is_gone() {
    let mut fleet = Fleet::start(
        4,
        1,
        Times {
            dead: 5_000,
            quiet: 500,
        },
    );
    fleet.wait_settled(1);
    let made = done(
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
    // Another one is asked from here on.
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
    let placed = done(&fleet, asked, &["placement", "stock"]);
    assert!(
        placed.contains(" durability=require(1) ") && placed.contains(&format!("\n  ready {id}\n")),
        "{placed}"
    );
    let claims = done(&fleet, asked, &["claims"]);
    assert!(
        claims.contains(&format!("claim stock {id} ready\n")),
        "{claims}"
    );
    let ops: Vec<Value> = (0..KEYS)
        .map(|n| json!({ "put": format!("/k/{n}"), "value": "x".repeat(5_000) }))
        .collect();
    let batch = json!({ "ops": ops }).to_string();
    wait_for("it is filled", || {
        fleet
            .ask(asked, "POST", "/v1/databases/stock/batch", batch.as_bytes())
            .filter(|answer| answer.status == 200)
    });

    // The only copy moves before the command returns: the member may be taken away at once.
    let drained = done(&fleet, asked, &["drain", &id, "--wait", "2m"]);
    assert!(drained.contains("holds nothing any more"), "{drained}");
    fleet.nodes[first].kill();
    let claims = done(&fleet, asked, &["claims"]);
    assert!(
        claims.contains("claim stock ") && !claims.contains(&id),
        "{claims}"
    );
    assert_whole(&fleet, asked, KEYS);
    // It comes back as it went, and holds the database again once it may.
    fleet.spawn(first);
    wait_standing(&fleet, asked, first, Some("live capacity=100 draining"));
    assert_ne!(holders(&fleet, asked, 1), [first]);
    done(&fleet, asked, &["drain", &id, "--undo"]);
    wait_for("it holds it again", || {
        (holders(&fleet, asked, 1) == [first]).then_some(())
    });
    assert_whole(&fleet, asked, KEYS);

    done(&fleet, asked, &["database", "holders", "stock", "3"]);
    let three = holders(&fleet, asked, 3);
    wait_for("three confirm", || {
        let written: Value =
            serde_json::from_str(&done(&fleet, asked, &["put", "/k/more", "1", "--json"])).unwrap();
        (strings(&written["holders"]).len() == 3).then_some(())
    });
    lose_for_good(
        &mut fleet,
        asked,
        three.into_iter().find(|at| *at != asked).unwrap(),
    );
}

/// One of three holders stops and never comes back.
fn lose_for_good(fleet: &mut Fleet, asked: usize, gone: usize) {
    let id = fleet.ids[gone].clone();
    assert_eq!(
        fleet.nodes[gone].stop(),
        Some(0),
        "{}",
        fleet.nodes[gone].log()
    );
    wait_standing(fleet, asked, gone, Some("dead capacity=-"));
    // It might have what the others lack: until it is given up there cannot be fewer holders.
    let (code, said) = say(fleet, asked, &["database", "holders", "stock", "2"]);
    assert!(
        code == Some(3) && said.contains("forget"),
        "{code:?} {said}"
    );
    let (code, said) = say(fleet, asked, &["members", "forget", &id]);
    assert!(code == Some(2) && said.contains("--yes"), "{code:?} {said}");
    wait_for("it is forgotten", || {
        let (code, said) = say(fleet, asked, &["members", "forget", &id, "--yes"]);
        // An attempt that came too late to be confirmed may have done it.
        (code == Some(0) || said.contains("is not a fleet member")).then_some(())
    });
    wait_standing(fleet, asked, gone, None);
    let (code, said) = say(fleet, asked, &["database", "holders", "stock", "4"]);
    assert!(
        code == Some(2) && said.contains("holders in a fleet of 3"),
        "{code:?} {said}"
    );
    done(fleet, asked, &["database", "holders", "stock", "2"]);
    assert!(!holders(fleet, asked, 2).contains(&gone));
    for at in fleet.running() {
        assert_whole(fleet, at, KEYS + 1);
    }
}

#[test]
fn a_put_waits_for_as_many_disks_as_it_is_told_to_and_says_which_and_how_long_that_took() {
    // Nobody is called dead: one of the three holders hangs, so that it matters for how many a put waits.
    let fleet = Fleet::start(
        3,
        3,
        Times {
            dead: 300_000,
            quiet: 60_000,
        },
    );
    let ready = fleet.wait_holders(3);
    let (server, hung) = (ready[0], ready[2]);
    let put = |flags: &[&str]| -> Value {
        let command = [&["put", "/k", "1", "--db", "demo", "--json"], flags].concat();
        serde_json::from_str(&done(&fleet, server, &command)).unwrap()
    };
    fleet.nodes[hung].signal("STOP");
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
    // Without a word it is to be with all three.
    let (code, said) = say(
        &fleet,
        server,
        &["put", "/k", "1", "--db", "demo", "--deadline", "500ms"],
    );
    assert_eq!(code, Some(4), "{said}");
    let (code, said) = say(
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
    assert_eq!(code, Some(2), "{said}");
    // The same for who reads, and for who asks by HTTP.
    let said = done(
        &fleet,
        server,
        &["put", "/k", "1", "--db", "demo", "--require", "2"],
    );
    let (_, said) = said
        .split_once(" on disk at ")
        .unwrap_or_else(|| panic!("{said}"));
    assert!(
        said.contains(&fleet.ids[server]) && said.contains(" in ") && said.ends_with(" ms\n"),
        "{said}"
    );
    let answer = wait_for("a write", || {
        fleet
            .put(server, "/k", "1", "?durability=require(2)")
            .filter(|a| a.status == 200)
    });
    assert!(
        answer.holders().len() == 2
            && answer.json()["took_ms"]
                .as_f64()
                .is_some_and(|took| took > 0.0),
        "{answer:?}"
    );
    fleet.nodes[hung].signal("CONT");
    assert_eq!(strings(&put(&[])["holders"]).len(), 3);
}
