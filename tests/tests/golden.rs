//! The stores in `tests/golden/v*` have a row of every kind and must keep opening unchanged.
//!
//! Fixtures are never regenerated; `scripts/golden.sh` writes those of a new release.

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};

use kvdb::{Database, Expiry, ListItem, ListOptions, Node, NodeOptions, Prefix};

use crate::support::{copy_dir, manual_history, open_store, put, value_at};

async fn open(home: &Path) -> Node {
    let options = NodeOptions::new(home).history(manual_history());
    Node::open(options).await.unwrap()
}

/// Everything that a reader sees of a node's databases, as text.
async fn describe(node: &Node) -> String {
    let mut text = String::new();
    for info in node.databases().unwrap() {
        let db = node.database(&info.name).await.unwrap();
        let stats = db.stats().unwrap();
        let vv = stats.vv_hash.iter().fold(String::new(), |mut hex, byte| {
            write!(hex, "{byte:02x}").unwrap();
            hex
        });
        writeln!(
            text,
            "database {} generation {} id {}",
            info.name, info.generation, info.id
        )
        .unwrap();
        writeln!(
            text,
            "  keys {} digest {} heads {} vv {vv}",
            stats.keys, stats.digest, stats.heads
        )
        .unwrap();
        writeln!(
            text,
            "  revision {} log floor {} history {}",
            stats.revision, stats.log_floor, stats.history_bytes
        )
        .unwrap();
        describe_rows(&db, &mut text);
        assert!(db.verify().await.unwrap().is_sound(), "{}", info.name);
    }
    text
}

fn describe_rows(db: &Database, text: &mut String) {
    for item in db.list(&ListOptions::new(Prefix::root())).unwrap().items {
        let ListItem::Entry(entry) = item else {
            panic!("a prefix")
        };
        for sibling in db.siblings(&entry.key).unwrap() {
            let value = sibling.value.as_ref();
            let shown = if value.len() > 40 {
                format!("{} bytes of {}", value.len(), value[0])
            } else {
                format!("{value:?}")
            };
            let expiry = sibling.expiry.map_or(0, Expiry::unix_ms);
            writeln!(
                text,
                "    {:?} {} {} expires {expiry}: {shown}",
                entry.key.as_str(),
                sibling.dot,
                sibling.stamp
            )
            .unwrap();
        }
    }
}

fn golden() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("golden")
}

#[tokio::test(flavor = "multi_thread")]
async fn stores_of_earlier_formats_open_unchanged() {
    let mut seen = 0;
    // The directories named after a release have another layout; `released.rs` opens those.
    let is_format = |entry: &fs::DirEntry| entry.file_name().to_string_lossy().starts_with('v');
    for format in fs::read_dir(golden())
        .unwrap()
        .map(Result::unwrap)
        .filter(is_format)
    {
        for kept in fs::read_dir(format.path()).unwrap().map(Result::unwrap) {
            let temp = tempfile::tempdir().unwrap();
            copy_dir(&kept.path(), temp.path());
            {
                // Offline verification, before a node has opened the store.
                let store = open_store(temp.path());
                for record in store.databases().unwrap() {
                    assert!(
                        store.verify(&record.id).unwrap().is_sound(),
                        "{:?} {}",
                        kept.path(),
                        record.name
                    );
                }
            }
            let node = open(temp.path()).await;
            let expected = fs::read_to_string(kept.path().join("expected.txt")).unwrap();
            assert_eq!(describe(&node).await, expected, "{:?}", kept.path());
            // The store accepts writes.
            for info in node.databases().unwrap() {
                let db = node.database(&info.name).await.unwrap();
                put(&db, "/written/later", "v").await;
                assert_eq!(value_at(&db, "/written/later").as_ref(), b"v");
                assert!(db.verify().await.unwrap().is_sound());
            }
            node.close().await.unwrap();
            seen += 1;
        }
    }
    assert!(seen >= 2, "{seen} directories in {:?}", golden());
}
