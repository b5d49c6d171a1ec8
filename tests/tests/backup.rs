//! Backups of running nodes, restores, and interruptions of both.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};

use harness::disk::{Disk, Field};
use harness::embedded::key;
use harness::{Process, Signal, program, stdout, wait_equal};
use kvdb::backup::{RestoreOptions, restore, verify};
use kvdb::{BackupError, BackupInfo, BackupOptions, Node, NodeOptions, OpenError};
use kvdb_proto::format::manifest::Manifest;
use tempfile::TempDir;

use crate::kills::{Hit, KillTimer};
use crate::shards::{directories, options};
use crate::support::{
    Mount, buffered, copy_dir, flip_two_bits, noise, open_db, open_demo, put, rows, temp_dirs,
};

async fn back_up(node: &Node, to: &Path, keep: usize) -> BackupInfo {
    node.backup(to, &BackupOptions { keep }, |_| {})
        .await
        .unwrap()
}

fn restore_to(
    backup: &Path,
    to: &[PathBuf],
    number: Option<u64>,
) -> Result<BackupInfo, BackupError> {
    restore(
        backup,
        to,
        &RestoreOptions {
            number,
            keep_identity: false,
        },
        &mut |_| {},
    )
}

/// The length of each file in a backup's manifest, by its store, hash and name.
fn files(backup: &Path, number: u64) -> BTreeMap<String, u64> {
    let manifest = std::fs::read_to_string(backup.join(format!("backups/{number:08}"))).unwrap();
    let mut files = BTreeMap::new();
    let mut store = "";
    for line in manifest.lines() {
        match line.split(' ').collect::<Vec<_>>()[..] {
            ["shard", id, ..] => store = id,
            ["file", _, length, ..] => {
                files.insert(format!("{store} {line}"), length.parse().unwrap());
            }
            _ => {}
        }
    }
    files
}

/// The contents of every database.
async fn contents(node: &Node) -> Vec<(String, kvdb::Digest, Vec<kvdb::ListItem>)> {
    let mut all = Vec::new();
    for info in node.databases().unwrap() {
        let database = node.database(&info.name).await.unwrap();
        assert!(database.verify().await.unwrap().is_sound());
        all.push((info.name.to_string(), info.digest, rows(&database)));
    }
    all
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_and_restore_accept_a_new_volume_with_lost_and_found() {
    let [dir, backup, restored] = temp_dirs();
    for volume in [&backup, &restored] {
        std::fs::create_dir(volume.path().join("lost+found")).unwrap();
    }
    let node = Node::open(NodeOptions::new(dir.path())).await.unwrap();
    put(&open_db(&node, "one").await, "/a", "1").await;
    back_up(&node, backup.path(), 1).await;
    restore_to(backup.path(), &[restored.path().to_owned()], None).unwrap();
    assert!(restored.path().join("lost+found").is_dir());
    assert_eq!(
        contents(&Node::open(NodeOptions::new(restored.path())).await.unwrap()).await,
        contents(&node).await
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root to mount a file system"]
async fn backup_to_a_full_disk_fails_and_keeps_earlier_backups() {
    let [dir, backup] = temp_dirs();
    let _mounted = Mount::new(&["-t", "tmpfs", "-o", "size=4m", "tmpfs"], backup.path());
    let node = Node::open(options(dir.path(), 1)).await.unwrap();
    let database = open_db(&node, "one").await;
    put(&database, "/first", "1").await;
    let first = contents(&node).await;
    let to = backup.path().join("made");
    back_up(&node, &to, 7).await;
    // Incompressible values that exceed the free space.
    for at in 0..16_u64 {
        put(&database, &format!("/{at}"), noise(at, 500_000)).await;
    }
    let refused = node
        .backup(&to, &BackupOptions { keep: 7 }, |_| {})
        .await
        .unwrap_err();
    let BackupError::Io { source, .. } = &refused else {
        panic!("{refused}")
    };
    assert_eq!(source.kind(), std::io::ErrorKind::StorageFull, "{refused}");
    // The partial backup does not count, and the earlier backup and the node are intact.
    let checked = verify(&to, &mut |_| {}).unwrap();
    assert_eq!(
        (
            checked
                .backups
                .iter()
                .map(|backup| backup.number)
                .collect::<Vec<_>>(),
            checked.damages.len()
        ),
        (vec![1], 0)
    );
    put(&database, "/after", "1").await;
    assert_eq!((rows(&database).len(), node.status().poisoned), (18, None));
    node.close().await.unwrap();
    let restored = dir.path().join("restored");
    restore_to(&to, std::slice::from_ref(&restored), None).unwrap();
    let restored = Node::open(NodeOptions::new(&restored)).await.unwrap();
    assert_eq!(contents(&restored).await, first);
    restored.close().await.unwrap();
}

fn bytes_below(directory: &Path) -> u64 {
    let entries = walkdir::WalkDir::new(directory).into_iter().flatten();
    let files = entries.filter(|entry| entry.file_type().is_file());
    files.map(|file| file.metadata().unwrap().len()).sum()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root to mount a file system"]
async fn backup_leaves_the_reserve_of_a_data_disk_and_removes_what_it_copied() {
    let [dir, elsewhere] = temp_dirs();
    // The reserve is 32 MiB.
    let _mounted = Mount::new(&["-t", "tmpfs", "-o", "size=160m", "tmpfs"], dir.path());
    let node = Node::open(NodeOptions::new(dir.path().join("data")));
    let node = node.await.unwrap();
    let database = open_db(&node, "one").await;
    for at in 0..40_u64 {
        put(&database, &format!("/{at}"), noise(at, 500_000)).await;
    }
    let beside = dir.path().join("backup");
    let ballast = dir.path().join("ballast");
    let measured = node.clone();
    let leave = move |mib: u64| {
        drop(std::fs::remove_file(&ballast));
        let free = measured.disk_stats()[0].free_bytes.unwrap();
        let bytes = usize::try_from(free - (mib << 20)).unwrap();
        std::fs::write(&ballast, vec![1; bytes]).unwrap();
    };
    back_up(&node, &elsewhere.path().join("first"), 1).await;
    // The space runs out before the backup, or halfway, on the target's disk or only on the node's.
    for (to, before, halfway) in [
        (beside.clone(), 50, None),
        (beside, 90, Some(30)),
        (elsewhere.path().join("second"), 90, Some(30)),
    ] {
        leave(before);
        let leave = leave.clone();
        let mut halfway = halfway;
        let progress = move |at: kvdb::BackupProgress| {
            assert!(before > 50, "it began to copy");
            halfway.take_if(|_| at.bytes > at.of / 2).map(&leave);
        };
        let refused = node.backup(&to, &BackupOptions { keep: 1 }, progress).await;
        let refused = refused.unwrap_err().to_string();
        assert!(refused.contains("no space"), "{refused}");
        assert_eq!(bytes_below(&to.join("objects")), 0);
    }
    // A full disk can be backed up to another. The last checkpoint may have released some space.
    leave(30);
    back_up(&node, &elsewhere.path().join("second"), 1).await;
    node.close().await.unwrap();
    // The files would fit, but leave a node too little to start.
    leave(25);
    let restored = [dir.path().join("restored")];
    let refused = restore_to(&elsewhere.path().join("second"), &restored, None).unwrap_err();
    assert!(
        refused.to_string().contains("16 MiB that the node needs"),
        "{refused}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn backups_are_incremental_and_restore_with_a_new_identity() {
    let [dir, backup, target] = temp_dirs();
    let node = Node::open(options(dir.path(), 2)).await.unwrap();
    for text in ["one", "two"] {
        let database = open_db(&node, text).await;
        for at in 0..200 {
            put(
                &database,
                &format!("/{at}"),
                noise(at, if at % 20 == 0 { 40_000 } else { 10 }),
            )
            .await;
        }
    }
    let first = contents(&node).await;
    let to = backup.path().join("made");
    let one = back_up(&node, &to, 7).await;
    assert_eq!(
        (one.number, one.copied, one.directories.len()),
        (1, one.bytes, 2)
    );
    put(&open_db(&node, "one").await, "/new", "1").await;
    // A small value: deleting a large one may start a compaction that replaces the blob files.
    open_db(&node, "two")
        .await
        .delete(&key("/21"))
        .await
        .unwrap();
    let second = contents(&node).await;
    let two = back_up(&node, &to, 7).await;
    // When a listing releases its snapshot, RocksDB rewrites newly flushed tables in the background. So the number
    // of new tables varies, but exactly those are copied, and no blob file is among them.
    let old = files(&to, 1);
    let mut new = files(&to, 2);
    new.retain(|file, _| !old.contains_key(file));
    assert_eq!((two.number, two.copied), (2, new.values().sum()));
    let is_blob = |file: &String| file.contains(".blob");
    assert!(
        old.keys().any(is_blob) && !new.keys().any(is_blob),
        "{new:?}"
    );
    let checked = verify(&to, &mut |_| {}).unwrap();
    assert_eq!((checked.backups.len(), checked.damages.len()), (2, 0));
    // Each backup restores to its point in time, with a new identity and new store ids.
    for (number, expected) in [(None, &second), (Some(1), &first)] {
        let disks = directories(&target.path().join(format!("{number:?}")), 2);
        restore_to(&to, &disks, number).unwrap();
        let restored = Node::open(NodeOptions::new(&disks[0]).directories([disks[1].clone()]))
            .await
            .unwrap();
        assert_eq!(contents(&restored).await, *expected);
        assert_ne!(restored.peer_id(), node.peer_id());
        let ids = |node: &Node| {
            node.status()
                .shards
                .iter()
                .map(|shard| shard.store_id)
                .collect::<Vec<_>>()
        };
        assert!(
            ids(&restored).iter().all(|id| !ids(&node).contains(id)),
            "another copy"
        );
        let before = ids(&restored);
        restored.close().await.unwrap();
        let restored = Node::open(NodeOptions::new(&disks[0]).directories([disks[1].clone()]))
            .await
            .unwrap();
        assert_eq!(ids(&restored), before, "the new ids are stable");
        restored.close().await.unwrap();
    }
    // `keep` prunes older backups, and `keep_identity` restores the identity.
    let three = back_up(&node, &to, 1).await;
    let checked = verify(&to, &mut |_| {}).unwrap();
    assert_eq!(
        checked
            .backups
            .iter()
            .map(|backup| backup.number)
            .collect::<Vec<_>>(),
        [three.number]
    );
    let peer_id = node.peer_id();
    node.close().await.unwrap();
    let disks = directories(&target.path().join("kept"), 2);
    restore(
        &to,
        &disks,
        &RestoreOptions {
            number: None,
            keep_identity: true,
        },
        &mut |_| {},
    )
    .unwrap();
    let restored = Node::open(NodeOptions::new(&disks[0]).directories([disks[1].clone()]))
        .await
        .unwrap();
    assert_eq!(restored.peer_id(), peer_id);
    restored.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn foreign_nonempty_and_corrupt_directories_are_rejected() {
    let [dir, other] = temp_dirs();
    let node = Node::open(options(dir.path(), 1)).await.unwrap();
    put(&open_db(&node, "demo").await, "/a", vec![1; 100_000]).await;
    std::fs::write(other.path().join("mine"), "precious").unwrap();
    let refused = node
        .backup(other.path(), &BackupOptions::default(), |_| {})
        .await
        .unwrap_err();
    assert!(
        matches!(refused, BackupError::NotABackup { .. }),
        "{refused}"
    );
    assert_eq!(
        std::fs::read_dir(other.path()).unwrap().count(),
        1,
        "the directory is unchanged"
    );
    assert!(matches!(
        verify(other.path(), &mut |_| {}),
        Err(BackupError::NotABackup { .. })
    ));
    let to = dir.path().join("backup");
    back_up(&node, &to, 7).await;
    let into = |text: &str| vec![dir.path().join(text)];
    let refused = restore_to(&to, &[other.path().to_owned()], None).unwrap_err();
    assert!(matches!(refused, BackupError::NotEmpty { .. }), "{refused}");
    let refused = restore_to(&to, &directories(dir.path(), 2), None).unwrap_err();
    assert!(
        matches!(refused, BackupError::Directories { given: 2, .. }),
        "{refused}"
    );
    assert!(matches!(
        restore_to(&to, &into("new"), Some(9)),
        Err(BackupError::NoSuchBackup { .. })
    ));
    // Flips one bit of one file.
    let objects = std::fs::read_dir(to.join("objects"))
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let largest = objects
        .max_by_key(|path| std::fs::metadata(path).unwrap().len())
        .unwrap();
    let mut bytes = std::fs::read(&largest).unwrap();
    bytes[50] ^= 1;
    std::fs::write(&largest, &bytes).unwrap();
    let checked = verify(&to, &mut |_| {}).unwrap();
    let damaged = largest.file_name().unwrap().to_str().unwrap().to_owned();
    assert!(
        checked.damages.len() == 1 && checked.damages[0].contains(&damaged),
        "{:?}",
        checked.damages
    );
    let error = restore_to(&to, &into("new"), None).unwrap_err();
    assert!(
        matches!(&error, BackupError::Damaged { what } if what.contains(&damaged)),
        "{error}"
    );
    // The failed restore takes no space, does not open as a node, and can be restored over.
    assert_eq!(bytes_below(&dir.path().join("new")), 0);
    let error = Node::open(NodeOptions::new(dir.path().join("new")))
        .await
        .unwrap_err();
    assert!(matches!(error, OpenError::Unfinished { .. }), "{error}");
    bytes[50] ^= 1;
    std::fs::write(&largest, bytes).unwrap();
    restore_to(&to, &into("new"), None).unwrap();
    Node::open(NodeOptions::new(dir.path().join("new")))
        .await
        .unwrap()
        .close()
        .await
        .unwrap();
    node.close().await.unwrap();
}

/// Rewrites a backup's manifest as 0.7.0 would have written it, without a check of the files.
fn make_unchecked(backup: &Path, number: u64) {
    let path = backup.join(format!("backups/{number:08}"));
    let mut manifest = Manifest::decode(&std::fs::read_to_string(&path).unwrap()).unwrap();
    for shard in &mut manifest.shards {
        shard.format = 6;
        shard.files.retain(|file| file.name != "kvdb.corrupt");
    }
    std::fs::write(path, manifest.encode()).unwrap();
}

/// Corrupts a file that no backup has yet, and that nothing reads.
async fn assert_backups_find_a_flipped_bit(extension: &str) {
    let [dir, backup] = temp_dirs();
    let to = backup.path();
    let store = dir.path().join("store");
    let (node, database) = open_demo(buffered(dir.path())).await;
    back_up(&node, to, 1).await;
    for at in 0..200 {
        let len = if at % 20 == 0 { 40_000 } else { 400 };
        put(&database, &format!("/{at}"), noise(at, len)).await;
    }
    node.close().await.unwrap();
    let corrupt = flip_two_bits(&store, extension);
    let corrupt_bytes = corrupt.metadata().unwrap().len();

    // The file is new in backup 2. Backup 3 follows a marked backup, and backup 4 an unchecked one.
    for number in 2..=4 {
        let (node, database) = open_demo(buffered(dir.path())).await;
        let taken = back_up(&node, to, 1).await;
        assert!(database.is_corrupt() && taken.is_corrupt, "backup {number}");
        node.close().await.unwrap();
        // The next backup must not depend on what the node remembers.
        std::fs::remove_file(store.join("kvdb.corrupt")).unwrap();
        if number == 3 {
            make_unchecked(to, number);
            let old = files(to, 2);
            let mut new = files(to, 3);
            new.retain(|file, _| !old.contains_key(file));
            assert_eq!(taken.copied, new.values().sum::<u64>() + corrupt_bytes);
        }
    }
    let checked = verify(to, &mut |_| {}).unwrap();
    assert_eq!(checked.backups.len(), 4);
    let name = corrupt.file_name().unwrap().to_str().unwrap();
    let expected = [
        "backup 2 contains a database that was already corrupt".to_owned(),
        "backup 4 contains a database that was already corrupt".to_owned(),
        format!("the file {name} of backup 2, 3, 4 was already corrupt"),
    ];
    assert_eq!(checked.damages.len(), expected.len(), "{checked:?}");
    for (damage, start) in checked.damages.iter().zip(&expected) {
        assert!(damage.starts_with(start.as_str()), "{damage}");
    }

    // Once the node's file is intact again, it replaces the corrupt one.
    assert_eq!(flip_two_bits(&store, extension), corrupt);
    let node = Node::open(buffered(dir.path())).await.unwrap();
    back_up(&node, to, 1).await;
    let checked = verify(to, &mut |_| {}).unwrap();
    assert_eq!((checked.backups.len(), checked.damages.len()), (1, 0));
    node.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn no_backup_with_a_corrupt_blob_file_is_sound() {
    assert_backups_find_a_flipped_bit("blob").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_backup_with_a_corrupt_table_is_sound() {
    assert_backups_find_a_flipped_bit("sst").await;
}

/// The running node never reads these bytes again, but a restored one does.
#[tokio::test(flavor = "multi_thread")]
async fn backup_replaces_a_table_with_a_corrupt_footer_and_reports_a_corrupt_manifest() {
    for (part_of_name, from_end) in [(".sst", 12), ("MANIFEST-", 1)] {
        let [dir, backup] = temp_dirs();
        let (node, database) = open_demo(buffered(dir.path())).await;
        put(&database, "/k", "v").await;
        node.close().await.unwrap();
        let (node, _database) = open_demo(buffered(dir.path())).await;
        for entry in std::fs::read_dir(dir.path().join("store")).unwrap() {
            let path = entry.unwrap().path();
            if path.to_str().unwrap().contains(part_of_name) {
                let bytes = std::fs::read(&path).unwrap();
                let at = bytes.len() - from_end;
                let file = std::fs::File::options().write(true).open(path).unwrap();
                std::os::unix::fs::FileExt::write_all_at(&file, &[bytes[at] ^ 1], at as u64)
                    .unwrap();
            }
        }
        back_up(&node, backup.path(), 1).await;
        let damages = verify(backup.path(), &mut |_| {}).unwrap().damages;
        if part_of_name == ".sst" {
            assert_eq!(damages, Vec::<String>::new(), "the tables were replaced");
        } else {
            assert!(damages[0].starts_with("backup 1 contains"), "{damages:?}");
            assert!(damages[1].contains(part_of_name), "{damages:?}");
        }
        node.close().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_replaces_a_blob_file_that_is_corrupt_only_in_a_dropped_database() {
    let [dir, backup] = temp_dirs();
    let (node, database) = open_demo(buffered(dir.path())).await;
    let other = open_db(&node, "other").await;
    put(&database, "/large", noise(1, 40_000)).await;
    put(&other, "/small", noise(2, 4_000)).await;
    node.close().await.unwrap();
    let corrupt = flip_two_bits(&dir.path().join("store"), "blob");
    let (node, database) = open_demo(buffered(dir.path())).await;
    back_up(&node, backup.path(), 1).await;
    assert!(database.is_corrupt());
    node.drop_database(database.name()).await.unwrap();
    assert!(corrupt.exists());
    back_up(&node, backup.path(), 1).await;
    let checked = verify(backup.path(), &mut |_| {}).unwrap();
    assert_eq!((checked.backups.len(), checked.damages), (1, Vec::new()));
    node.close().await.unwrap();
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// The numbers of the backups in a directory, all of which must be sound.
fn sound_numbers(backup: &Path) -> Vec<u64> {
    let checked = verify(backup, &mut |_| {}).unwrap();
    assert_eq!(checked.damages, Vec::<String>::new());
    checked.backups.iter().map(|it| it.number).collect()
}

#[test]
fn reinstalled_node_prunes_no_backup_of_the_old_one_and_a_restore_needs_a_number() {
    let backup = TempDir::new().unwrap();
    let to = text(backup.path());
    let mut node = harness::Node::demo();
    node.start();
    node.import("/old", 0, 20);
    stdout(&mut node.cli(&["backup", to]));
    node.stop();
    // Even the identity is the same.
    std::fs::remove_dir_all(node.path("data/store")).unwrap();
    node.start();
    for _ in 0..3 {
        stdout(&mut node.cli(&["backup", to, "--keep", "2"]));
    }
    assert_eq!(sound_numbers(backup.path()), [1, 3, 4]);
    node.stop();
    std::fs::remove_dir_all(node.path("data")).unwrap();

    for command in [&["restore", to, "data"][..], &["export", "--backup", to]] {
        let refused = node.client(command);
        let message = String::from_utf8_lossy(&refused.stderr);
        assert_eq!(refused.status.code(), Some(2), "{message}");
        for part in ["backup 1: taken", "backup 4: taken", "--number N"] {
            assert!(message.contains(part), "{message}");
        }
    }
    assert!(!node.path("data").exists());
    stdout(&mut node.cli(&["restore", to, "data", "--number=1", "--keep-identity"]));
    node.start();
    assert_eq!(node.state().unwrap().0, 20);
    // The restored store is a third one.
    stdout(&mut node.cli(&["backup", to, "--keep", "1"]));
    assert_eq!(sound_numbers(backup.path()), [1, 3, 4, 5]);
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_that_share_a_directory_copy_only_their_new_files_and_spare_a_corrupt_manifest() {
    let [one, other, backup] = temp_dirs();
    let to = backup.path();
    let (first, database) = open_demo(buffered(one.path())).await;
    put(&database, "/large", noise(1, 400_000)).await;
    let (second, _database) = open_demo(buffered(other.path())).await;
    back_up(&first, to, 1).await;
    back_up(&second, to, 1).await;
    assert!(back_up(&first, to, 1).await.copied < 400_000);
    assert_eq!(sound_numbers(to), [2, 3]);

    let manifest = to.join("backups/00000003");
    let intact = std::fs::read(&manifest).unwrap();
    std::fs::write(&manifest, &intact[1..]).unwrap();
    back_up(&second, to, 1).await;
    let damages = verify(to, &mut |_| {}).unwrap().damages;
    assert!(damages[0].contains(text(&manifest)), "{damages:?}");
    std::fs::write(&manifest, intact).unwrap();
    assert_eq!(sound_numbers(to), [3, 4]);
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_of_every_release_outlasts_the_backups_of_another_store() {
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("golden");
    let releases = std::fs::read_dir(golden).unwrap();
    let releases = releases.map(|it| it.unwrap().path().join("standalone/backup"));
    let releases: Vec<_> = releases.filter(|it| it.exists()).collect();
    assert!(releases.len() >= 8, "{releases:?}");
    let dir = TempDir::new().unwrap();
    let (node, _database) = open_demo(buffered(dir.path())).await;
    for release in releases {
        let [backup, restored] = temp_dirs();
        copy_dir(&release, backup.path());
        back_up(&node, backup.path(), 1).await;
        back_up(&node, backup.path(), 1).await;
        assert_eq!(sound_numbers(backup.path()), [1, 3]);
        restore_to(backup.path(), &[restored.path().to_owned()], Some(1)).unwrap();
    }
}

#[test]
fn restore_brings_the_configuration_back_with_the_new_paths() {
    let mut node = harness::Node::demo();
    node.init();
    let config = std::fs::read_to_string(node.path("data/kvdb.toml")).unwrap();
    let further = format!("directories = [{:?}]", text(&node.path("second")));
    let config = config.replace("directories = []", &further) + "# mine\n";
    std::fs::write(node.path("data/kvdb.toml"), &config).unwrap();
    node.start();
    stdout(&mut node.cli(&["backup", "backup"]));
    node.stop();
    stdout(&mut node.cli(&["restore", "backup", "new", "new-second"]));
    let expected = config
        .replace(text(&node.path("data")), text(&node.path("new")))
        .replace(text(&node.path("second")), text(&node.path("new-second")));
    stdout(&mut node.cli(&["init", "--data-dir", "new"]));
    let restored = std::fs::read_to_string(node.path("new/kvdb.toml")).unwrap();
    assert_eq!(restored, expected);
}

#[test]
fn node_without_hard_links_catches_up_and_is_backed_up_during_writes() {
    let mut source = harness::Node::demo().keyed();
    source.start();
    source.import("/k", 0, 2_000);
    source.confirm("/large", noise(1, 400_000), "");
    let mut node = harness::Node::demo().keyed();
    let disk = Disk::under(&mut node);
    disk.set(Field::NoLinks, 1);
    // A first copy is rows.
    node.start_with(&[source.peer]);
    wait_equal(&[&source, &node], |keys| keys == 2_001);
    assert!(disk.get(Field::Failed) > 0, "no table was ingested");

    stdout(&mut node.cli(&["backup", "backup"]));
    let confirmed = AtomicUsize::new(0);
    let is_done = AtomicBool::new(false);
    let (before, taken) = std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(SeqCst) {
                node.confirm(&format!("/during/{}", confirmed.load(SeqCst)), "1", "");
                confirmed.fetch_add(1, SeqCst);
            }
        });
        // That many small syncs pad the log.
        harness::wait_for("some writes", || confirmed.load(SeqCst) > 50);
        let before = confirmed.load(SeqCst);
        let taken = node.client(&["backup", "backup"]);
        is_done.store(true, SeqCst);
        (before, taken)
    });
    assert!(taken.status.success(), "{taken:?}");
    assert_eq!(sound_numbers(&node.path("backup")), [1, 2]);
    let mut restored = harness::Node::demo();
    stdout(&mut restored.cli(&["restore", text(&node.path("backup")), "data"]));
    restored.start();
    stdout(&mut restored.cli(&["verify"]));
    assert!(restored.state().unwrap().0 >= 2_001 + before as u64);
}

#[test]
fn failed_catch_up_logs_the_error_of_the_store() {
    let mut source = harness::Node::demo().keyed();
    source.start();
    source.import("/k", 0, 2_000);
    let mut node = harness::Node::demo().keyed();
    node.start();
    node.stop();
    // A catch-up cannot create its first table in the place of a directory.
    for rows in 1..20 {
        std::fs::create_dir(node.path(&format!("data/store/{rows}-0.building"))).unwrap();
    }
    node.spawn_with(&[source.peer]);
    node.wait_log("cannot apply a catch-up");
    let log = node.log();
    let line = log.lines().find(|it| it.contains("cannot apply")).unwrap();
    assert!(line.contains("Is a directory"), "{line}");
}

#[test]
fn node_restored_from_a_live_backup_converges_with_the_cluster() {
    let mut nodes = [
        harness::Node::demo().keyed(),
        harness::Node::demo().keyed(),
        harness::Node::demo().keyed(),
    ];
    nodes[0].start();
    let first = nodes[0].peer;
    nodes[1].start_with(&[first]);
    nodes[2].start_with(&[first]);
    nodes[1].import("/before", 0, 2_000);
    wait_equal(&nodes.each_ref(), |keys| keys == 2_000);
    // Another node takes writes during the backup.
    let backup = TempDir::new().unwrap();
    let during = std::thread::scope(|scope| {
        let client = scope.spawn(|| stdout(&mut nodes[1].cli(&["backup", text(backup.path())])));
        let mut written = 0;
        while written == 0 || !client.is_finished() {
            assert_eq!(
                nodes[2]
                    .put(&format!("/during/{written}"), "1", "")
                    .unwrap()
                    .status,
                200
            );
            written += 1;
        }
        assert!(client.join().unwrap().starts_with("backup=1 "));
        written
    });
    assert!(nodes[0].client(&["rm", "/before/000001"]).status.success());
    nodes[2].import("/after", 0, 500);
    assert!(
        stdout(&mut nodes[0].cli(&["backup", "verify", text(backup.path())])).contains("sound: ")
    );
    let mut fourth = harness::Node::demo().keyed();
    stdout(&mut fourth.cli(&["restore", text(backup.path()), "data"]));
    std::fs::remove_file(backup.path().join("backups/00000001")).unwrap();
    let empty = fourth.client(&["backup", "verify", text(backup.path())]);
    let message = String::from_utf8_lossy(&empty.stderr);
    assert!(
        empty.status.code() == Some(1) && message.contains("holds no backup"),
        "{empty:?}"
    );
    fourth.start_with(&[first]);
    let keys = 2_000 - 1 + during + 500;
    let all = [&nodes[0], &nodes[1], &nodes[2], &fourth];
    wait_equal(&all, |there| there == keys);
    // The restored node accepts writes.
    fourth.import("/fourth", 0, 10);
    wait_equal(&all, |there| there == keys + 10);
    assert!(
        nodes[0]
            .get("/v1/databases/demo/keys/before/000001")
            .unwrap()
            .status
            == 404,
        "deleted since, and not brought back"
    );
}

#[test]
fn killed_backup_leaves_earlier_backups_intact() {
    let mut node = harness::Node::demo();
    node.start();
    node.import("/k", 0, 3_000);
    let backup = TempDir::new().unwrap();
    let dir = backup.path().join("backups");

    stdout(&mut node.cli(&["backup", text(&dir)]));
    let mut timer = KillTimer::new();
    let mut last = 1;
    while timer.needs_more() {
        node.import(
            "/more",
            usize::try_from(timer.kills()).unwrap() * 1_000,
            1_000,
        );
        let mut client = Process::logged(
            &mut node.cli(&["backup", text(&dir)]),
            &node.path("client.log"),
        );
        timer.wait();
        node.kill();
        client.wait();
        let checked = verify(&dir, &mut |_| {}).unwrap();
        assert!(
            !checked.backups.is_empty() && checked.damages.is_empty(),
            "{:?}",
            checked.damages
        );
        let number = checked.backups.last().unwrap().number;
        timer.hit(
            match std::fs::read_dir(dir.join("objects")).unwrap().count() as u64 {
                _ if std::mem::replace(&mut last, number) < number => Hit::After,
                files if files > checked.files => Hit::Within,
                _ => Hit::Before,
            },
        );
        node.start();
    }
    timer.assert_hit("a backup");
    // The next backup succeeds and removes the leftovers of the killed ones.
    stdout(&mut node.cli(&["backup", text(&dir), "--keep", "1"]));
    let checked = verify(&dir, &mut |_| {}).unwrap();
    let left = std::fs::read_dir(dir.join("objects")).unwrap().count();
    assert_eq!((checked.backups.len(), checked.files), (1, left as u64));
    assert!(!node.path("data/backup-view").exists());
    let into = backup.path().join("into");
    restore_to(&dir, std::slice::from_ref(&into), None).unwrap();
    node.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_restore_is_complete_or_refused_and_can_be_repeated() {
    let dir = TempDir::new().unwrap();
    let node = Node::open(options(dir.path(), 2)).await.unwrap();
    for text in ["one", "two"] {
        let database = open_db(&node, text).await;
        for at in 0..100 {
            put(&database, &format!("/{at}"), vec![at; 20_000]).await;
        }
    }
    let expected = contents(&node).await;
    let backup = dir.path().join("backup");
    back_up(&node, &backup, 7).await;
    node.close().await.unwrap();
    let disks = directories(&dir.path().join("new"), 2);
    let mut timer = KillTimer::new();
    let open = || Node::open(NodeOptions::new(&disks[0]).directories([disks[1].clone()]));
    while timer.needs_more() {
        timer.kill(
            harness::command(program())
                .arg("restore")
                .arg(&backup)
                .args(&disks),
        );
        // Killed before its first file: opening the directory would create a new node.
        if !disks[0].exists() || std::fs::read_dir(&disks[0]).unwrap().next().is_none() {
            timer.hit(Hit::Before);
            continue;
        }
        let mut opened = open().await;
        timer.hit(if opened.is_ok() {
            Hit::After
        } else {
            Hit::Within
        });
        if let Err(error) = opened {
            assert!(matches!(error, OpenError::Unfinished { .. }), "{error}");
            restore_to(&backup, &disks, None).unwrap();
            opened = open().await;
        }
        let restored = opened.unwrap();
        assert_eq!(contents(&restored).await, expected);
        restored.close().await.unwrap();
        std::fs::remove_dir_all(dir.path().join("new")).unwrap();
    }
    timer.assert_hit("a restore");
}

#[tokio::test]
async fn interrupted_restore_removes_its_files_and_a_second_signal_ends_a_hung_one() {
    let dir = TempDir::new().unwrap();
    let node = Node::open(options(dir.path(), 1)).await.unwrap();
    put(&open_db(&node, "one").await, "/a", noise(1, 100_000)).await;
    let backup = dir.path().join("backup");
    let to = dir.path().join("new");
    back_up(&node, &backup, 7).await;
    node.close().await.unwrap();
    // The restore waits in the middle of the largest file, which becomes a pipe.
    let largest = stdout(
        harness::command("find")
            .arg(&backup)
            .args(["-type", "f", "-size", "+90k"]),
    );
    let pipe = Path::new(largest.lines().next().unwrap());
    std::fs::remove_file(pipe).unwrap();
    stdout(harness::command("mkfifo").arg(pipe));
    let start = || {
        let mut command = harness::command("env");
        command.arg("--default-signal").arg(program());
        let process = Process::spawn(command.arg("restore").arg(&backup).arg(&to));
        (process, std::fs::File::create(pipe).unwrap())
    };

    for signal in [Signal::INT, Signal::TERM, Signal::HUP] {
        let (mut process, mut source) = start();
        process.signal(signal);
        harness::wait_for("the restore to stop reading", || {
            source.write_all(b"more").is_err()
        });
        assert_eq!(process.wait().signal(), Some(signal.as_raw()));
        assert_eq!(std::fs::read_dir(&to).unwrap().count(), 1, "only the mark");
        let refused = Node::open(NodeOptions::new(&to)).await.unwrap_err();
        assert!(matches!(refused, OpenError::Unfinished { .. }), "{refused}");
    }

    let (mut process, _silent) = start();
    process.signal(Signal::INT);
    process.signal(Signal::TERM);
    assert!(process.wait().signal().is_some());
}
