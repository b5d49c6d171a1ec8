//! A fleet that grows from a founder with a wrong clock.

use std::time::{Duration, SystemTime};

use harness::{Clock, wait_for};

use super::{Host, join};

const HOUR_MS: i64 = 3_600_000;

#[test]
#[ignore = "slow"]
fn founders_wrong_clock_changes_no_lifetime_and_clients_see_the_others_time() {
    for ttl in [&[][..], &["--ttl", "1h"]] {
        let mut founder = Host::new();
        let clock = Clock::of(&mut founder.0);
        clock.set_ahead(24 * HOUR_MS);
        founder.start(&["up"]);
        founder.run(&[&["put", "/early", "v"], ttl].concat());
        founder.0.kill();
        founder.start(&["up"]);
        let others = [(); 2].map(|()| Host::started(&join(&founder.run(&["invite"]))));
        founder.wait_three_holders();
        for host in others.iter().chain([&founder]) {
            wait_for("the fleet's time", || {
                host.output(&["put", "/late", "v", "--ttl", "30m"])
                    .status
                    .success()
            });
            wait_for("the others' clocks", || {
                let read = host.0.get("/v1/databases/default/keys/late").unwrap();
                let expiry =
                    Duration::from_millis(read.header("kvdb-expires-ms").unwrap().parse().unwrap());
                let left = expiry.saturating_sub(SystemTime::UNIX_EPOCH.elapsed().unwrap());
                (25..=30).contains(&(left.as_secs() / 60))
            });
            assert!(host.has("/early"));
        }
    }
}
