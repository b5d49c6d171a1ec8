//! Undo, on the peer that made a mistake and on the others.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, UNIX_EPOCH};

use futures::TryStreamExt as _;
use harness::{Node, OldRelease, program, wait_for};
use hoarder::{ErrorKind, Kvdb, Loss, Partitioning, SkipReason, UndoOptions};
use kvdb_client::api::KeyRecord;
use kvdb_client::{Client, Database, ListOptions, Next, Op, WriteOptions};
use tempfile::TempDir;

use super::trash::{discard_history, fails, lost, pair};
use super::{NOTES, peers, run, start, subscribe};
use crate::support::{Mount, noise};

pub(super) type Values = BTreeMap<String, Vec<u8>>;

pub(super) fn notes(node: &Node) -> Database {
    let client = Client::new([node.url()]).unwrap();
    client.database(&"notes".parse().unwrap())
}

/// Text, empty, binary and large values, and one of the maximum size.
fn values(count: u64) -> Values {
    let value = |number| match number % 20 {
        _ if number == 7 => noise(number, 1 << 20),
        0 => Vec::new(),
        1 => noise(number, 4_096),
        2..10 => noise(number, 100),
        _ => format!("note {number} é\n").into_bytes(),
    };
    (0..count)
        .map(|number| (format!("/n/{number}"), value(number)))
        .collect()
}

pub(super) fn write(node: &Node, values: &Values, per_batch: usize) {
    let ops = values
        .iter()
        .map(|(key, value)| Op::Put(key.parse().unwrap(), value.clone()));
    for batch in ops.collect::<Vec<_>>().chunks(per_batch) {
        notes(node).batch(batch, &WriteOptions::default()).unwrap();
    }
}

pub(super) fn read(node: &Node) -> Values {
    let mut options = ListOptions::default();
    options.prefix = "/n".into();
    let mut listing = notes(node).scan(&options).unwrap();
    let mut values = Values::new();
    while let Next::Record(_, line) = listing.next().unwrap() {
        let record: KeyRecord = serde_json::from_slice(line).unwrap();
        let value = record.encoding.unwrap().decode(record.value.unwrap());
        values.insert(record.key, value.unwrap());
    }
    values
}

#[track_caller]
pub(super) fn wait_values(node: &Node, expected: &Values) {
    wait_for(&format!("the values at {}", node.url()), || {
        let found = read(node);
        (found == *expected).then_some(()).ok_or(found.len())
    });
}

/// A time that separates the earlier writes from the later ones.
pub(super) fn now(node: &Node) -> String {
    std::thread::sleep(Duration::from_millis(3));
    let page = node.json(&format!("{NOTES}/trash?limit=1")).unwrap();
    let time = UNIX_EPOCH + Duration::from_millis(page["time_ms"].as_u64().unwrap());
    std::thread::sleep(Duration::from_millis(3));
    humantime::format_rfc3339_millis(time).to_string()
}

#[derive(Clone, Copy, PartialEq)]
enum Delivery {
    Blocks,
    CatchUpInPlace,
    /// The difference is over 32 MiB.
    CatchUpWithNewRows,
}

fn delete_on_one_peer_and_undo_on_another(count: u64, delivery: Delivery) {
    let mut nodes = peers::<3>();
    let [a, b, c] = &mut nodes;
    let ticket = run(a, "share notes --uses 2");
    subscribe(b, &ticket);
    subscribe(c, &ticket);
    let expected = values(count);
    write(a, &expected, 1_000);
    for node in [&*a, b, c] {
        wait_values(node, &expected);
        discard_history(node);
    }
    if delivery != Delivery::Blocks {
        b.stop();
    }
    assert_eq!(run(a, "rm -r /n"), format!("deleted={count}"));
    if delivery == Delivery::CatchUpWithNewRows {
        let ballast = (0..36).map(|number| (format!("/big/{number}"), noise(number, 1 << 20)));
        write(a, &ballast.collect(), 3);
    }
    if delivery != Delivery::Blocks {
        let digest = |node: &Node| node.json(NOTES).unwrap()["digest"].take();
        wait_for("the third peer", || digest(c) == digest(a));
        c.stop();
        discard_history(a);
        start(b);
    }
    wait_values(b, &Values::new());
    if !c.is_running() {
        start(c);
    }
    for node in &mut nodes {
        wait_values(node, &Values::new());
        run(node, "wait --wait 1m");
        discard_history(node);
        node.stop();
        start(node);
    }

    let [a, b, _] = &nodes;
    let entries = lost(b, "/n");
    assert_eq!(entries.len(), expected.len());
    // Only a block names its author.
    let remover = (delivery == Delivery::Blocks).then(|| a.peer_id());
    assert!(entries.iter().all(|entry| entry.remover == remover));
    assert_eq!(
        run(b, "undo -r /n --since 1h"),
        format!("restored={count} unchanged=0 skipped=0")
    );
    for node in &nodes {
        wait_values(node, &expected);
    }
}

#[test]
#[ignore = "slow"]
fn ten_thousand_keys_return_on_all_peers_without_history_and_after_a_restart() {
    delete_on_one_peer_and_undo_on_another(10_000, Delivery::Blocks);
}

#[test]
#[ignore = "slow"]
fn keys_return_after_a_catch_up_in_place() {
    delete_on_one_peer_and_undo_on_another(10_000, Delivery::CatchUpInPlace);
}

#[test]
#[ignore = "slow"]
fn keys_return_after_a_catch_up_that_builds_rows() {
    delete_on_one_peer_and_undo_on_another(10_000, Delivery::CatchUpWithNewRows);
}

#[test]
fn key_written_after_the_delete_is_skipped_and_named_unless_overwritten() {
    let [a, b] = pair();
    run(&a, "put /n/1 one");
    run(&a, "put /n/2 two --require 2 --deadline 1m");
    let since = now(&b);
    for line in ["rm -r /n", "put /n/2 new"] {
        run(&a, &format!("{line} --require 2 --deadline 1m"));
    }
    let message = fails(&b, "undo -r /n --since 1h", 1);
    assert!(message.contains("skipped /n/2: it has a value now"));
    assert_eq!(run(&b, "get /n/1"), "one");
    assert_eq!(run(&b, "get /n/2"), "new");
    assert!(fails(&b, "undo /n/2", 1).contains("--overwrite"));

    let too_early = fails(&b, "undo -r /n --since 1h --overwrite", 1);
    assert!(too_early.contains("skipped /n/2: the trash has no value of it from before"));
    let overwrite = &format!("undo -r /n --since {since} --overwrite --require 2 --deadline 1m");
    assert_eq!(run(&b, overwrite), "restored=1 unchanged=1 skipped=0");
    assert_eq!(run(&a, "get /n/2"), "two");
    assert_eq!(run(&b, overwrite), "restored=0 unchanged=2 skipped=0");
    assert!(fails(&b, overwrite, 0).contains("later or conflicting values of /n/2;"));
    run(&b, "undo /n/2 --overwrite");
    assert_eq!(run(&b, "get /n/2"), "new");
}

#[test]
fn peer_that_was_off_undoes_one_batch_and_keeps_the_edits_around_it() {
    let [a, mut b] = pair();
    for line in ["put /n/1 one", "put /n/2 two", "put /n/3 three"] {
        run(&a, &format!("{line} --require 2 --deadline 1m"));
    }
    b.stop();
    run(&a, "put /n/1 edited");
    let deletes = ["/n/1", "/n/2"].map(|key| Op::Delete(key.parse().unwrap()));
    notes(&a).batch(&deletes, &WriteOptions::default()).unwrap();
    run(&a, "rm /n/3");
    start(&mut b);
    wait_values(&b, &Values::new());

    let mut changes: Vec<_> = lost(&b, "/n").into_iter().map(|it| it.change).collect();
    changes.sort();
    let [_, batch, same, _] = &changes[..] else {
        panic!("{changes:?}");
    };
    assert_eq!(batch, same);
    let undo = format!("undo -r /n --change {batch}");
    assert_eq!(run(&b, &undo), "restored=2 unchanged=0 skipped=0");
    let expected = [("/n/1", "edited"), ("/n/2", "two")];
    let expected = expected.map(|(key, value)| (key.into(), value.into()));
    wait_values(&a, &expected.into());
    let etag = |key| {
        let response = a.get(&format!("{NOTES}/keys{key}")).unwrap();
        response.header("etag").unwrap().to_owned()
    };
    assert_eq!(etag("/n/1"), etag("/n/2"), "the puts are one batch");
    assert_eq!(run(&b, &undo), "restored=0 unchanged=2 skipped=0");

    assert!(fails(&b, &undo[..undo.len() - 1], 2).contains("whole `change`"));
    fails(&b, &format!("{undo} --since 1h"), 2);
    let unknown = "undo -r /n --change 00000000001-0000000001-0001";
    assert!(fails(&b, unknown, 1).contains("other changes"));
}

#[test]
fn concurrent_deletes_are_separate_changes_on_every_peer() {
    const KEYS: u64 = 200;
    let [a, b] = pair();
    let expected = values(KEYS);
    write(&a, &expected, 100);
    let deletes = expected.keys().map(|key| Op::Delete(key.parse().unwrap()));
    let deletes: Vec<_> = deletes.collect();
    std::thread::scope(|scope| {
        for part in deletes.chunks(20) {
            let database = notes(&a);
            scope.spawn(move || {
                for batch in part.chunks(2) {
                    database.batch(batch, &WriteOptions::default()).unwrap();
                }
            });
        }
    });
    run(&a, "wait --wait 1m");
    for node in [&a, &b] {
        let mut sizes = BTreeMap::<String, u64>::new();
        for entry in lost(node, "/n") {
            *sizes.entry(entry.change).or_default() += 1;
        }
        assert_eq!(sizes.len() as u64, KEYS / 2);
        assert!(sizes.values().all(|size| *size == 2));
    }
}

#[test]
fn concurrent_deletes_of_prefixes_and_files_are_separate_changes() {
    let [node] = peers();
    run(&node, "db create notes");
    let owners: Vec<_> = (0..40).map(|number| format!("/n/{number}")).collect();
    let request = |method, route: String| {
        let response = node.request(method, &format!("{NOTES}/{route}"), "v");
        assert_eq!(response.unwrap().status / 100, 2, "{method} {route}");
    };
    for owner in &owners {
        request("PUT", format!("keys{owner}/card/title"));
        request("PUT", format!("files{owner}/photo"));
    }
    std::thread::scope(|scope| {
        for part in owners.chunks(5) {
            let database = notes(&node);
            scope.spawn(move || {
                let options = WriteOptions::default();
                for owner in part {
                    let card = hoarder::Prefix::parse(&format!("{owner}/card")).unwrap();
                    database.delete_prefix(&card).unwrap();
                    let photo = format!("{owner}/photo").parse().unwrap();
                    database.delete_file(&photo, &options).unwrap();
                }
            });
        }
    });
    let mut owner_of = BTreeMap::new();
    for entry in lost(&node, "/n") {
        let owner = entry.key.split('/').nth(2).unwrap().to_owned();
        assert_eq!(
            *owner_of.entry(entry.change).or_insert(owner.clone()),
            owner
        );
    }
    assert!(owner_of.len() >= 2 * owners.len());
}

#[test]
fn undo_makes_a_separate_change_for_each_value_that_it_replaces() {
    let [node] = peers();
    run(&node, "db create notes");
    let mut since = String::new();
    for value in ["first", "second"] {
        since = now(&node);
        for number in 0..40 {
            let response = node.request("PUT", &format!("{NOTES}/keys/n/{number}"), value);
            assert_eq!(response.unwrap().status / 100, 2);
        }
    }
    run(&node, &format!("undo -r /n --since {since} --overwrite"));
    let entries = lost(&node, "/n");
    assert_eq!(entries.len(), 80);
    let changes: BTreeSet<_> = entries.iter().map(|entry| &entry.change).collect();
    assert_eq!(changes.len(), entries.len());
}

#[tokio::test(flavor = "multi_thread")]
async fn library_undoes_a_change_of_several_pages_or_of_a_file() {
    let kvdb = Kvdb::temporary().trash(true).open().await.unwrap();
    let db = kvdb.database("notes").await.unwrap();
    let undo_last_change = async || {
        let entries: Vec<_> = db.trash("/n").await.unwrap().try_collect().await.unwrap();
        let last = entries.iter().map(|entry| entry.change).max().unwrap();
        let options = UndoOptions::default().change(last);
        let both = db.undo_prefix("/n", options.since(Duration::ZERO)).await;
        assert_eq!(both.unwrap_err().kind(), ErrorKind::Invalid);
        db.undo_prefix("/n", options).await.unwrap().restored
    };
    let keys: Vec<_> = (0..1_500).map(|number| format!("/n/{number}")).collect();
    let puts = keys.iter().map(|key| db.set(key, "v"));
    futures::future::try_join_all(puts).await.unwrap();
    let deletes = keys
        .iter()
        .map(|key| hoarder::Op::delete(key.parse().unwrap()));
    db.batch(deletes.fold(hoarder::Batch::new(), hoarder::Batch::op))
        .await
        .unwrap();
    assert_eq!(undo_last_change().await, 1_500);

    // The last change of a file's removal has only chunks.
    let content = noise(1, 1_200_000);
    db.put_file_from("/n/photo", &content[..]).await.unwrap();
    db.delete_file("/n/photo").await.unwrap();
    assert_eq!(undo_last_change().await, 1);
    let restored = tempfile::tempdir().unwrap();
    let path = restored.path().join("photo");
    db.get_file("/n/photo", &path).await.unwrap();
    assert!(std::fs::read(path).unwrap() == content);
    kvdb.close().await.unwrap();
}

#[test]
fn losses_of_a_key_are_listed_oldest_first() {
    let [a, b] = pair();
    for (node, value) in [(&a, 1), (&b, 2), (&a, 3), (&b, 4)] {
        run(node, &format!("put /k {value} --require 2 --deadline 1m"));
    }
    let values = lost(&a, "/k").into_iter().filter_map(|lost| lost.value);
    assert_eq!(values.collect::<Vec<_>>(), ["1", "2", "3"]);
}

#[test]
fn undo_that_finds_nothing_says_why() {
    let [node] = peers();
    for line in ["db create notes", "put /n/1 one", "rm /n/1"] {
        run(&node, line);
    }
    for (line, code, cause) in [
        ("undo /other", 1, "nothing to undo at /other"),
        ("undo /n", 1, "use `kvdb undo -r`"),
        ("undo -r /n/1 --since 1h", 1, "omit -r"),
        (
            "undo -r /n --since 2999-01-01T00:00:00Z",
            1,
            "before --since",
        ),
        ("undo -r /n", 2, "--since"),
        ("trash /n --empty", 2, "takes no prefix"),
    ] {
        let message = fails(&node, line, code);
        assert!(message.contains(cause), "{line}: {message}");
    }
    assert!(run(&node, "trash /n/1").starts_with("/n/1\tdeleted\t3\t"));
    assert_eq!(run(&node, "trash --empty"), "erased=1");
    assert_eq!(run(&node, "trash"), "");
}

#[test]
fn touch_is_undone_but_an_expiring_value_never_returns() {
    let [node] = peers();
    for line in [
        "db create notes",
        "put /n/lock x --ttl 1h",
        "rm /n/lock",
        "put /n/gone 1",
        "touch /n/gone --ttl 1ms",
        "put /n/later 2",
        "touch /n/later --ttl 1h",
    ] {
        run(&node, line);
    }
    wait_for("the expiry", || run(&node, "ls /n") == "/n/later");
    let losses = lost(&node, "/").into_iter().map(|entry| entry.loss);
    assert_eq!(losses.collect::<Vec<_>>(), ["expiring"; 2]);
    run(&node, "undo /n/gone");
    fails(&node, "undo /n/later", 1);
    run(&node, "undo /n/later --overwrite");
    assert_eq!(run(&node, "ls /n --values"), "/n/gone\t1\n/n/later\t2");
    assert!(!run(&node, "ls /n --json").contains("expires_ms"));
}

#[test]
fn deletion_of_several_entities_is_undone_as_one_change() {
    let [node] = peers();
    run(&node, "db create notes --partitions 2 --partition-depth 2");
    write(&node, &values(6), 1);
    run(&node, "rm -r /n");
    let listed = run(&node, "trash /n");
    let changes: BTreeSet<_> = listed
        .lines()
        .map(|it| it.split('\t').nth(5).unwrap())
        .collect();
    assert!(changes.len() <= 2, "{changes:?}");
    for change in changes {
        run(&node, &format!("undo -r /n --change {change}"));
    }
    assert_eq!(read(&node), values(6));
}

/// The notes of a command that succeeds.
fn notes_of(node: &Node, line: &str) -> String {
    let words: Vec<_> = line.split(' ').chain(["--db", "notes"]).collect();
    let done = node.client(&words);
    assert!(done.status.success(), "{done:?}");
    String::from_utf8(done.stderr).unwrap()
}

#[test]
fn undo_warns_if_a_keys_last_value_had_an_expiry() {
    let [node] = peers();
    for line in [
        "db create notes",
        "put /k old",
        "put /k last --ttl 1h",
        "rm /k",
    ] {
        run(&node, line);
    }
    assert!(notes_of(&node, "undo /k").contains("had an expiry"));
    run(&node, "rm /k");
    assert_eq!(notes_of(&node, "undo /k"), "");
}

#[test]
fn undo_advises_an_earlier_time_if_the_mistake_arrived_late() {
    let [a, mut b] = peers();
    subscribe(&b, &run(&a, "share notes"));
    run(&a, "put /k good --require 2 --deadline 1m");
    b.stop();
    run(&a, "put /k bad");
    let since = now(&a);
    start(&mut b);
    run(&a, "wait --wait 1m");
    let line = format!("undo /k --overwrite --since {since}");
    assert!(notes_of(&b, &line).contains("pass an earlier time"));
}

#[test]
fn reader_lists_its_trash_but_cannot_undo() {
    let [writer, reader] = peers();
    let ticket = run(&writer, "share notes --read-only");
    run(&writer, "put /k secret");
    subscribe(&reader, &ticket);
    run(&writer, "rm /k");
    let entry = wait_for("the delete", || lost(&reader, "/k").pop());
    assert_eq!(entry.value.as_deref(), Some("secret"));
    assert!(entry.remover_name.is_some());
    assert!(fails(&reader, "undo /k", 2).contains("read"));
}

#[test]
fn undo_stops_at_the_quota() {
    let [mut node] = peers();
    run(&node, "db create notes");
    let large = (0..4).map(|number| (format!("/n/{number}"), noise(number, 600_000)));
    write(&node, &large.collect(), 1);
    run(&node, "rm -r /n");
    node.stop();
    start(node.set("KVDB_STORE_QUOTAS_MIB", "notes=1"));
    assert!(fails(&node, "undo -r /n --since 1h", 4).contains("quota"));
    // A quota does not count the writes in progress, which are those of one page.
    assert_eq!(run(&node, "ls /n"), "/n/0\n/n/1");
}

#[tokio::test(flavor = "multi_thread")]
async fn library_lists_and_restores_a_partitioned_database_in_pages() {
    let kvdb = Kvdb::temporary().trash(true).open().await.unwrap();
    let rule = Partitioning::new(4, 2).unwrap();
    let db = kvdb.partitioned_database("parts", rule).await.unwrap();
    let expected = values(4_500);
    let puts = expected.iter().map(|(key, value)| db.set(key, value));
    futures::future::try_join_all(puts).await.unwrap();
    db.delete_prefix("/n").await.unwrap();

    let listing = db.trash("/n").await.unwrap();
    let entries: Vec<_> = listing.try_collect().await.unwrap();
    assert!(entries.iter().all(|entry| entry.loss == Loss::Deleted));
    let listed = entries
        .iter()
        .map(|entry| (entry.key.as_str(), entry.value.as_deref().unwrap()));
    assert!(listed.eq(expected.iter().map(|(key, value)| (&key[..], &value[..]))));

    assert!(entries.iter().all(|it| it.change == entries[0].change));
    let change = UndoOptions::default().change(entries[0].change);
    let preview = db.undo_prefix("/n", change.dry_run()).await.unwrap();
    assert_eq!(preview.would_restore.len(), expected.len());
    assert!(!preview.incomplete && preview.restored == 0);

    let options = UndoOptions::default();
    let error = db.undo_prefix("/n", options).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Invalid);
    assert_eq!(db.undo("/n/1", options).await.unwrap().restored, 1);
    db.set("/n/2", "new").await.unwrap();
    let options = options.since(Duration::from_secs(3_600));
    let undone = db.undo_prefix("/n", options).await.unwrap();
    assert_eq!((undone.restored, undone.unchanged), (4_498, 1));
    assert_eq!(undone.skipped[0].reason, SkipReason::HasValue);
    assert_eq!(db.empty_trash().await.unwrap(), 4_500);
    kvdb.close().await.unwrap();
}

/// A peer on a disk of 400 MiB. Its trash holds 20 MiB, and takes no values once under 100 MiB are free.
struct SmallPeer {
    node: Node,
    _disk: Mount,
    directory: TempDir,
}

impl SmallPeer {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let options = ["-t", "tmpfs", "-o", "size=400m", "tmpfs"];
        let disk = Mount::new(&options, directory.path());
        let mut node = Node::new(program());
        node.set("KVDB_DATA_DIR", directory.path().join("data"));
        start(&mut node);
        run(&node, "db create notes");
        Self {
            node,
            _disk: disk,
            directory,
        }
    }

    fn make_disk_low(&self) {
        std::fs::write(self.directory.path().join("filler"), vec![1; 305 << 20]).unwrap();
        wait_for("a low disk", || {
            self.node.status()["trash"]["available_bytes"] == 0
        });
    }
}

#[test]
#[ignore = "needs root to mount a file system"]
fn undo_refuses_to_replace_more_than_the_trash_holds_and_with_force_survives_a_kill() {
    let mut peer = SmallPeer::new();
    let node = &mut peer.node;
    let of_size = |bytes| -> Values {
        let entry = |number| (format!("/n/{number:02}"), noise(number, bytes));
        (0..50).map(entry).collect()
    };
    let expected = of_size(400_000);
    write(node, &expected, 1);
    let since = now(node);
    // The oldest entries are then those that the undo reaches last.
    for entry in of_size(1 << 20).into_iter().rev() {
        write(node, &Values::from([entry]), 1);
    }
    let undo = format!("undo -r /n --since {since} --overwrite");
    for line in [undo.clone(), format!("{undo} --dry-run")] {
        let refusal = fails(node, &line, 2);
        assert!(refusal.contains("its limit is 20 MiB") && refusal.contains("--force"));
    }
    assert!(read(node) == of_size(1 << 20));

    let mut options = kvdb_client::UndoOptions::default();
    options.since = Some(humantime::parse_rfc3339(&since).unwrap().into());
    options.overwrite = true;
    options.force = true;
    let database = notes(node);
    let first_page = database.undo_pages("prefix", "/n", &options).next();
    assert_eq!(first_page.unwrap().unwrap().restored, 3);
    node.kill();
    start(node);
    assert!(trash_bytes(node) <= 20 << 20);
    assert_eq!(
        run(node, &format!("{undo} --force")),
        "restored=47 unchanged=3 skipped=0"
    );
    assert!(read(node) == expected);
}

fn trash_bytes(node: &Node) -> u64 {
    node.status()["trash"]["bytes"].as_u64().unwrap()
}

#[test]
#[ignore = "needs root to mount a file system"]
fn undo_in_a_full_trash_keeps_the_replaced_values_and_leaves_the_limit_in_force() {
    let peer = SmallPeer::new();
    let node = &peer.node;
    let save =
        |key: &str, seed| write(node, &Values::from([(key.into(), noise(seed, 1 << 20))]), 1);
    let wait_trimmed = || wait_for("the limit", || trash_bytes(node) <= 20 << 20);
    for seed in 0..17 {
        save("/deleted", seed);
        run(node, "rm /deleted");
    }
    let mut since = String::new();
    for seed in [1, 2] {
        since = now(node);
        save("/n/a", seed);
        save("/n/b", seed);
    }
    run(node, &format!("undo -r /n --since {since} --overwrite"));
    wait_trimmed();
    assert_eq!(lost(node, "/n").len(), 4);
    for seed in 0..30 {
        save("/busy", seed);
    }
    wait_trimmed();
}

#[test]
#[ignore = "needs root to mount a file system"]
fn emptied_trash_frees_its_space() {
    let peer = SmallPeer::new();
    let node = &peer.node;
    let stored = || -> u64 {
        let files = std::fs::read_dir(peer.directory.path().join("data/store")).unwrap();
        let sizes = files.flat_map(|file| file.unwrap().metadata());
        sizes.map(|file| file.len()).sum()
    };
    let large = (0..18).map(|number| (format!("/n/{number}"), noise(number, 1 << 20)));
    write(node, &large.collect(), 1);
    run(node, "rm -r /n");
    run(node, "compact");
    assert!(stored() > 18 << 20);
    assert_eq!(run(node, "trash --empty"), "erased=18");
    wait_for("free space", || stored() < 2 << 20);
}

#[test]
#[ignore = "needs root to mount a file system"]
fn undo_leaves_a_low_disk_without_a_trash() {
    let peer = SmallPeer::new();
    let node = &peer.node;
    for line in ["put /k old", "put /k new", "undo /k --overwrite"] {
        run(node, line);
    }
    peer.make_disk_low();
    wait_for("the eviction", || lost(node, "/k").is_empty());
    run(node, "rm /k");
    fails(node, "undo /k", 1);
}

#[test]
#[ignore = "needs the binary of a release"]
fn delete_by_the_last_release_has_an_unknown_extent_and_that_release_merges_linked_batches() {
    let [new] = peers();
    let mut old = Node::new(OldRelease::get().program());
    start(&mut old);
    subscribe(&old, &run(&new, "share notes"));
    for (remover, expected) in [(&old, 3), (&new, 1)] {
        let values = values(2_700);
        write(&new, &values, 1_000);
        wait_values(&old, &values);
        run(&new, "trash --empty");
        run(remover, "rm -r /n");
        wait_values(&old, &Values::new());
        wait_values(&new, &Values::new());
        let changes: BTreeSet<_> = lost(&new, "/n").into_iter().map(|it| it.change).collect();
        assert_eq!(changes.len(), expected);
        for change in changes {
            let notes = fails(&new, &format!("undo -r /n --change {change} --dry-run"), 0);
            assert_eq!(notes.contains("cannot know the extent"), expected > 1);
        }
    }
}
