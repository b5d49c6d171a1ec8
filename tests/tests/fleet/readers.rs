//! Reads, watches and clients while a holder is frozen, killed or cut off.

use std::collections::BTreeSet;
use std::sync::mpsc::{self, Receiver};

use harness::embedded::key;
use harness::{Node, Signal, TIMEOUT, wait_ok};
use kvdb_client::{Client, Database, Op, ReadOptions, Told, WriteOptions};

use super::{DemoFleet, STABLE, Times, Writers, times};

/// A fleet whose database has three holders and `require(2)`, and those holders.
fn start(members: usize, times: Times) -> (DemoFleet, Vec<usize>) {
    let fleet = DemoFleet::start(members, 3, times);
    fleet.wait_settled(3);
    let change = || {
        fleet[0].request(
            "PATCH",
            "/v1/databases/demo",
            br#"{"durability":"require(2)"}"#,
        )
    };
    wait_ok("a write quorum of two", change);
    for at in 0..members {
        fleet[at].confirm(&format!("/before/{at}"), "v", "");
    }
    let holders = fleet.wait_settled(3);
    (fleet, holders)
}

fn database(fleet: &DemoFleet, servers: &[usize]) -> Database {
    let servers = servers.iter().map(|at| fleet[*at].url());
    Client::new(servers)
        .unwrap()
        .database(&"demo".parse().unwrap())
}

/// A watch of the client library that must never relist.
struct Mirror {
    events: Receiver<Told>,
    keys: BTreeSet<String>,
    holder: String,
    reconnects: Vec<String>,
}

impl Mirror {
    fn start(database: &Database, options: &ReadOptions) -> Self {
        let mut watch = database.watch_with("", "list", true, options);
        let (sender, events) = mpsc::channel();
        std::thread::spawn(
            move || while watch.next().is_ok_and(|event| sender.send(event).is_ok()) {},
        );
        let mut mirror = Self {
            events,
            keys: BTreeSet::new(),
            holder: String::new(),
            reconnects: Vec::new(),
        };
        mirror.until(|mirror| !mirror.holder.is_empty());
        mirror
    }

    fn until(&mut self, done: impl Fn(&Self) -> bool) {
        let end = std::time::Instant::now() + TIMEOUT;
        while !done(self) {
            match self
                .events
                .recv_timeout(end.saturating_duration_since(std::time::Instant::now()))
                .expect("the watch is silent")
            {
                Told::Event { token, data, .. } => {
                    self.keys.extend(data["key"].as_str().map(str::to_owned));
                    token
                        .rsplit('@')
                        .next()
                        .unwrap()
                        .clone_into(&mut self.holder);
                }
                Told::BrokeOff { cause, .. } => self.reconnects.push(cause),
                Told::Reset { cause } => panic!("the watch relists: {cause}"),
            }
        }
    }
}

#[test]
#[ignore = "slow"]
fn watches_resume_without_relisting_when_their_holder_fails() {
    for signal in [Signal::STOP, Signal::KILL, Signal::TERM] {
        let (fleet, holders) = start(4, STABLE);
        let outsider = (0..4).find(|at| !holders.contains(at)).unwrap();
        let mut forwarded = Mirror::start(&database(&fleet, &[outsider]), &ReadOptions::default());
        let failed = fleet.index_of(&forwarded.holder);
        let other = *holders.iter().find(|at| **at != failed).unwrap();
        let mut direct =
            Mirror::start(&database(&fleet, &[failed, other]), &ReadOptions::default());
        // Concurrent writers make the holders merge in different orders.
        let writers = Writers::start(&fleet);
        writers.wait_more(60);
        let mut keys = writers.stop();
        fleet[failed].signal(signal);
        for at in [outsider, other] {
            keys.push(format!("/after/{at}"));
            fleet[at].confirm(keys.last().unwrap(), "v", "");
        }
        for mirror in [&mut forwarded, &mut direct] {
            mirror.until(|mirror| keys.iter().all(|key| mirror.keys.contains(key)));
        }
        assert_eq!(
            forwarded.reconnects, [""; 0],
            "{signal:?}: the event stream of a non-holder stays open"
        );
    }
}

#[test]
#[ignore = "slow"]
fn cut_off_holder_serves_only_stale_reads_and_watches() {
    let (fleet, _) = start(3, STABLE);
    let mut watch = Mirror::start(&database(&fleet, &[0]), &ReadOptions::default());
    let stale = ReadOptions {
        stale: true,
        ..ReadOptions::default()
    };
    let mut stale_watch = Mirror::start(&database(&fleet, &[0]), &stale);
    let commands: [&[&str]; 6] = [
        &["get", "/before/0"],
        &["siblings", "/before/0"],
        &["ls"],
        &["conflicts"],
        &["export"],
        &["watch", "--list", "--limit=1"],
    ];
    let run_all = |flag: &str, code: i32| {
        for command in commands {
            let output = fleet[0].client(&[command, &[flag]].concat());
            assert_eq!(
                output.status.code(),
                Some(code),
                "{command:?} {flag}: {output:?}"
            );
        }
    };
    run_all("--confirmed", 0);
    fleet.nodes[1..].iter().for_each(Node::freeze);
    run_all("--deadline=200ms", 3);
    run_all("--stale", 0);
    assert_eq!(
        database(&fleet, &[0])
            .list_with("", &stale)
            .unwrap()
            .map(Result::unwrap)
            .count(),
        3
    );
    watch.until(|watch| {
        watch
            .reconnects
            .iter()
            .any(|cause| cause.contains("no longer receives"))
    });
    fleet.nodes[1..].iter().for_each(Node::resume);
    fleet[1].confirm("/after", "v", "");
    watch.until(|watch| watch.keys.contains("/after"));
    stale_watch.until(|watch| watch.keys.contains("/after"));
    assert_eq!(stale_watch.reconnects, [""; 0]);
}

#[test]
#[ignore = "slow"]
fn watch_leaves_a_cut_off_holder_without_reporting_its_unreplicated_write() {
    // Restarted members serve only once the absent one counts as dead.
    let (mut fleet, _) = start(3, times(6_000, 500));
    let mut watch = Mirror::start(&database(&fleet, &[0, 1]), &ReadOptions::default());
    fleet[0].confirm("/replicated", "v", "");
    watch.until(|watch| watch.keys.contains("/replicated"));
    fleet.nodes[1..].iter_mut().for_each(Node::kill);
    assert_eq!(
        fleet[0]
            .put("/unreplicated", "v", "?durability=local")
            .unwrap()
            .status,
        200
    );
    watch.until(|watch| !watch.reconnects.is_empty());
    fleet[0].kill();
    (1..3).for_each(|at| fleet[at].spawn());
    fleet[1].confirm("/after", "v", "");
    watch.until(|watch| watch.keys.contains("/after"));
    assert!(!watch.keys.contains("/unreplicated"));
}

#[test]
fn client_leaves_a_frozen_server_which_lists_the_writes_once_it_resumes() {
    let (fleet, _) = start(3, STABLE);
    fleet[0].freeze();
    // As base64, more than the socket buffers take.
    let ops: Vec<Op> = (0..4)
        .map(|n| Op::Put(key(&format!("/large/{n}")), vec![0xff; 1_000_000]))
        .collect();
    let options = WriteOptions {
        deadline: Some(TIMEOUT / 2),
        ..WriteOptions::default()
    };
    assert_eq!(
        database(&fleet, &[0, 1])
            .batch(&ops, &options)
            .unwrap()
            .confirmed,
        Some(true)
    );
    fleet[0].resume();
    let list = || fleet[0].get("/v1/databases/demo/list?prefix=/large&keys_only=true");
    let listed = wait_ok("a listing", list);
    assert_eq!(listed.text().lines().count(), ops.len() + 1, "{listed:?}");
}

#[test]
#[ignore = "slow"]
fn forwarded_listing_survives_a_pause_of_the_only_holder_and_fails_after_a_freeze() {
    let fleet = DemoFleet::start(2, 1, STABLE);
    let at = fleet.wait_settled(1)[0];
    let holder = &fleet[at];
    let reader = database(&fleet, &[1 - at]);
    // More than all buffers on the way take.
    let count = 24;
    let value = "v".repeat(1 << 20);
    for n in 0..count {
        fleet[at].confirm(&format!("/{n}"), &value, "");
    }
    let in_progress = reader.list("").unwrap();
    holder.freeze();
    std::thread::scope(|scope| {
        let begun_before = scope.spawn(|| in_progress.map(Result::unwrap).count());
        let begun_during =
            scope.spawn(|| reader.list("/none").unwrap().map(Result::unwrap).count());
        std::thread::sleep(std::time::Duration::from_secs(3));
        holder.resume();
        assert_eq!(
            (begun_before.join().unwrap(), begun_during.join().unwrap()),
            (count, 0)
        );
    });
    let mut listing = reader.list("").unwrap();
    holder.freeze();
    assert!(listing.find_map(Result::err).unwrap().retry);
}
