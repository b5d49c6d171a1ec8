//! Nodes with several data directories.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use harness::embedded::{eventually, key, name};
use harness::{env_or, resident};
use kvdb::limits::MAX_SHARDS;
use kvdb::{Batch, DatabaseName, DropError, Node, NodeOptions, OpenDatabaseError, OpenError};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tempfile::TempDir;

use crate::support::{buffered, open_db, put, rows, seeded, value_at};

pub(crate) fn directories(dir: &Path, count: usize) -> Vec<PathBuf> {
    (0..count).map(|at| dir.join(format!("disk{at}"))).collect()
}

pub(crate) fn options(dir: &Path, count: usize) -> NodeOptions {
    let mut all = directories(dir, count).into_iter();
    buffered(all.next().unwrap()).directories(all)
}

async fn open(dir: &Path, count: usize) -> Node {
    Node::open(options(dir, count)).await.unwrap()
}

/// A few databases have most of the data: puts, overwrites, deletes, values of all sizes.
async fn write_skewed(node: &Node, names: &[DatabaseName], seed: u64) {
    let mut random = StdRng::seed_from_u64(seed);
    for step in 0..300u64 {
        // Skews the choice toward the first databases.
        let at = (0..3).fold(names.len(), |below, _| random.random_range(1..=below)) - 1;
        let database = node.database(&names[at]).await.unwrap();
        let mut batch = Batch::new();
        for _ in 0..random.random_range(1..8) {
            let at = key(&format!("/k/{}", random.random_range(0..60)));
            let len = if random.random_bool(0.1) {
                random.random_range(500..20_000)
            } else {
                random.random_range(0..64)
            };
            batch = if random.random_bool(0.25) {
                batch.delete(at)
            } else {
                batch.put(at, vec![(step % 251) as u8; len])
            };
        }
        database.batch(batch).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn contents_do_not_depend_on_the_number_of_directories() {
    let names: Vec<DatabaseName> = (0..20).map(|at| name(&format!("db-{at:02}"))).collect();
    let source_dir = TempDir::new().unwrap();
    let mut seen = Vec::new();
    let source = Node::open(options(source_dir.path(), 1).network(seeded(&[])))
        .await
        .unwrap();
    write_skewed(&source, &names, 7).await;
    for name in &names {
        source.database(name).await.unwrap();
    }
    for count in [1, 2, 5] {
        let dir = TempDir::new().unwrap();
        let node =
            Node::open(options(dir.path(), count).network(seeded(&source.listen_addresses())))
                .await
                .unwrap();
        for name in names.iter().rev() {
            node.database(name).await.unwrap();
        }
        let catalog = |node: &Node| -> Vec<_> {
            node.databases()
                .unwrap()
                .into_iter()
                .map(|info| (info.name, info.id, info.keys, info.digest))
                .collect()
        };
        let expected = catalog(&source);
        eventually("equal databases", async || catalog(&node) == expected).await;
        node.close().await.unwrap();
        let node = open(dir.path(), count).await;
        let infos = node.databases().unwrap();
        let used: BTreeSet<_> = infos.iter().map(|info| &info.directory).collect();
        assert_eq!(used.len(), count, "every directory has some");
        let mut all = Vec::new();
        for info in &infos {
            let database = node.database(&info.name).await.unwrap();
            assert!(database.verify().await.unwrap().is_sound());
            let vv_hash = database.stats().unwrap().vv_hash;
            all.push((
                info.name.clone(),
                info.id,
                info.keys,
                info.digest,
                vv_hash,
                rows(&database),
            ));
        }
        // Pages of one item give the same listing.
        let mut paged: Vec<DatabaseName> = Vec::new();
        while let Some(info) = node.databases_after(paged.last(), 1).unwrap().pop() {
            paged.push(info.name);
        }
        assert!(paged.iter().eq(&names));
        seen.push(all);
        node.close().await.unwrap();
    }
    assert!(seen[0].iter().all(|all| {
        all.3
            == source
                .databases()
                .unwrap()
                .iter()
                .find(|info| info.name == all.0)
                .unwrap()
                .digest
    }));
    assert!(seen.iter().all(|other| *other == seen[0]));
    source.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn new_databases_go_to_the_least_loaded_directory() {
    let dir = TempDir::new().unwrap();
    let node = open(dir.path(), 1).await;
    put(&open_db(&node, "old").await, "/a", "1").await;
    node.close().await.unwrap();
    let mut names: Vec<_> = std::fs::read_dir(dir.path().join("disk0"))
        .unwrap()
        .map(|entry| entry.unwrap().file_name())
        .collect();
    names.sort();
    assert_eq!(
        names,
        ["identity.key", "store"],
        "nothing of several directories"
    );
    // After adding a directory, old databases stay and new ones balance the load.
    let node = open(dir.path(), 2).await;
    for new in ["new-1", "new-2", "new-3"] {
        node.database(&name(new)).await.unwrap();
    }
    let places: Vec<_> = node
        .databases()
        .unwrap()
        .into_iter()
        .map(|info| (info.name.to_string(), info.directory))
        .collect();
    let disks = directories(dir.path(), 2);
    let expected = [("new-1", 1), ("new-2", 0), ("new-3", 1), ("old", 0)];
    assert_eq!(
        places,
        expected.map(|(name, disk)| (name.to_owned(), disks[disk].clone()))
    );
    assert_eq!(value_at(&open_db(&node, "old").await, "/a"), "1");
    node.close().await.unwrap();
}

/// Simulates a failed disk.
fn break_disk(disk: &Path, how: &str) {
    let store = disk.join("store");
    std::fs::rename(disk, disk.with_extension("away")).unwrap();
    match how {
        "not mounted" => std::fs::create_dir(disk).unwrap(),
        "gone" => {}
        _ => {
            std::fs::create_dir_all(&store).unwrap();
            for file in std::fs::read_dir(disk.with_extension("away").join("store")).unwrap() {
                let file = file.unwrap();
                let bytes = if file.file_name() == "CURRENT" {
                    b"rubbish".to_vec()
                } else {
                    std::fs::read(file.path()).unwrap()
                };
                std::fs::write(store.join(file.file_name()), bytes).unwrap();
            }
        }
    }
}

fn restore_disk(disk: &Path) {
    // Removes the substitute, if any.
    drop(std::fs::remove_dir_all(disk));
    std::fs::rename(disk.with_extension("away"), disk).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_directory_affects_only_its_own_databases() {
    let dir = TempDir::new().unwrap();
    let disks = directories(dir.path(), 3);
    let node = open(dir.path(), 3).await;
    for at in 0..6 {
        let database = open_db(&node, &format!("db-{at}")).await;
        put(&database, "/a", format!("db-{at}")).await;
    }
    // A dropped name is affected too, because its next generation is stored there.
    node.drop_database(&name("db-1")).await.unwrap();
    let before = node.databases().unwrap();
    assert_eq!(
        before
            .iter()
            .filter(|info| info.directory == disks[1])
            .count(),
        1,
        "db-4; db-1 was dropped"
    );
    node.close().await.unwrap();
    for how in ["not mounted", "gone", "unreadable"] {
        break_disk(&disks[1], how);
        let node = open(dir.path(), 3).await;
        let status = node.status();
        assert!(
            status
                .shards
                .iter()
                .all(|shard| shard.unavailable.is_some() == (shard.directory == disks[1])),
            "{how}"
        );
        let listed = node.databases().unwrap();
        assert_eq!(
            listed
                .iter()
                .filter(|info| info.unavailable.is_some())
                .count(),
            1,
            "unavailable databases are listed, {how}"
        );
        for info in listed {
            let opened = node.database(&info.name).await;
            if info.directory == disks[1] {
                let error = opened.unwrap_err();
                assert!(
                    matches!(&error, OpenDatabaseError::Unavailable { directory, .. } if *directory == disks[1]),
                    "{error}"
                );
                assert!(info.unavailable.is_some() && node.has_database(&info.name).unwrap());
                let error = node.drop_database(&info.name).await.unwrap_err();
                assert!(matches!(error, DropError::Unavailable { .. }), "{error}");
            } else {
                let value = value_at(&opened.unwrap(), "/a");
                assert_eq!(value, info.name.to_string());
            }
        }
        let dropped = node.database(&name("db-1")).await.unwrap_err();
        assert!(
            matches!(dropped, OpenDatabaseError::Unavailable { .. }),
            "{dropped}"
        );
        // New databases go to the other directories.
        let new = format!("new-{}", how.len());
        put(&open_db(&node, &new).await, "/a", new).await;
        node.close().await.unwrap();
        assert_eq!(
            disks[1].exists(),
            how != "gone",
            "no directory is created in its place"
        );
        restore_disk(&disks[1]);
        let node = open(dir.path(), 3).await;
        let after = node.databases().unwrap();
        assert!(
            before.iter().all(|info| after
                .iter()
                .any(|now| (&now.name, now.digest) == (&info.name, info.digest))),
            "{how}"
        );
        assert!(
            node.status()
                .shards
                .iter()
                .all(|shard| shard.unavailable.is_none())
        );
        node.close().await.unwrap();
    }
    let node = open(dir.path(), 3).await;
    open_db(&node, "db-1").await;
    assert_eq!(
        node.databases()
            .unwrap()
            .iter()
            .find(|info| info.name == name("db-1"))
            .unwrap()
            .generation,
        1
    );
    node.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_swapped_and_duplicate_directories_are_rejected() {
    let dir = TempDir::new().unwrap();
    let disks = directories(dir.path(), 3);
    let node = open(dir.path(), 2).await;
    for at in 0..4 {
        open_db(&node, &format!("db-{at}")).await;
    }
    node.close().await.unwrap();
    let error = Node::open(options(dir.path(), 1)).await.unwrap_err();
    assert!(
        matches!(&error, OpenError::MissingDirectory { directory, .. } if *directory == disks[1]),
        "{error}"
    );
    // A different store at the same path.
    std::fs::rename(&disks[1], &disks[2]).unwrap();
    let other = Node::open(NodeOptions::new(&disks[1])).await.unwrap();
    other.close().await.unwrap();
    let error = open_error(options(dir.path(), 2)).await;
    assert!(
        matches!(&error, OpenError::MissingDirectory { .. }),
        "{error}"
    );
    // The same store at another path is accepted.
    let node = Node::open(NodeOptions::new(&disks[0]).directories([disks[2].clone()]))
        .await
        .unwrap();
    assert_eq!(node.databases().unwrap().len(), 4);
    node.close().await.unwrap();
    let twice = disks[2].join("..").join("disk2");
    let error =
        open_error(NodeOptions::new(&disks[0]).directories([disks[2].clone(), twice])).await;
    assert!(matches!(error, OpenError::SameDirectory { .. }), "{error}");
    let many = (0..MAX_SHARDS).map(|at| dir.path().join(format!("many{at}")));
    let error = open_error(NodeOptions::new(&disks[0]).directories(many)).await;
    assert!(
        matches!(error, OpenError::TooManyDirectories { .. }) && error.to_string().contains("16"),
        "{error}"
    );
    // Deleting this file abandons the directory, as the error advises.
    std::fs::remove_file(disks[0].join("shards")).unwrap();
    let node = open(dir.path(), 1).await;
    assert_eq!(node.databases().unwrap().len(), 2);
    node.close().await.unwrap();
}

async fn open_error(options: NodeOptions) -> OpenError {
    Node::open(options).await.unwrap_err()
}

/// `DATABASES=10000 cargo test --release --test tests many_databases -- --nocapture` measures.
#[tokio::test(flavor = "multi_thread")]
async fn node_opens_and_lists_many_databases() {
    let count = usize::try_from(env_or("DATABASES", 200)).unwrap();
    let dir = TempDir::new().unwrap();
    let node = open(dir.path(), 2).await;
    for at in 0..count {
        let database = open_db(&node, &format!("db-{at:05}")).await;
        put(&database, "/a", at.to_string()).await;
        database.close().await.unwrap();
    }
    node.close().await.unwrap();
    let begun = std::time::Instant::now();
    let node = open(dir.path(), 2).await;
    let opened = begun.elapsed();
    let begun = std::time::Instant::now();
    let infos = node.databases().unwrap();
    let listed = begun.elapsed();
    assert!(infos.len() == count && infos.iter().all(|info| info.keys == 1));
    assert!(infos.iter().map(|info| &info.name).is_sorted());
    let before = resident(std::process::id()) >> 10;
    let mut all = Vec::new();
    for info in infos.iter().take(kvdb::limits::MAX_OPEN_DATABASES) {
        all.push(node.database(&info.name).await.unwrap());
    }
    let each = (resident(std::process::id()) >> 10).saturating_sub(before) / all.len() as u64;
    println!(
        "{count} databases: opened in {opened:?}, listed in {listed:?}; {each} KiB for each of {} that are open",
        all.len()
    );
    node.close().await.unwrap();
}
