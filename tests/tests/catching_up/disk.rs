//! Extra disk space is in proportion to what differs.

use std::process::Command;
use std::time::Instant;

use harness::{TIMEOUT, stdout};

use super::assert_at_most;
use super::lan::{FAST_POLL, Lan, Machine, keys};
use crate::support::Mount;

const MIB: u64 = 1 << 20;
const VALUE_BYTES: usize = 20_000;
/// 22 MiB.
const VALUES: usize = 1_150;
/// 3 MB.
const CHANGED: usize = 150;
const DISK: u64 = 128 * MIB;
/// The node's reserve on a disk of that size.
const RESERVE: u64 = 32 * MIB;
/// The space that the replica gets above its reserve, and the most that it may use. The database does not fit into it.
const SPARE: u64 = 15 * MIB;

/// A member, and a synced replica with a small disk. Neither has any history.
struct Shop {
    office: Machine,
    /// Unmounted before the replica's directory is deleted.
    _disk: Mount,
    replica: Machine,
    _lan: Lan,
}

impl Shop {
    fn new() -> Self {
        let lan = Lan::new();
        let [office] = lan.fleet();
        office.import(keys("/config", 0..VALUES), VALUE_BYTES);
        office.discard_history();
        let mut replica = lan.machine();
        let path = replica.node.path("disk");
        let size = format!("size={DISK}");
        std::fs::create_dir(&path).unwrap();
        let disk = Mount::new(&["-t", "tmpfs", "-o", &size, "tmpfs"], &path);
        replica.node.set("KVDB_DATA_DIR", path.join("data"));
        replica.join(&office, "--replica default --writable default:/readings");
        replica.wait_equal(&office);
        replica.discard_history();
        Self {
            office,
            _disk: disk,
            replica,
            _lan: lan,
        }
    }

    fn free(&self) -> u64 {
        let mut df = Command::new("df");
        df.args(["-B1", "--output=avail"]);
        let text = stdout(df.arg(self.replica.node.path("disk")));
        text.lines().last().unwrap().trim().parse().unwrap()
    }

    /// Fills the running replica's disk up to [`SPARE`], starts the office, and samples the free space until the copies are equal.
    fn check_space_to_converge(&mut self, what: &str) {
        let ballast = vec![1; usize::try_from(self.free() - RESERVE - SPARE).unwrap()];
        std::fs::write(self.replica.node.path("disk/ballast"), ballast).unwrap();
        self.office.start("up");
        let start = Instant::now();
        let mut least = RESERVE + SPARE;
        let is_equal = || {
            let digest = self.office.digest();
            digest.is_some() && digest == self.replica.digest()
        };
        while !is_equal() {
            let health = || self.replica.json("/v1/health");
            assert!(start.elapsed() < TIMEOUT, "{what}: {:?}", health());
            for _ in 0..10 {
                std::thread::sleep(FAST_POLL);
                least = least.min(self.free());
            }
        }
        assert_at_most(what, RESERVE + SPARE - least, SPARE);
    }
}

#[test]
#[ignore = "needs root for network namespaces and mounts"]
fn catch_up_needs_no_space_for_a_second_copy() {
    let mut shop = Shop::new();
    shop.replica.node.stop();
    let changed = (0..VALUES).step_by(VALUES / CHANGED).take(CHANGED);
    shop.office.import(keys("/config", changed), VALUE_BYTES);
    shop.office.discard_history();
    shop.office.node.stop();
    shop.replica.start("up");
    shop.check_space_to_converge("extra disk space for a change of 3 MB");
}

#[test]
#[ignore = "needs root for network namespaces and mounts"]
fn rebase_after_a_restore_needs_no_space_for_a_second_copy() {
    let mut shop = Shop::new();
    shop.office.run("backup backup");
    shop.office.run("put /lost 1");
    shop.replica.wait_equal(&shop.office);
    shop.replica
        .import(keys("/readings/sent", 0..CHANGED), VALUE_BYTES);
    shop.replica.retry("wait --wait 1m");
    shop.replica.discard_history();

    shop.office.node.kill();
    std::fs::remove_dir_all(shop.office.node.path("data")).unwrap();
    shop.office.run("restore backup data --keep-identity");
    shop.replica.put_each(keys("/readings/unsent", 0..20), 100);
    shop.check_space_to_converge("extra disk space for a rebase of 3 MB");
    // The digests can also be equal for a moment before the replica has reissued its writes.
    super::lan::poll("all readings", TIMEOUT, || {
        shop.office.retry("count /readings") == (CHANGED + 20).to_string()
    });
}
