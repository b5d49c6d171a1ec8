//! Disk fault injection on Linux: preloads `tests/c/disk.c` and controls it through a shared file.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use crate::{Node, compile_c, wait_for};

/// A field of the control file, in the order of `disk.c`.
#[derive(Debug, Clone, Copy)]
pub enum Field {
    /// The number of upcoming WAL syncs that fail.
    FailSync,
    /// 1: reads of tables fail.
    FailRead,
    /// 1: only `FreeBytes` more bytes fit.
    Full,
    FreeBytes,
    /// Bytes per second; 0 is unlimited.
    Rate,
    /// The minimum duration of a sync, in nanoseconds.
    SyncNs,
    /// This and the next three are set by [`Disk::crash_at`].
    KillAt,
    KillCount,
    KillWhen,
    Power,
    Writes,
    Syncs,
    Reads,
    Sends,
    /// The number of injected errors so far.
    Failed,
    /// The number of upcoming syncs of other files (tables, blobs, the manifest) that fail.
    FailOtherSync,
    /// While this is not 0, reads of tables and blobs do not return.
    HoldReads,
    /// 1: hard links fail, as on exFAT.
    NoLinks,
}

/// The kinds of system call at which a process can crash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Call {
    Write = 1,
    Sync = 2,
    Send = 3,
}

/// The moment of the crash, relative to the call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum When {
    Before = 0,
    After = 1,
    Torn = 2,
}

/// How many of the unsynced bytes a crash loses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Loss {
    None = 0,
    All = 1,
    Half = 2,
}

pub struct Disk(File);

impl Disk {
    /// Injects faults below a directory, in a program started with the returned variables.
    pub fn below(dir: PathBuf, control: PathBuf) -> (Self, [(&'static str, PathBuf); 3]) {
        let flags = ["-shared", "-fPIC", "-ldl", "-lpthread"];
        let library = compile_c("faulty-disk", include_str!("../../c/disk.c"), &flags);
        std::fs::write(&control, [0; 4_096]).unwrap();
        let file = File::options().read(true).write(true).open(&control);
        let env = [
            ("LD_PRELOAD", library),
            ("FAULTY_DISK_CONTROL", control),
            ("FAULTY_DISK_DIR", dir),
        ];
        (Self(file.unwrap()), env)
    }

    /// Injects faults into a node's store from its next start on.
    pub fn under(node: &mut Node) -> Self {
        let (disk, env) = Self::below(node.path("data/store"), node.path("disk"));
        node.env.extend(env.map(|(name, path)| (name, path.into())));
        disk
    }

    pub fn set(&self, field: Field, value: u64) {
        let offset = field as u64 * 8;
        self.0.write_all_at(&value.to_ne_bytes(), offset).unwrap();
    }

    pub fn get(&self, field: Field) -> u64 {
        let mut bytes = [0; 8];
        self.0.read_exact_at(&mut bytes, field as u64 * 8).unwrap();
        u64::from_ne_bytes(bytes)
    }

    /// Crashes the process at its `count`th call of this kind from now.
    pub fn crash_at(&self, call: Call, when: When, count: u64, loss: Loss) {
        self.set(Field::KillAt, 0);
        self.set(Field::Power, loss as u64);
        self.set(Field::KillWhen, when as u64);
        self.set(Field::KillCount, count);
        self.set(Field::KillAt, call as u64);
    }

    /// Kills a running or frozen node and discards what its store has not synced.
    pub fn cut_power(&self, node: &mut Node) {
        self.crash_at(Call::Send, When::Before, 1, Loss::All);
        node.resume();
        wait_for("the power failure", || {
            // Provokes a send, in case the node is idle.
            node.get("/healthz");
            node.exit_status()
        });
        node.kill();
        self.set(Field::KillAt, 0);
    }

    /// Writes, syncs, reads and sends so far. All are 0 if the library was not loaded.
    pub fn calls(&self) -> [u64; 4] {
        [Field::Writes, Field::Syncs, Field::Reads, Field::Sends].map(|field| self.get(field))
    }

    pub fn heal(&self) {
        use Field::{FailOtherSync, FailRead, FailSync, Full, HoldReads, KillAt, Rate, SyncNs};
        for field in [
            FailSync,
            FailOtherSync,
            FailRead,
            Full,
            HoldReads,
            Rate,
            SyncNs,
            KillAt,
        ] {
            self.set(field, 0);
        }
    }
}
