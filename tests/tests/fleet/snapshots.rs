//! Reads of several keys as of one moment, through a member that holds nothing.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::thread;
use std::time::Duration;

use harness::redis::{self, Connection};
use harness::{Links, wait_for};

use super::DemoFleet;

/// Four running members, with a holder and the member that holds nothing.
fn fleet() -> (DemoFleet, Links, usize, usize) {
    let mut fleet = DemoFleet::with_defaults(4).with("KVDB_REDIS_DATABASES", "demo");
    fleet.nodes.iter_mut().for_each(redis::enable);
    let links = Links::install(&mut fleet);
    fleet.spawn_all();
    let holders = fleet.wait_settled(3);
    let outsider = fleet.members().find(|at| !holders.contains(at)).unwrap();
    (fleet, links, holders[0], outsider)
}

/// Repeats a command that fails only because the machine is overloaded.
fn ask(client: &mut Connection, commands: &str) -> String {
    wait_for("a reply", || {
        let reply = client.ask(commands);
        (!reply.contains("-TRYAGAIN") && !reply.contains("-UNCONFIRMED")).then_some(reply)
    })
}

#[test]
#[ignore = "slow"]
fn reads_find_a_value_that_transactions_move_between_two_keys() {
    let (fleet, links, holder, outsider) = fleet();
    let [mut writer, mut reader] = [holder, outsider].map(|at| Connection::to(&fleet[at]));
    assert_eq!(ask(&mut writer, "SET a token"), "+OK");
    for other in fleet.members() {
        links.delay(outsider, other, Duration::from_millis(30));
    }
    // More keys than `get-many` reads at once lie between the two.
    let fillers: Vec<_> = (0..300).map(|n| format!("m{n}")).collect();
    let keys = format!("a z {}", fillers.join(" "));
    let reads = [
        format!("MGET {keys}"),
        format!("EXISTS {keys}"),
        format!("MULTI; GET a; MGET {}; GET z; EXEC", fillers.join(" ")),
    ];
    let done = AtomicBool::new(false);
    let replies = thread::scope(|scope| {
        scope.spawn(|| {
            while !done.load(SeqCst) {
                ask(&mut writer, "MULTI; DEL a; SET z token; EXEC");
                ask(&mut writer, "MULTI; DEL z; SET a token; EXEC");
            }
        });
        let reads = reads.iter().cycle().take(75);
        let replies = scope.spawn(|| reads.map(|read| ask(&mut reader, read)).collect::<Vec<_>>());
        let replies = replies.join();
        done.store(true, SeqCst);
        replies.unwrap()
    });
    for reply in &replies {
        assert!(
            reply == ":1" || reply.matches("token").count() == 1,
            "{reply:.60}"
        );
    }
}

#[test]
#[ignore = "slow"]
fn large_reads_are_forwarded_whole_or_refused_at_the_reply_limit() {
    let (fleet, _links, holder, outsider) = fleet();
    let [mut writer, mut reader] = [holder, outsider].map(|at| Connection::to(&fleet[at]));
    let value = |n: usize| format!("{n:02}").repeat(1 << 19);
    let keys: Vec<_> = (0..33).map(|n| format!("k{n:02}")).collect();
    for (n, key) in keys.iter().enumerate() {
        assert_eq!(ask(&mut writer, &format!("SET {key} {}", value(n))), "+OK");
    }
    let expected = format!("[{} nil {} {} nil]", value(2), value(0), value(2));
    assert!(ask(&mut reader, "MGET k02 k01x k00 k02 z") == expected);
    let all = keys.join(" ");
    assert_eq!(ask(&mut reader, &format!("EXISTS a {all}")), ":33");
    let refusal = ask(&mut reader, &format!("MGET {all}"));
    assert!(
        refusal.starts_with("-REFUSED the values have more than"),
        "{refusal:.60}"
    );
    // These names exceed one request to a holder.
    let long: Vec<_> = (0..4_400).map(|n| format!("k01{n:01000}")).collect();
    let exists = format!("EXISTS k00 k32 {}", long.join(" "));
    assert_eq!(ask(&mut reader, &exists), ":2");
}
