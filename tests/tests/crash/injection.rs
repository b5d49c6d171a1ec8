//! Disk fault injection: preloads `tests/c/disk.c` and controls it through a shared file.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;

use crate::cluster::Node;

/// A field of the control file, in the order of `disk.c`.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Field {
    /// So many syncs of logs fail from now on.
    FailSync,
    /// 1: reads of tables fail.
    FailRead,
    /// 1: the disk has only `Room` left.
    Full,
    /// Bytes that still fit.
    Room,
    /// Bytes a second; 0 is no limit.
    Rate,
    /// Nanoseconds that a sync takes at least.
    SyncNs,
    /// Where the process ends: [`At`].
    KillAt,
    /// At the how manieth such call.
    KillCount,
    /// Before it, after it, or half way: [`When`].
    KillWhen,
    /// What is left of bytes that were not synced: all (0), nothing (1), half of them (2).
    Power,
    Writes,
    Syncs,
    Reads,
    Sends,
    /// Calls that were made to fail.
    Failed,
    /// So many syncs of whatever is no log fail from now on: tables, values that stand apart, the list of all files.
    FailOtherSync,
}

/// Kinds of calls at which a process can end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum At {
    Write = 1,
    Sync = 2,
    Send = 3,
}

/// On which side of the call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum When {
    Before = 0,
    After = 1,
    Torn = 2,
}

/// The disk of one node.
pub(crate) struct Disk(File);

impl Disk {
    /// Injects faults below a directory, in a program started with the returned environment.
    pub(crate) fn below(dir: PathBuf, control: PathBuf) -> (Self, [(&'static str, PathBuf); 3]) {
        let library = library();
        std::fs::write(&control, vec![0; 4_096]).unwrap();
        let disk = Self(
            File::options()
                .read(true)
                .write(true)
                .open(&control)
                .unwrap(),
        );
        (
            disk,
            [
                ("LD_PRELOAD", library),
                ("FAULTY_DISK_CONTROL", control),
                ("FAULTY_DISK_DIR", dir),
            ],
        )
    }

    /// Injects faults into a node's store from its next start on.
    pub(crate) fn under(node: &mut Node) -> Self {
        let (disk, env) = Self::below(
            node.dir.path().join("data/store"),
            node.dir.path().join("disk"),
        );
        node.env.extend(env);
        disk
    }

    pub(crate) fn set(&self, field: Field, value: u64) {
        self.0
            .write_all_at(&value.to_ne_bytes(), field as u64 * 8)
            .unwrap();
    }

    pub(crate) fn get(&self, field: Field) -> u64 {
        let mut bytes = [0; 8];
        self.0.read_exact_at(&mut bytes, field as u64 * 8).unwrap();
        u64::from_ne_bytes(bytes)
    }

    /// The process ends at the so manieth call of this kind.
    pub(crate) fn end_at(&self, at: At, when: When, count: u64, power: u64) {
        self.set(Field::KillAt, 0);
        self.set(Field::Power, power);
        self.set(Field::KillWhen, when as u64);
        self.set(Field::KillCount, count);
        self.set(Field::KillAt, at as u64);
    }

    /// Writes, syncs, reads and sends so far: none means that the disk is not in use.
    pub(crate) fn calls(&self) -> [u64; 4] {
        [Field::Writes, Field::Syncs, Field::Reads, Field::Sends].map(|field| self.get(field))
    }

    pub(crate) fn heal(&self) {
        for field in [
            Field::FailSync,
            Field::FailOtherSync,
            Field::FailRead,
            Field::Full,
            Field::Rate,
            Field::SyncNs,
            Field::KillAt,
        ] {
            self.set(field, 0);
        }
    }
}

fn library() -> PathBuf {
    c_program("disk.c", &["-shared", "-fPIC", "-ldl", "-lpthread"])
}

/// Builds a C source of `tests/c`, once.
pub(crate) fn c_program(source: &'static str, flags: &[&str]) -> PathBuf {
    static BUILT: Mutex<BTreeMap<&str, PathBuf>> = Mutex::new(BTreeMap::new());
    BUILT
        .lock()
        .unwrap()
        .entry(source)
        .or_insert_with(|| build(source, flags))
        .clone()
}

fn build(source: &str, flags: &[&str]) -> PathBuf {
    let package = std::env::var("CARGO_MANIFEST_DIR")
        .unwrap_or_else(|_| env!("CARGO_MANIFEST_DIR").to_owned());
    // Beside this test's program; renamed when it is whole, since several runs may build it at once.
    let beside = std::env::current_exe().unwrap();
    let place = |ending: &str| beside.with_file_name(format!("c-{source}-{ending}"));
    let built = place(&std::process::id().to_string());
    let source = Path::new(&package).join("c").join(source);
    let output = Command::new("cc")
        .arg("-O1")
        .arg("-o")
        .arg(&built)
        .arg(&source)
        .args(flags)
        .output()
        .expect("a C compiler is installed");
    assert!(
        output.status.success(),
        "{}: {}",
        source.display(),
        String::from_utf8_lossy(&output.stderr)
    );
    std::fs::rename(&built, place("built")).unwrap();
    place("built")
}
