//! A node without peers gets flipped bits in a table, and its user does only what the node says.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use harness::disk::{Call, Disk, Loss, When};
use harness::{Node, stdout, wait_for};

use crate::support::{copy_dir, noise};

const KEYS: u64 = 120;
/// These are in an older table than the others.
const OLD_KEYS: u64 = 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Block {
    Data,
    Filter,
    Index,
    Properties,
    Metaindex,
    Footer,
}

impl Block {
    const ALL: [Self; 6] = [
        Self::Data,
        Self::Filter,
        Self::Index,
        Self::Properties,
        Self::Metaindex,
        Self::Footer,
    ];

    /// An offset within this block of a table, whose blocks are in the order above.
    fn offset(self, table: &[u8]) -> usize {
        let footer = table.len() - 53;
        let len = u32::from_le_bytes(table[footer + 13..][..4].try_into().unwrap());
        let metaindex = footer - 5 - len as usize;
        // In the metaindex, a block's offset follows its name.
        let start = |name: &[u8]| {
            let mut names = table[metaindex..].windows(name.len());
            let varint =
                &table[metaindex + names.position(|it| it == name).unwrap() + name.len()..];
            let len = varint.iter().position(|byte| *byte < 0x80).unwrap() + 1;
            let digits = varint[..len].iter().rev();
            digits.fold(0, |value, byte| (value << 7) | usize::from(byte & 0x7f))
        };
        match self {
            Self::Data => start(b"rocksdb.index") / 2,
            Self::Filter => start(b"rocksdb.BuiltinBloomFilter") + 1,
            Self::Index => start(b"rocksdb.index") + 1,
            Self::Properties => start(b"rocksdb.properties") + 100,
            Self::Metaindex => metaindex + 1,
            Self::Footer => footer + 10,
        }
    }

    /// Flips two bits, which the node cannot correct.
    fn corrupt(self, table: &Path) {
        self.flip(table, 0b11);
    }

    /// Changes the file in place, so that a running node sees it.
    fn flip(self, table: &Path, bits: u8) {
        let bytes = fs::read(table).unwrap();
        let at = self.offset(&bytes);
        let file = File::options().write(true).open(table).unwrap();
        file.write_all_at(&[bytes[at] ^ bits], at as u64).unwrap();
    }
}

/// Every tenth value is in a blob file.
fn value(n: u64) -> Vec<u8> {
    noise(n, if n.is_multiple_of(10) { 2_000 } else { 300 })
}

/// A stopped node. The keys of its two tables of rows interleave.
fn filled() -> Node {
    let mut node = Node::demo();
    for keys in [0..OLD_KEYS, OLD_KEYS..KEYS] {
        node.start();
        for n in keys {
            node.confirm(&key(n), value(n), "?durability=buffered");
        }
        node.stop();
    }
    node
}

/// As [`filled`], with all rows in one table, and no history from which they could return.
fn compacted() -> Node {
    let mut node = filled();
    node.start();
    let compact = [
        "compact",
        "--db=demo",
        "--alone",
        "--max-bytes=0",
        "--min-age-seconds=0",
    ];
    wait_for("an empty history", || {
        stdout(&mut node.cli(&compact)).contains(" history_bytes=0 ")
    });
    node.stop();
    node
}

fn key(n: u64) -> String {
    format!("/{}/{n}", n % 7)
}

fn copy_of(original: &Node) -> Node {
    let node = Node::demo();
    copy_dir(&original.path("data"), &node.path("data"));
    node
}

/// The tables of a family, the largest last.
fn tables(node: &Node, family: &str) -> Vec<PathBuf> {
    let property = format!("name{family}");
    let is_of_family = |path: &PathBuf| {
        let bytes = fs::read(path).unwrap_or_default();
        path.extension().is_some_and(|it| it == "sst")
            && String::from_utf8_lossy(&bytes).contains(&property)
    };
    let files = fs::read_dir(node.path("data/store")).unwrap();
    let mut tables: Vec<_> = files
        .map(|it| it.unwrap().path())
        .filter(is_of_family)
        .collect();
    tables.sort_by_key(|path| path.metadata().unwrap().len());
    tables
}

/// The keys whose values the node returns. It must return no other value.
fn readable(node: &Node) -> BTreeSet<u64> {
    let has = |n: &u64| {
        let response = node.read(&key(*n)).unwrap().ok();
        response
            .inspect(|it| assert!(it.body == value(*n)))
            .is_some()
    };
    (0..KEYS).filter(has).collect()
}

/// The text between `start` and the next backtick.
fn advised<'a>(text: &'a str, start: &str) -> Option<&'a str> {
    text.split_once(start)?.1.split('`').next()
}

/// Whether the node becomes ready instead of exiting.
fn starts(node: &mut Node) -> bool {
    node.spawn();
    wait_for("the node to be ready or to exit", || {
        match node.exit_status() {
            Some(_) => Some(false),
            None => node.get("/readyz")?.ok().map(|_| true),
        }
    })
}

/// Starts the node, and accepts a loss if it asks for that.
fn start_as_advised(node: &mut Node) {
    if !starts(node) {
        let log = node.log();
        let (_, number) = log.trim().rsplit_once("store.accept_loss = ").expect(&log);
        node.set("KVDB_STORE_ACCEPT_LOSS", number);
        node.start();
    }
}

/// Follows the advice of a running node until its databases and a backup are sound.
fn follow_advice(node: &mut Node) {
    let mut followed = Vec::new();
    loop {
        // After an accepted loss, no backup would replace the earlier store's.
        drop(fs::remove_dir_all(node.path("backup")));
        let backup = node.client(&["backup", "backup"]);
        if backup.status.success() && node.cli(&["verify"]).output().unwrap().status.success() {
            break;
        }
        let advice = wait_for("new advice", || {
            let health = node.json("/v1/health")?;
            let conditions = health["conditions"].as_array()?.iter();
            // `disk_fault` advises only the verification above.
            let reasons = ["database_corrupt", "database_unavailable"];
            let mut conditions =
                conditions.filter(|it| reasons.iter().any(|name| it["reason"] == *name));
            conditions.find_map(|it| {
                let message = it["message"].as_str()?.to_owned();
                (!followed.contains(&message)).then_some(message)
            })
        });
        if !advice.contains("restart")
            && let Some(command) = advised(&advice, "replace it with `kvdb ")
        {
            assert!(advice.contains("omit `--from PEER` if no peer"), "{advice}");
            let command = command.replace(" --from PEER", "");
            let output = node.client(&command.split(' ').collect::<Vec<_>>());
            let notes = String::from_utf8(output.stderr).unwrap();
            assert!(output.status.success(), "{notes}");
            if let Some(import) = advised(&notes, "run `kvdb ") {
                // The user knows what a recovered database was.
                let mut import: Vec<_> = import.split(' ').collect();
                *import.last_mut().unwrap() = "demo";
                node.client(&import);
            }
        } else {
            assert!(advice.contains("restart"), "{advice}");
            if let Some(number) = advised(&advice, "`--store-accept-loss ") {
                node.set("KVDB_STORE_ACCEPT_LOSS", number);
            }
            node.stop();
            start_as_advised(node);
        }
        followed.push(advice);
        assert!(followed.len() < 5, "{followed:#?}");
    }
    stdout(&mut node.cli(&["backup", "verify", "backup"]));
    node.confirm("/after", "1", "");
    node.kill();
    node.start();
    stdout(&mut node.cli(&["compact", "--db=demo"]));
    stdout(&mut node.cli(&["verify"]));
    assert!(!node.path("data/store/kvdb.corrupt").exists());
}

#[test]
fn one_flipped_bit_costs_no_value_even_without_a_history() {
    let original = compacted();
    for block in Block::ALL {
        let mut node = copy_of(&original);
        block.flip(tables(&node, "rows").last().unwrap(), 0b100);
        node.start();
        follow_advice(&mut node);
        assert_eq!(readable(&node).len() as u64, KEYS, "{block:?}");
        assert!(!node.path("data/salvage").exists(), "{block:?}");
    }
}

#[test]
fn one_flipped_bit_in_the_state_or_in_a_blob_file_costs_no_value() {
    let original = compacted();
    for has_blob in [false, true] {
        let mut node = copy_of(&original);
        if has_blob {
            let files = fs::read_dir(node.path("data/store")).unwrap();
            let mut files = files.map(|it| it.unwrap().path());
            let blob = files.find(|path| path.extension().is_some_and(|it| it == "blob"));
            let blob = blob.unwrap();
            let mut bytes = fs::read(&blob).unwrap();
            *bytes.iter_mut().nth_back(31).unwrap() ^= 1;
            fs::write(blob, bytes).unwrap();
        } else {
            Block::Data.flip(tables(&node, "state").last().unwrap(), 1);
        }
        node.start();
        follow_advice(&mut node);
        assert_eq!(readable(&node).len() as u64, KEYS);
        assert!(!node.path("data/salvage").exists());
    }
}

#[test]
fn restart_corrects_a_flipped_bit_in_a_table_that_the_node_has_found() {
    let original = filled();
    for family in ["rows", "blocks", "state"] {
        let mut node = copy_of(&original);
        Block::Data.flip(tables(&node, family).last().unwrap(), 1);
        node.start();
        assert!(!node.client(&["verify"]).status.success(), "{family}");
        node.stop();
        node.start();
        stdout(&mut node.cli(&["verify"]));
        assert_eq!(readable(&node).len() as u64, KEYS, "{family}");
    }
}

#[test]
fn restart_corrects_a_flipped_bit_in_a_large_value() {
    let mut node = filled();
    let files = fs::read_dir(node.path("data/store")).unwrap();
    let mut files = files.map(|it| it.unwrap().path());
    let blob = files.find(|path| path.extension().is_some_and(|it| it == "blob"));
    let blob = blob.unwrap();
    let mut bytes = fs::read(&blob).unwrap();
    bytes[500] ^= 1;
    fs::write(blob, bytes).unwrap();
    node.start();
    assert!(!node.client(&["verify"]).status.success());
    node.stop();
    node.start();
    assert_eq!(readable(&node).len() as u64, KEYS);
}

#[test]
fn corruption_under_a_running_node_costs_no_readable_value() {
    let original = compacted();
    for block in Block::ALL {
        let mut node = copy_of(&original);
        node.start();
        // This opens the tables of rows.
        assert!(node.read(&key(KEYS - 1)).unwrap().ok().is_some());
        block.corrupt(tables(&node, "rows").last().unwrap());
        let expected = readable(&node);
        let lost = KEYS - expected.len() as u64;
        assert!(
            lost < 20 && (lost > 0) == (block == Block::Data),
            "{block:?}: {lost}"
        );
        follow_advice(&mut node);
        assert_eq!(readable(&node), expected, "{block:?}");
    }
}

#[test]
fn stop_or_verification_saves_a_table_that_the_next_start_could_not_open() {
    let original = filled();
    for block in [Block::Index, Block::Properties, Block::Footer] {
        let mut node = copy_of(&original);
        node.start();
        assert_eq!(readable(&node).len() as u64, KEYS);
        block.corrupt(tables(&node, "rows").last().unwrap());
        node.stop();
        node.start();
        assert_eq!(readable(&node).len() as u64, KEYS, "{block:?}");
        block.corrupt(tables(&node, "rows").last().unwrap());
        stdout(&mut node.cli(&["verify"]));
        node.kill();
        node.start();
        assert_eq!(readable(&node).len() as u64, KEYS, "{block:?}");
    }
}

#[test]
fn corruption_in_the_rows_of_a_stopped_node_costs_no_value_that_the_history_has() {
    let original = filled();
    for block in Block::ALL {
        let mut node = copy_of(&original);
        block.corrupt(tables(&node, "rows").last().unwrap());
        start_as_advised(&mut node);
        follow_advice(&mut node);
        assert_eq!(readable(&node).len() as u64, KEYS, "{block:?}");
    }
}

#[test]
fn corruption_in_another_family_costs_no_value_of_the_rows() {
    let original = filled();
    for family in ["catalog", "state", "blocks", "log", "values"] {
        for block in [Block::Data, Block::Footer] {
            let mut node = copy_of(&original);
            block.corrupt(tables(&node, family).last().unwrap());
            start_as_advised(&mut node);
            follow_advice(&mut node);
            let is_lost = |n: &u64| family == "values" && *n >= OLD_KEYS && n.is_multiple_of(10);
            let expected = (0..KEYS).filter(|n| !is_lost(n)).collect();
            assert_eq!(readable(&node), expected, "{block:?} of {family}");
        }
    }
}

#[test]
#[ignore = "slow"]
fn rebuild_that_is_killed_at_any_sync_loses_nothing() {
    let mut original = compacted();
    Block::Data.corrupt(tables(&original, "rows").last().unwrap());
    original.start();
    let expected = readable(&original);
    original.wait_condition("database_corrupt");
    let health = original.json("/v1/health").unwrap().to_string();
    let number = advised(&health, "`--store-accept-loss ").unwrap();
    original.stop();
    let mut states = BTreeSet::new();
    for count in 1.. {
        let mut node = copy_of(&original);
        node.set("KVDB_STORE_ACCEPT_LOSS", number);
        let disk = Disk::under(&mut node);
        disk.crash_at(Call::Sync, When::Before, count, Loss::None);
        if starts(&mut node) {
            break;
        }
        node.kill();
        disk.heal();
        let files = fs::read_dir(node.path("data/store")).unwrap();
        let names = files.map(|it| it.unwrap().file_name().into_string().unwrap());
        let extensions = names.filter_map(|name| Some(name.rsplit_once('.')?.1.to_owned()));
        states.extend(extensions);
        node.start();
        follow_advice(&mut node);
        assert_eq!(readable(&node), expected, "sync {count}");
    }
    for state in ["draft", "aside", "ready", "moving"] {
        assert!(states.contains(state), "{states:?}");
    }
}
