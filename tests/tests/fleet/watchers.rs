//! Watchers of leases: at a member that falls behind, across a move, and in crowds.

use std::io::{BufRead as _, BufReader};
use std::thread::{scope, sleep};
use std::time::Duration;

use harness::{Links, Node, http, key_path, redis, wait_for, wait_ok};
use serde_json::Value;

use super::{DemoFleet, STABLE};

/// The lines of a watch that starts with a listing.
fn watch(node: &Node) -> impl Iterator<Item = String> + use<> {
    let socket = http::stream(&node.url(), "/v1/databases/demo/watch?from=list", "");
    BufReader::new(socket.unwrap()).lines().map(Result::unwrap)
}

#[test]
#[ignore = "slow"]
fn paused_member_reports_only_true_expiries() {
    const TTL: Duration = Duration::from_secs(4);
    let mut fleet = DemoFleet::new(3, STABLE).with("KVDB_REDIS_DATABASES", "demo");
    fleet.nodes.iter_mut().for_each(redis::enable);
    let links = Links::install(&mut fleet);
    fleet.spawn_all();
    // On an overloaded machine, the renewal may come too late or the watch may lose its holder.
    wait_for("a watch that outlasts the pause", || {
        let holders = fleet.wait_settled(3);
        let writer = &fleet[holders[0]];
        let paused = &fleet[holders[2]];
        let mut subscriber = redis::Connection::to(paused);
        subscriber.ask("SUBSCRIBE __keyevent@0__:expired");
        let began = std::time::Instant::now();
        for key in ["/alive", "/dead"] {
            writer.confirm(key, "v", &format!("?ttl_ms={}", TTL.as_millis()));
        }
        let mut events = watch(paused);
        events.find(|line| line.contains("listed"))?;
        paused.freeze();
        links.isolate(holders[2]);
        let renew = key_path("/alive") + "?ttl_ms=3600000";
        wait_ok("the renewal", || writer.request("PATCH", &renew, ""));
        let is_renewed = began.elapsed() < TTL;
        wait_for("the expiry", || {
            writer.read("/dead").is_some_and(|it| it.status == 404)
        });
        paused.resume();
        // The watchers' timers fire before the renewal arrives.
        sleep(Duration::from_millis(300));
        links.heal();
        is_renewed.then_some(())?;

        let mut deleted = events.skip_while(|line| !line.contains("delete"));
        let first = deleted.find(|line| line.contains(r#""key""#))?;
        assert!(first.contains("/dead"), "{first}");
        let message = subscriber.receive().ok().filter(|it| it.starts_with('['))?;
        assert_eq!(message, "[message __keyevent@0__:expired dead]");
        Some(())
    });
}

#[test]
#[ignore = "slow"]
fn clients_that_start_together_all_get_their_watch() {
    const KEYS: usize = 500;
    let fleet = DemoFleet::start(2, 1, STABLE);
    fleet.wait_settled(1);
    fleet.fill(0, (0..KEYS).map(|n| (format!("/{n}"), "v".into())));
    // Each member admits as many listings as the one holder can serve.
    let watches: Vec<_> = (0..300).map(|n| watch(&fleet[n % 2])).collect();
    scope(|scope| {
        for mut lines in watches {
            scope.spawn(move || {
                let status = lines.next().unwrap();
                assert!(status.contains("200"), "{status}: {:?}", lines.last());
                assert!(lines.any(|line| line.contains("listed")));
            });
        }
    });
}

/// Reads events up to that of the key `last`. Returns them as `put /key` or `delete /key`, with the holder that sent the last.
fn events_until(lines: &mut impl Iterator<Item = String>, last: &str) -> (Vec<String>, String) {
    let mut events = Vec::new();
    let mut kind = String::new();
    let mut id = String::new();
    let mut key = None;
    for line in lines {
        match line.split_once(": ") {
            Some(("event", name)) => name.clone_into(&mut kind),
            Some(("id", cursor)) => cursor.clone_into(&mut id),
            Some(("data", data)) => {
                assert!(kind != "reset" && kind != "error", "{kind}: {data}");
                let data: Value = serde_json::from_str(data).unwrap();
                key = data["key"].as_str().map(str::to_owned);
            }
            // An empty line ends the event.
            _ => match key.take() {
                Some(key) if key == last => {
                    return (events, id.rsplit('@').next().unwrap().to_owned());
                }
                key => events.extend(key.map(|key| format!("{kind} {key}"))),
            },
        }
    }
    panic!("the watch ended after {events:?}");
}

#[test]
#[ignore = "slow"]
fn watch_that_moves_repeats_nothing_and_misses_nothing() {
    let mut fleet = DemoFleet::new(4, STABLE);
    fleet.spawn_all();
    let holders = fleet.wait_settled(3);
    let outside = fleet.members().find(|it| !holders.contains(it)).unwrap();
    let mut lines = watch(&fleet[outside]);
    assert!(lines.any(|line| line.contains("listed")));
    let put = |key: &str, ttl: u64| {
        fleet[outside].confirm(key, "v", &format!("?durability=require(3)&ttl_ms={ttl}"));
    };
    (0..20).for_each(|n| put(&format!("/touched/{n}"), 3_600_000));
    (0..20).for_each(|n| put(&format!("/expired/{n}"), 500));
    let mut expired = lines.by_ref().filter(|line| line == "event: delete");
    assert!(expired.nth(19).is_some());
    put("/before", 3_600_000);
    let (_, holder) = events_until(&mut lines, "/before");

    let touch = |fleet: &DemoFleet, n: usize, ttl: u64| {
        let path = format!("{}{n}?ttl_ms={ttl}", key_path("/touched/"));
        wait_ok("a touch", || fleet[outside].request("PATCH", &path, ""));
    };
    (0..20).for_each(|n| touch(&fleet, n, 7_200_000));
    fleet.wait_converged("demo");
    let holder = fleet.index_of(&holder);
    // The watch still waits for the frozen holder while these changes happen.
    fleet[holder].freeze();
    touch(&fleet, 0, 1);
    fleet[outside].confirm("/expired/0", "again", "");
    fleet[holder].kill();
    let mut events = Vec::new();
    // A round reports its keys in order, so the second marker follows all that the move has caused.
    for marker in ["/z/1", "/z/2"] {
        fleet[outside].confirm(marker, "", "");
        events.extend(events_until(&mut lines, marker).0);
    }
    wait_for("the expiry", || {
        fleet[outside].confirm("/z/3", "", "");
        events.extend(events_until(&mut lines, "/z/3").0);
        events.len() >= 2
    });
    events.sort();
    assert_eq!(events, ["delete /touched/0", "put /expired/0"]);
}
