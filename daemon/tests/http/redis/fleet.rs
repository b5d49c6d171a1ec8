//! Concurrent clients at different members, failures, and edge replicas.

use std::collections::BTreeSet;
use std::sync::Barrier;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::thread::scope;

use harness::redis::Connection;
use harness::{Fleet, Node, stdout, wait_for};

use super::{assert_refused, cli, node};

/// With four members, one does not hold the database.
fn fleet(size: usize) -> Fleet {
    let mut fleet = Fleet::of((0..size).map(|_| node()).collect());
    fleet.start();
    fleet.wait_holders("default", |holders| holders.len() == size.min(3));
    for node in &fleet.nodes {
        wait_for("a write", || {
            Connection::to(node).ask("SET ready 1 PX 1") == "+OK"
        });
    }
    fleet
}

/// Runs a client for each item, all at once.
fn at_once<T: Send>(
    nodes: &[&Node],
    client: impl Fn(usize, &mut Connection, &Barrier) -> T + Sync,
) -> Vec<T> {
    let barrier = &Barrier::new(nodes.len());
    let client = &client;
    scope(|scope| {
        let spawn =
            |(at, mut connection)| scope.spawn(move || client(at, &mut connection, barrier));
        let threads: Vec<_> = nodes
            .iter()
            .map(|node| Connection::to(node))
            .enumerate()
            .map(spawn)
            .collect();
        threads
            .into_iter()
            .map(|thread| thread.join().unwrap())
            .collect()
    })
}

#[test]
fn concurrent_commands_through_all_members_are_exact() {
    let fleet = fleet(4);
    let twice: Vec<_> = fleet.nodes.iter().chain(&fleet.nodes).collect();
    let counts = at_once(&twice, |_, client, _| {
        (0..10).map(|_| client.ask("INCR n")).collect::<Vec<_>>()
    });
    let expected: BTreeSet<_> = (1..=80).map(|n| format!(":{n}")).collect();
    assert_eq!(
        counts.concat().into_iter().collect::<BTreeSet<_>>(),
        expected
    );

    // A sibling could hide an acknowledged write from a concurrent INCR.
    for _ in 0..5 {
        let replies = at_once(&twice, |_, client, barrier| {
            barrier.wait();
            client.ask("SET same 1")
        });
        assert_eq!(replies, ["+OK"; 8]);
        let found = fleet[0]
            .json("/v1/databases/default/siblings?key=/same")
            .unwrap();
        assert_eq!(found["siblings"].as_array().unwrap().len(), 1);
    }

    let mut reader = Connection::to(&fleet[0]);
    for round in 0..16 {
        assert_eq!(
            reader
                .ask("MSET limit 1 kept old; DEL lock mixed")
                .matches('-')
                .count(),
            0
        );
        let replies = at_once(&twice, |at, client, barrier| {
            let commands = [
                "SET mixed 100",
                "INCR mixed",
                "INCR limit",
                "EXPIRE limit 3600",
                "SET kept new KEEPTTL",
                "EXPIRE kept 3600",
            ];
            barrier.wait();
            let first = client.ask(commands.get((at + round) % twice.len()).unwrap_or(&"PING"));
            (first, client.ask(&format!("SET lock {at} NX")))
        });
        let winners: Vec<_> = (0..twice.len())
            .filter(|at| replies[*at].1 == "+OK")
            .collect();
        assert_eq!(
            winners,
            [reader.ask("GET lock").parse::<usize>().unwrap()],
            "{replies:?}"
        );
        let set_came_first = replies.iter().any(|reply| reply.0 == ":101");
        let mixed = if set_came_first { 101 } else { 100 };
        let state = reader.ask("MGET mixed limit kept; PERSIST limit; PERSIST kept");
        assert_eq!(state, format!("[{mixed} 2 new]; :1; :1"), "{replies:?}");
    }
}

#[test]
fn overlapping_pipelines_and_transactions_all_finish() {
    let fleet = fleet(3);
    let nodes: Vec<_> = fleet.nodes.iter().cycle().take(9).collect();
    let replies = at_once(&nodes, |at, client, _| {
        let increments = [0, 1, 2]
            .map(|n| format!("INCR n{}", (at + n) % 9))
            .join("; ");
        let transaction = format!("MULTI; {increments}; EXEC");
        [&increments, &transaction]
            .repeat(4)
            .into_iter()
            .map(|commands| client.ask(commands))
            .collect::<String>()
    });
    assert!(!replies.concat().contains('-'), "{replies:?}");
    let counts = Connection::to(&fleet[1]).ask("MGET n0 n1 n2 n3 n4 n5 n6 n7 n8");
    assert_eq!(counts, format!("[{}]", ["24"; 9].join(" ")));
}

#[test]
fn readers_never_see_half_of_a_transaction() {
    let fleet = fleet(4);
    // More keys than one read takes.
    let fillers: Vec<_> = (0..300).map(|n| format!("m{n}")).collect();
    let read = format!("MGET a z {}", fillers.join(" "));
    let done = AtomicBool::new(false);
    assert_eq!(Connection::to(&fleet[0]).ask("MSET a 0 z 0"), "+OK");
    let nodes: Vec<_> = fleet.nodes.iter().chain(&fleet.nodes[..2]).collect();
    let seen = at_once(&nodes, |at, client, _| {
        let mut seen = Vec::new();
        while !done.load(SeqCst) && (at < 4 || seen.len() < 20) {
            let reply = client.ask(if at < 4 {
                &read
            } else {
                "MULTI; INCR a; INCR z; EXEC"
            });
            seen.push(reply.rsplit('[').next().unwrap().replace(']', ""));
        }
        done.fetch_or(at >= 4, SeqCst);
        seen
    });
    for reply in seen.concat() {
        let words: Vec<_> = reply.split(' ').collect();
        assert_eq!(words[0], words[1], "{reply:.100}");
    }
    assert!(seen[..4].iter().all(|replies| !replies.is_empty()));
}

#[test]
fn write_without_a_quorum_is_an_error_and_confirmed_ones_survive() {
    let mut fleet = fleet(3);
    let [decider, second, third] = fleet.wait_converged("default")[..] else {
        panic!("three holders")
    };
    let [mut client, mut subscriber] = [(); 2].map(|()| Connection::to(&fleet[third]));
    assert_eq!(
        subscriber.ask("SUBSCRIBE __keyspace@0__:k"),
        "[subscribe __keyspace@0__:k :1]"
    );
    assert_eq!(client.ask("INCR n; EXPIRE n 3600"), ":1; :1");
    fleet[decider].kill();
    assert_eq!(client.ask("INCR n; SET k 1"), ":2; +OK");
    assert_eq!(
        subscriber.receive().unwrap(),
        "[message __keyspace@0__:k set]"
    );
    fleet[second].kill();
    let reply = client.ask("SET lost 1");
    assert!(
        reply.starts_with("-UNCONFIRMED") || reply.starts_with("-TRYAGAIN"),
        "{reply}"
    );
    fleet[third].kill();
    fleet[decider].spawn();
    fleet[second].start();
    wait_for("the counter", || {
        Connection::to(&fleet[second]).ask("GET n") == "2"
    });
    assert_eq!(Connection::to(&fleet[second]).ask("PERSIST n"), ":1");
}

#[test]
fn logout_at_an_offline_replica_outlasts_a_refresh_in_the_fleet() {
    let mut member = node();
    member.spawn_command(&mut member.server(&["up"]));
    member.wait_ready();
    assert_eq!(Connection::to(&member).ask("SET session 42 EX 3600"), "+OK");
    let [mut edge, mut read_only] = ["", " --read-only"].map(|flag| {
        let token = cli(&member, &format!("invite --replica default{flag}"));
        let mut edge = node();
        edge.spawn_command(&mut edge.server(&["up", "--join", token.trim()]));
        edge.wait_ready();
        wait_for("the session", || {
            Connection::to(&edge).ask("GET session") == "42"
        });
        edge
    });
    assert_refused(&mut Connection::to(&read_only), "SET a 1", "-READONLY");
    assert_refused(
        &mut Connection::to(&edge),
        "INCR a",
        "-REFUSED this 'incr' would see only",
    );
    read_only.kill();

    member.kill();
    assert_eq!(
        Connection::to(&edge).ask("DEL session; SET synced 1"),
        ":1; +OK"
    );
    edge.kill();
    member.spawn_command(&mut member.server(&["up"]));
    member.wait_ready();
    let mut client = Connection::to(&member);
    assert_eq!(client.ask("EXPIRE session 7200"), ":1");
    edge.spawn_command(&mut edge.server(&["up"]));
    wait_for("the replica's writes", || client.ask("GET synced") == "1");
    assert_eq!(client.ask("GET session"), "nil");
}

#[test]
fn every_member_reports_an_expiry() {
    let fleet = fleet(4);
    let mut subscribers: Vec<_> = fleet.nodes.iter().map(Connection::to).collect();
    for subscriber in &mut subscribers {
        subscriber.ask("SUBSCRIBE __keyspace@0__:k");
    }
    for (command, event) in [("SET k 1", "set"), ("PEXPIRE k 2000", "expired")] {
        Connection::to(&fleet[0]).ask(command);
        for subscriber in &mut subscribers {
            assert_eq!(
                subscriber.receive().unwrap(),
                format!("[message __keyspace@0__:k {event}]")
            );
        }
    }
}

/// The writes that each member has sent to agreement.
fn writes(fleet: &Fleet) -> Vec<u64> {
    fleet
        .nodes
        .iter()
        .map(|it| it.metric("kvdb_fleet_write_seconds_count"))
        .collect()
}

#[test]
fn busy_key_starves_nobody_and_its_commands_share_writes() {
    let fleet = fleet(4);
    let nodes: Vec<_> = fleet.nodes.iter().cycle().take(24).collect();
    let before = writes(&fleet);
    let finished = AtomicUsize::new(0);
    let replies = at_once(&nodes, |at, client, _| {
        let mut replies = Vec::new();
        while finished.load(SeqCst) < nodes.len() {
            replies.push(client.ask(
                [
                    "SET n 1 EX 600",
                    "EXPIRE n 600",
                    "INCR n",
                    "DEL n m",
                    "SET n 2",
                ][at % 5],
            ));
            finished.fetch_add((replies.len() == 10).into(), SeqCst);
            if replies.last().unwrap().starts_with('-') {
                finished.store(nodes.len(), SeqCst);
            }
        }
        replies
    })
    .concat();
    assert_eq!(replies.iter().find(|it| it.starts_with('-')), None);
    let count = writes(&fleet).iter().sum::<u64>() - before.iter().sum::<u64>();
    assert!(
        count > 0 && 2 * count < replies.len() as u64,
        "{count} writes for {} commands",
        replies.len()
    );
}

#[test]
fn failover_neither_repeats_nor_loses_a_command() {
    let fleet = fleet(4);
    let mut counts = Vec::new();
    for (phase, is_fatal) in (1..).zip([false, false, false, true]) {
        // The member that was frozen in the last phase refuses changes for a second.
        let touch = |node: &Node| {
            harness::wait_ok("a write", || {
                node.request("PUT", "/v1/databases/default/keys/probe?keep_ttl=true", "1")
            })
        };
        fleet
            .members()
            .for_each(|member| drop(touch(&fleet[member])));
        let touched = touch(&fleet[0]);
        let decider = fleet.index_of(touched.json()["served_by"].as_str().unwrap());
        let others = fleet
            .members()
            .filter(|it| *it != decider)
            .map(|it| &fleet[it]);
        let replies = at_once(
            &others.cycle().take(12).collect::<Vec<_>>(),
            |at, client, _| {
                let began = std::time::Instant::now();
                let step = |turn| {
                    if (at, turn) == (0, 3) {
                        // Varies the point of a round at which the decider stops.
                        std::thread::sleep(began.elapsed() * phase / 15);
                    }
                    match (at, turn, is_fatal) {
                        (0, 3, true) => fleet[decider].signal(rustix::process::Signal::KILL),
                        (0, 3, false) => fleet[decider].freeze(),
                        (0, 6, false) => fleet[decider].resume(),
                        _ => {}
                    }
                    client.ask(["INCR n", "EVAL return(redis.call('incr',KEYS[1])) 1 n"][at % 2])
                };
                (0..10).map(step).collect::<Vec<_>>()
            },
        );
        counts.extend(replies.concat());
    }
    let expected: BTreeSet<_> = (1..=counts.len()).map(|n| format!(":{n}")).collect();
    let counts = BTreeSet::from_iter(counts);
    assert_eq!(
        counts.symmetric_difference(&expected).collect::<Vec<_>>(),
        [""; 0]
    );
}

#[test]
#[ignore = "slow"]
fn lone_member_without_the_time_sets_a_lifetime_if_one_disk_suffices() {
    let mut fleet = fleet(2);
    fleet.create("local", r#"{"durability": "local", "holders": 2}"#);
    fleet.wait_holders("local", |holders| holders.len() == 2);
    fleet.nodes.iter_mut().for_each(Node::kill);
    fleet[0].set("KVDB_REDIS_DATABASES", "local").spawn();
    let path = "/v1/databases/local/keys/http?ttl_ms=600000";
    harness::wait_ok("a write through HTTP", || {
        fleet[0].request("PUT", path, "1")
    });
    assert_eq!(Connection::to(&fleet[0]).ask("SET k 2 EX 600"), "+OK");
}

#[test]
fn forwarded_scripts_stay_within_the_prefix_of_a_fleet_token() {
    let fleet = fleet(3);
    let root = cli(
        &fleet[0],
        "token create root --scope read,write,admin --require-tokens",
    );
    let admin = |line: &str| {
        stdout(
            fleet[0]
                .cli(&line.split(' ').collect::<Vec<_>>())
                .env("KVDB_TOKEN", root.trim()),
        )
    };
    let token = admin("token create app --scope read,write --prefix /app");
    let script = "EVAL return(redis.call('incr',ARGV[1])) 1";
    for (count, node) in (1..).zip(&fleet.nodes) {
        let mut client = wait_for("the token", || {
            let mut client = Connection::to(node);
            client.call(&format!("AUTH {}", token.trim())).ok()?;
            client
                .call("GET other")
                .ok()?
                .starts_with("-NOPERM")
                .then_some(client)
        });
        assert_eq!(
            client.ask(&format!("{script} app/n app/n")),
            format!(":{count}")
        );
        assert_refused(&mut client, &format!("{script} app/n other"), "-REFUSED");
        assert_refused(&mut client, &format!("{script} other other"), "-NOPERM");
    }
}
