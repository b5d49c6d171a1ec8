//! Edge replicas that log readings on a small disk.

use harness::Clock;
use harness::http::Response;
use harness::wait_for;

use super::{Host, join};
use crate::support::Mount;

const GRACE: &str = "KVDB_EXPIRY_GRACE_SECONDS";
const WAIT: &str = "wait --wait 1m";
const VALUE_BYTES: usize = 256 << 10;
/// More than the 32 MiB that the disk has beyond its reserve.
const OVERFLOW: u64 = 160;

const WHOLE: &str = "--replica default";
const PREFIX: &str = "--replica default --writable default:/7";
const ADD_ONLY: &str = "--replica default --add-only default:/7";

struct Field {
    centre: Host,
    /// Unmounted before the device's directory is deleted.
    _disk: Mount,
    device: Host,
}

fn stats(host: &Host) -> serde_json::Value {
    wait_for("the stats", || host.0.json("/v1/databases/default"))
}

fn put_large(host: &Host, key_and_query: &str) -> Response {
    let mut value = vec![0_u8; VALUE_BYTES];
    rand::fill(&mut value[..]);
    let path = format!("/v1/databases/default/keys{key_and_query}");
    host.0.request("PUT", &path, value).unwrap()
}

impl Field {
    fn new(grant: &str) -> Self {
        let centre = Host::started(&["up"]);
        let mut device = Host::new();
        centre.put("/config");
        std::fs::create_dir(device.0.path(".local")).unwrap();
        let disk = Mount::new(
            &["-t", "tmpfs", "-o", "size=64m", "tmpfs"],
            &device.0.path(".local"),
        );
        device.start(&join(&centre.sh(&format!("invite {grant}"))));
        wait_for("the time", || {
            device.0.json("/v1/replica").unwrap()["knows_time"] == true
        });
        Self {
            centre,
            _disk: disk,
            device,
        }
    }

    fn try_put(&self, key_and_query: &str) -> Response {
        put_large(&self.device, key_and_query)
    }

    fn put(&self, key_and_query: &str) {
        wait_for(key_and_query, || {
            let response = self.try_put(key_and_query);
            let text = response.text();
            response.ok().ok_or(text)
        });
    }

    /// Puts lasting values until the device refuses one. Returns their number and the error.
    fn fill(&self) -> (usize, String) {
        let mut all = (0..OVERFLOW)
            .map(|number| self.try_put(&format!("/7/live/{number}")))
            .enumerate();
        let (count, refusal) = all.find(|(_, response)| response.status >= 300).unwrap();
        assert_eq!(refusal.code(), "disk_full");
        (count, refusal.text())
    }

    fn dropped(&self) -> u64 {
        let progress = self.device.0.json("/v1/replica").unwrap();
        progress["dropped_values"].as_u64().unwrap()
    }

    /// Leaves the device offline with an expired value that the centre has renewed.
    fn renew_unseen(&mut self) {
        for seconds in (1..7).map(|it| 1 << it) {
            let key = format!("/7/renewed/{seconds}");
            self.centre.sh(&format!("put {key} v --ttl {seconds}s"));
            wait_for("the value", || {
                stats(&self.device)["digest"] == stats(&self.centre)["digest"]
            });
            self.device.0.stop();
            let is_renewed = self
                .centre
                .output(&["touch", &key, "--ttl", "1h"])
                .status
                .success();
            if is_renewed {
                self.centre.0.stop();
                self.device.start(&["up"]);
                return wait_for("the expiry", || !self.device.has(&key));
            }
            self.device.start(&["up"]);
        }
        panic!("the value always expired before its renewal");
    }

    fn reconnect(&mut self, live_keys: usize) {
        self.centre.0.set(GRACE, "1");
        self.centre.start(&["up"]);
        wait_for("the rebase", || {
            self.device.output(&["wait"]).status.success()
        });
        assert_eq!(self.centre.keys().len(), live_keys);
        wait_for("equal copies", || {
            stats(&self.device)["digest"] == stats(&self.centre)["digest"]
        });
        assert_eq!(self.device.keys(), self.centre.keys());
    }
}

#[test]
#[ignore = "needs root for mounts"]
fn centre_reports_a_full_device_and_a_remedy() {
    let field = Field::new(PREFIX);
    field.fill();
    let health = wait_for("the centre's condition", || {
        let health = field.centre.0.json("/v1/health")?.to_string();
        health.contains("replica_stuck").then_some(health)
    });
    assert!(health.contains("its disk is full; add space"), "{health}");
    assert!(!health.contains("replicas remove"), "{health}");
}

fn check_expired_values_are_freed(grant: &str) {
    let mut field = Field::new(grant);
    // The device must evict these too, and they would not fit into its rebase.
    (0..88).for_each(|number| field.put(&format!("/7/sent/{number}?ttl_ms=1")));
    field.device.sh(WAIT);
    field.renew_unseen();
    (0..16).for_each(|number| field.put(&format!("/7/early/{number}")));
    (0..OVERFLOW).for_each(|number| field.put(&format!("/7/unsent/{number}?ttl_ms=1")));
    let dropped = field.dropped();
    field.device.0.kill();
    field.device.start(&["up"]);
    assert!(dropped > 0 && field.dropped() >= dropped);
    wait_for("the remaining evictions", || field.dropped() == OVERFLOW);
    let status = field.device.output(&["status"]).stderr;
    assert!(String::from_utf8_lossy(&status).contains("160 dropped unsent"));
    field.put("/7/late");
    let (count, refusal) = field.fill();
    let place = if grant == ADD_ONLY {
        "on a member"
    } else {
        "within this replica's grant"
    };
    assert!(
        refusal.contains(&format!("delete keys {place}")),
        "{refusal}"
    );
    assert!(!refusal.contains("purge") && !refusal.contains("drop"));
    field.reconnect(count + 19);
    assert_eq!(field.device.sh("replicas excluded --others"), "");
    assert_eq!(field.dropped(), OVERFLOW);
    for host in [&field.centre, &field.device] {
        assert!(!host.0.log().contains("diverge"));
    }
}

#[test]
#[ignore = "needs root for mounts"]
fn offline_device_with_a_whole_grant_frees_its_expired_values() {
    check_expired_values_are_freed(WHOLE);
}

#[test]
#[ignore = "needs root for mounts"]
fn offline_device_with_an_add_only_grant_frees_its_expired_values() {
    check_expired_values_are_freed(ADD_ONLY);
}

#[test]
#[ignore = "needs root for mounts"]
fn device_that_rebooted_without_a_clock_frees_only_the_values_that_had_their_lifetime() {
    let mut field = Field::new(ADD_ONLY);
    field.centre.0.stop();
    field.put("/7/before?ttl_ms=3600000");
    field.device.0.stop();
    Clock::reboot(&field.device.data());
    Clock::of(&mut field.device.0).set_ahead(8 * 3_600_000);
    field.device.start(&["up"]);
    assert_eq!(
        field.device.0.json("/v1/replica").unwrap()["knows_time"],
        false
    );
    field.put("/7/after?ttl_ms=3600000");
    (0..OVERFLOW).for_each(|number| field.put(&format!("/7/brief/{number}?ttl_ms=1")));
    field.device.0.stop();
    field.device.start(&["up"]);
    wait_for("the remaining evictions", || field.dropped() == OVERFLOW);
    field.reconnect(3);
}

#[test]
#[ignore = "needs root for mounts"]
fn offline_device_with_a_prefix_frees_its_deleted_values() {
    let mut field = Field::new(PREFIX);
    // The rebase would have no space to download these again. They are fewer than the late values, which therefore need an eviction.
    (0..72).for_each(|number| field.put(&format!("/7/live/sent/{number}")));
    field.device.sh(WAIT);
    field.centre.0.stop();
    field.put("/7/kept");
    let (count, _) = field.fill();
    field.device.sh("rm -r /7/live");
    (0..88).for_each(|number| field.put(&format!("/7/late/{number}")));
    field.reconnect(90);
    assert_eq!(field.dropped(), count as u64);
}

#[test]
#[ignore = "needs root for mounts"]
fn connected_device_frees_the_values_that_the_centre_keeps_for_an_absent_one() {
    let mut field = Field::new(WHOLE);
    drop(Host::started(&join(
        &field.centre.sh(&format!("invite {WHOLE}")),
    )));
    field.put("/7/secret?ttl_ms=1");
    field.device.sh(WAIT);
    (0..OVERFLOW).for_each(|number| field.put(&format!("/7/brief/{number}?ttl_ms=1")));
    field.put("/7/late");
    field.device.sh(WAIT);
    assert_eq!(field.centre.keys(), ["/7/late", "/config"]);
    let purge = field.device.output(&["purge", "/7/secret"]);
    let error = String::from_utf8_lossy(&purge.stderr);
    assert!(error.contains("that it has evicted"), "{error}");

    // A purge of another key discards the unsent history.
    field.centre.0.stop();
    field.put("/7/offline");
    field.device.output(&["purge", "/7/late", "--wait", "3s"]);
    field.centre.start(&["up"]);
    field.device.sh(WAIT);
    assert_eq!(field.centre.keys(), ["/7/offline", "/config"]);
}

#[test]
#[ignore = "needs root for mounts"]
fn read_only_device_that_is_full_of_expired_values_catches_up() {
    let field = Field::new("--replica default --read-only");
    for number in 0..2 * OVERFLOW {
        let key = format!("/feed/{number}?ttl_ms=1");
        assert!(put_large(&field.centre, &key).ok().is_some());
    }
    field.centre.put("/late");
    wait_for("the last value", || field.device.has("/late"));
}

#[test]
#[ignore = "needs root for mounts"]
fn full_device_returns_its_readings_to_a_restored_centre() {
    let mut field = Field::new(ADD_ONLY);
    (0..16).for_each(|number| field.put(&format!("/7/saved/{number}")));
    field.device.sh(WAIT);
    field.centre.sh("backup backup");
    field.put("/7/lost");
    field.device.sh(WAIT);
    field.device.sh("compact --min-age-seconds 0 --max-bytes 0");
    field.centre.wipe();
    let (count, _) = field.fill();
    let data = field.centre.data();
    field.centre.sh(&format!(
        "restore backup {} --keep-identity",
        data.display()
    ));
    field.reconnect(count + 18);
}

#[test]
#[ignore = "slow"]
fn centre_deletes_expired_values_after_brief_syncs() {
    let mut centre = Host::new();
    centre.0.set(GRACE, "8");
    centre.start(&["up"]);
    centre.put("/config");
    let mut device = Host::started(&join(&centre.sh(&format!("invite {PREFIX}"))));
    device.sh("put /7/reading v --ttl 1ms");
    device.sh(WAIT);
    device.0.kill();
    wait_for("the deletion", || {
        // Two passes of the centre must not find the device in a row.
        std::thread::sleep(std::time::Duration::from_secs(3));
        device.start(&["up"]);
        device.sh("put /7/state v");
        device.sh(WAIT);
        device.0.kill();
        stats(&centre)["keys"] == 2
    });
}

#[test]
#[ignore = "needs root for mounts"]
fn evicted_device_delivers_its_readings_although_the_centres_data_does_not_fit() {
    let mut field = Field::new(PREFIX);
    field.centre.0.stop();
    field.put("/7/reading");
    (0..OVERFLOW).for_each(|number| field.put(&format!("/7/brief/{number}?ttl_ms=1")));
    field.device.0.stop();
    field.centre.start(&["up"]);
    for number in 0..2 * OVERFLOW {
        assert!(
            put_large(&field.centre, &format!("/feed/{number}"))
                .ok()
                .is_some()
        );
    }
    field.device.start(&["up"]);
    wait_for("the reading", || field.centre.has("/7/reading"));
    assert!(field.device.has("/config"));
}

#[test]
#[ignore = "needs root for mounts"]
fn centre_names_the_absent_replica_while_a_device_is_full() {
    let field = Field::new(WHOLE);
    drop(Host::started(&join(
        &field.centre.sh(&format!("invite {WHOLE}")),
    )));
    wait_for("the advice", || {
        field.try_put(&format!("/7/{}", rand::random::<u64>()));
        let status = field.centre.output(&["status", "--json"]).stdout;
        String::from_utf8_lossy(&status).contains("kvdb replicas remove")
    });
}
