//! What an edge replica's small writes cost.
//!
//! The full size puts one reading a second for ten minutes. The short one puts them quickly, and adds the traffic that their time
//! would have brought, so that a busy machine does not change the count.

use std::time::{Duration, Instant};

use harness::{TIMEOUT, scale};

use super::Limits;
use super::lan::{Lan, Machine, keys, poll};

/// The bytes in each second of pings and polls, and of the paced acknowledgements under steady writes.
const IDLE_BYTES: u64 = 40;
const PACED_BYTES: u64 = 110;

fn bytes_per_reading(replica: &Machine, prefix: &str, (count, pause): (usize, Duration)) -> u64 {
    let before = replica.bytes();
    let mut due = Instant::now();
    let step = if pause.is_zero() { count } else { 1 };
    for first in (0..count).step_by(step) {
        replica.put_each(keys(prefix, first..first + step), 100);
        due += pause;
        std::thread::sleep(due.saturating_duration_since(Instant::now()));
    }
    replica.run("wait --wait 30s");
    (replica.bytes() - before) / count as u64
}

#[test]
#[ignore = "needs root for network namespaces"]
fn reading_costs_at_most_1000_bytes_and_300_with_a_send_interval() {
    let lan = Lan::new();
    let mut limits = Limits::default();
    let members: [Machine; 3] = lan.fleet();
    for (interval, limit, each_second, short) in [
        (
            "0",
            1_000,
            IDLE_BYTES + PACED_BYTES,
            (60, Duration::from_millis(50)),
        ),
        // Enough readings that the polls of the final wait hardly count.
        ("60", 300, IDLE_BYTES, (600, Duration::ZERO)),
    ] {
        let mut replica = lan.machine();
        replica.node.set("KVDB_P2P_SEND_INTERVAL_SECONDS", interval);
        replica.join(
            &members[0],
            &format!("--replica default --site s{interval}"),
        );
        replica.retry("wait");
        replica.bytes_when_idle();
        let prefix = format!("/{interval}");
        let bytes = if scale(false, true) {
            bytes_per_reading(&replica, &prefix, (600, Duration::from_secs(1)))
        } else {
            // An attempt may include a ping, a poll or the first burst of acknowledgements.
            let mut attempt = 0;
            poll("readings within the limit", TIMEOUT, || {
                attempt += 1;
                let prefix = format!("{prefix}/{attempt}");
                let bytes = each_second + bytes_per_reading(&replica, &prefix, short);
                (bytes <= limit).then_some(bytes).ok_or(bytes)
            })
        };
        limits.measure(&format!("a reading, interval {interval} s"), bytes, limit);
        replica.run(&format!("put {prefix}/last v --require 3"));
        let count = format!("count {prefix}");
        assert_eq!(members[1].retry(&count), replica.run(&count));
    }
    limits.check();
}
