//! Drives a node's [`NodeTime`].

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use crdt::WallTime;
use kvdb_proto::clock::internal::{Anchor, NodeTime, Reading};
use parking_lot::RwLock;
use rustix::time::{ClockId, clock_gettime};

/// Has the fleet's time and the system clock in milliseconds, the boot clock in microseconds, and the machine's boot id.
const FILE: &str = "fleet-time";
/// Time between checks whether the time has become known.
const POLL: Duration = Duration::from_millis(5);

/// A cheaply cloneable handle to one node's time.
#[derive(Debug, Clone, Default)]
pub struct Clock(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    time: RwLock<NodeTime>,
    /// The data directory, once the node is known to be an edge replica.
    edge: OnceLock<PathBuf>,
}

fn read() -> Reading {
    #[cfg(any(target_os = "linux", target_os = "android"))]
    let boot = clock_gettime(ClockId::Boottime);
    // On macOS, this one runs through a suspend.
    #[cfg(not(any(target_os = "linux", target_os = "android")))]
    let boot = clock_gettime(ClockId::Monotonic);
    Reading {
        system: super::wall_time(),
        boot_us: boot.tv_sec.unsigned_abs() * 1_000_000 + boot.tv_nsec.unsigned_abs() / 1_000,
    }
}

fn boot_id() -> Option<String> {
    std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()
}

impl Clock {
    /// The time for stamps, conditions and deletions.
    pub fn now(&self) -> WallTime {
        self.0.time.read().now(read())
    }

    /// The time by which reads hide values. An edge replica may be unable to resolve a doubt, and hides what may have expired.
    pub(crate) fn for_reads(&self) -> WallTime {
        let time = self.0.time.read();
        if self.is_edge() {
            time.latest(read())
        } else {
            time.now(read())
        }
    }

    /// The time, if a lifetime may count from it.
    pub fn trusted(&self) -> Option<WallTime> {
        self.0.time.read().trusted(read())
    }

    /// Waits for [`Self::trusted`].
    pub async fn wait(&self, timeout: Duration) -> Option<WallTime> {
        let began = super::now();
        loop {
            match self.trusted() {
                // Boxed to keep the timer out of every write's future.
                None if began.elapsed() < timeout => Box::pin(tokio::time::sleep(POLL)).await,
                time => return time,
            }
        }
    }

    /// See [`NodeTime::set`].
    pub fn set(&self, time: Option<WallTime>) {
        self.0.time.write().set(time, read());
    }

    /// See [`NodeTime::doubt`].
    pub fn doubt(&self, guess: Option<WallTime>) {
        self.0.time.write().doubt(guess, read());
    }

    pub(crate) fn is_edge(&self) -> bool {
        self.0.edge.get().is_some()
    }

    /// Makes this an edge replica's clock, which continues from the time saved in `home`. Only the first call has an effect.
    pub(crate) fn follow_fleet(&self, home: &Path) {
        self.0.edge.get_or_init(|| {
            match load(home) {
                Some(time) => *self.0.time.write() = time,
                None => self.doubt(None),
            }
            home.to_owned()
        });
    }

    /// Saves an edge replica's time, unless it is in doubt. Blocks on disk I/O.
    pub(crate) fn save(&self) -> std::io::Result<()> {
        let at = read();
        let Some((home, time)) = self.0.edge.get().zip(self.0.time.read().trusted(at)) else {
            return Ok(());
        };
        let boot = boot_id().unwrap_or_default();
        let text = format!("{} {} {} {boot}", time.0, at.system.0, at.boot_us);
        crate::fs::write_synced(home, &home.join(FILE), text.as_bytes())
    }
}

fn load(home: &Path) -> Option<NodeTime> {
    let text = std::fs::read_to_string(home.join(FILE)).ok()?;
    let mut fields = text.split(' ');
    let mut number = || fields.next()?.parse().ok();
    let (time, system, boot_us) = (WallTime(number()?), WallTime(number()?), number()?);
    let is_same_boot = Some(fields.next()?) == boot_id().as_deref();
    let at = Reading { system, boot_us };
    Some(NodeTime::resume(Anchor { time, at }, is_same_boot, read()))
}
