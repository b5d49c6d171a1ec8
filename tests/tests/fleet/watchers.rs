//! Watchers of leases: at a member that falls behind, and in crowds.

use std::io::{BufRead as _, BufReader};
use std::thread::{scope, sleep};
use std::time::Duration;

use harness::{Links, Node, http, key_path, redis, wait_for, wait_ok};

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
        let (writer, paused) = (&fleet[holders[0]], &fleet[holders[2]]);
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
