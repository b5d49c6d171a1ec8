//! Detection and repair of corrupt records.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex};

use futures::StreamExt as _;
use harness::embedded::{connect, eventually, in_time, key, network};
use harness::{TIMEOUT, wait_equal, wait_for};
use kvdb::store::{DatabaseRecord, Family, RocksStore};
use kvdb::{
    Database, Key, Node, Prefix, RepairError, RepairFailure, RepairLoss, Salvage, SavedSibling,
    WatchChange, WatchOptions,
};

use crate::support::{
    ALL_HISTORY, buffered, converge, open_db, open_store, put, rows, state, temp_dirs,
};

async fn open(dir: &Path) -> Node {
    Node::open(buffered(dir).network(network())).await.unwrap()
}

/// Waits until the node has a sync session for this database.
async fn wait_session(node: &Node, db: &Database) {
    let id = db.id();
    eventually("a sync session", async || {
        node.peers()
            .iter()
            .any(|peer| peer.databases.iter().any(|status| status.database == id))
    })
    .await;
}

/// What a repair has saved, by key.
#[derive(Clone, Default)]
struct Saved(Arc<Mutex<BTreeMap<String, Vec<SavedSibling>>>>);

impl Salvage for Saved {
    fn save(&mut self, key: &Key, siblings: &[SavedSibling]) -> std::io::Result<()> {
        self.0
            .lock()
            .unwrap()
            .insert(key.to_string(), siblings.to_vec());
        Ok(())
    }

    fn finish(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// A name, a phrase that `verify` must report, and the change to a database's records.
type Corruption = (&'static str, &'static str, fn(&RocksStore, &DatabaseRecord));

fn records(store: &RocksStore, family: Family, start: &[u8]) -> Vec<(Vec<u8>, Vec<u8>)> {
    let all = store.raw_records(family).unwrap();
    let found: Vec<_> = all
        .into_iter()
        .filter(|(key, _)| key.starts_with(start))
        .collect();
    assert!(
        !found.is_empty(),
        "no record of {family:?} begins with {start:?}"
    );
    found
}

/// Changes the last record with this key prefix.
fn change(store: &RocksStore, family: Family, start: &[u8], change: impl Fn(&mut Vec<u8>)) {
    let (key, mut record) = records(store, family, start).pop().unwrap();
    change(&mut record);
    store.put_raw(family, &key, Some(&record)).unwrap();
}

fn remove(store: &RocksStore, family: Family, start: &[u8]) {
    let (key, _) = records(store, family, start).pop().unwrap();
    store.put_raw(family, &key, None).unwrap();
}

fn of_rows(record: &DatabaseRecord, key: &str) -> Vec<u8> {
    [&record.row_number.to_be_bytes()[..], key.as_bytes()].concat()
}

fn tag(record: &DatabaseRecord, tag: u8) -> Vec<u8> {
    [&record.number.to_be_bytes()[..], &[tag]].concat()
}

#[expect(
    clippy::ptr_arg,
    reason = "other changes of the same type truncate the record"
)]
fn flip_last(record: &mut Vec<u8>) {
    *record.last_mut().unwrap() ^= 1;
}

const CORRUPTIONS: &[Corruption] = &[
    ("value", "does not have its check", |store, record| {
        change(store, Family::Rows, &of_rows(record, "/k/1"), flip_last);
    }),
    ("apart", "does not have its check", |store, record| {
        change(store, Family::Values, &of_rows(record, ""), flip_last);
    }),
    ("no-value", "is missing", |store, record| {
        remove(store, Family::Values, &of_rows(record, ""));
    }),
    ("row", "keys, but", |store, record| {
        remove(store, Family::Rows, &of_rows(record, "/k/2"));
    }),
    ("extra", "does not have its check", |store, record| {
        let (_, row) = records(store, Family::Rows, &of_rows(record, "/k/3"))
            .pop()
            .unwrap();
        store
            .put_raw(Family::Rows, &of_rows(record, "/back/again"), Some(&row))
            .unwrap();
    }),
    (
        "record",
        "the rows cannot be read further",
        |store, record| {
            change(store, Family::Rows, &of_rows(record, "/k/4"), |record| {
                record[0] = 9;
            });
        },
    ),
    ("block", "the block", |store, record| {
        change(
            store,
            Family::Blocks,
            &record.number.to_be_bytes(),
            flip_last,
        );
    }),
    ("no-block", "it is missing", |store, record| {
        remove(store, Family::Blocks, &record.number.to_be_bytes());
    }),
    ("log", "not in the log", |store, record| {
        remove(store, Family::Log, &record.number.to_be_bytes());
    }),
    ("head", "the head", |store, record| {
        change(store, Family::State, &tag(record, 2), |record| {
            record[30] ^= 1;
        });
    }),
    ("no-head", "the head", |store, record| {
        change(store, Family::State, &tag(record, 2), |record| {
            record.truncate(1);
        });
    }),
    ("digest", "the digest", |store, record| {
        change(store, Family::State, &tag(record, 1), |record| {
            record[12] ^= 1;
        });
    }),
    ("keys", "are counted", |store, record| {
        change(store, Family::State, &tag(record, 1), |record| {
            record[40] ^= 1;
        });
    }),
    ("vv", "it counts as merged, but", |store, record| {
        change(store, Family::State, &tag(record, 4), |record| {
            record[8] += 1;
        });
    }),
    ("author", "is not who it says", |store, record| {
        change(store, Family::State, &tag(record, 4), |record| {
            record[9] ^= 1;
        });
    }),
];

async fn fill(node: &Node, peer: &Node, name: &str) -> (Database, Database) {
    let db = open_db(node, name).await;
    let other = open_db(peer, name).await;
    for n in 0..6 {
        put(&db, &format!("/k/{n}"), format!("value {n}")).await;
    }
    put(&db, "/large", vec![7; 2_000]).await;
    db.delete(&key("/k/5")).await.unwrap();
    converge(&[&db, &other]).await;
    (db, other)
}

#[tokio::test(flavor = "multi_thread")]
async fn every_kind_of_corruption_is_detected_and_repaired_from_a_peer() {
    let dirs = temp_dirs::<2>();
    let a = open(dirs[0].path()).await;
    let b = open(dirs[1].path()).await;
    connect(&a, &b).await;
    let mut others = BTreeMap::new();
    for name in CORRUPTIONS.iter().map(|(name, ..)| *name).chain(["sound"]) {
        others.insert(name, fill(&a, &b, name).await.1);
    }
    a.close().await.unwrap();
    {
        let store = open_store(dirs[0].path());
        for record in store.databases().unwrap() {
            assert!(
                store.verify(&record.id).unwrap().is_sound(),
                "{}",
                record.name
            );
            let Some((name, says, damage)) = CORRUPTIONS
                .iter()
                .find(|(name, ..)| *name == record.name.as_str())
            else {
                continue;
            };
            damage(&store, &record);
            let found = store.verify(&record.id).unwrap();
            let said: Vec<String> = found.damages.iter().map(ToString::to_string).collect();
            assert!(
                said.iter().any(|said| said.contains(says)),
                "{name}: {said:?}"
            );
        }
    }
    let a = open(dirs[0].path()).await;
    connect(&a, &b).await;
    let sound = open_db(&a, "sound").await;
    let before = sound.stats().unwrap();
    for (name, says, _) in CORRUPTIONS {
        let db = open_db(&a, name).await;
        let other = &others[name];
        wait_session(&a, &db).await;
        let mut watch = db.watch(WatchOptions::new(Prefix::root())).unwrap();
        let found = db.verify().await.unwrap();
        assert!(
            found
                .damages
                .iter()
                .any(|damage| damage.to_string().contains(says)),
            "{name}: {found:?}"
        );
        let saved = Saved::default();
        let loss = if *name == "vv" {
            RepairLoss::Accept
        } else {
            RepairLoss::Refuse
        };
        let done = db
            .repair(b.peer_id(), loss, Box::new(saved.clone()))
            .await
            .unwrap_or_else(|error| panic!("{name}: {error}"));
        assert!(!done.verified.is_sound());
        assert!(db.verify().await.unwrap().is_sound(), "{name}");
        assert_eq!(
            (rows(&db), state(&db)),
            (rows(other), state(other)),
            "{name}"
        );
        let saved = saved.0.lock().unwrap().clone();
        match *name {
            "value" => assert!(
                saved["/k/1"][0]
                    .value
                    .as_ref()
                    .unwrap()
                    .starts_with(b"value")
            ),
            "apart" => assert_eq!(saved["/large"][0].value.as_ref().unwrap().len(), 2_000),
            "no-value" => assert_eq!(
                (saved["/large"][0].value.is_none(), done.unreadable.values),
                (true, 1)
            ),
            "extra" => assert_eq!(saved.keys().collect::<Vec<_>>(), ["/back/again"]),
            "record" => assert_eq!(
                (saved.len(), done.unreadable.rows),
                (5, 1),
                "all that can be read"
            ),
            _ => {}
        }
        // Watchers must list again.
        while in_time(watch.next()).await.unwrap().unwrap().change != WatchChange::Reset {}
        // The repaired replica can write again.
        let dot = put(&db, "/after", *name).await;
        other.wait_for(dot, TIMEOUT).await.unwrap();
        assert_eq!(
            (rows(&db), state(&db)),
            (rows(other), state(other)),
            "{name}"
        );
        assert!(db.compare(b.peer_id()).await.unwrap().is_equal(), "{name}");
    }
    assert_eq!(sound.stats().unwrap().revision, before.revision);
    a.close().await.unwrap();
    b.close().await.unwrap();
    let store = open_store(dirs[0].path());
    for record in store.databases().unwrap() {
        assert!(
            store.verify(&record.id).unwrap().is_sound(),
            "{}",
            record.name
        );
        assert_eq!(
            record.store_id != store.id(),
            record.name.as_str() != "sound",
            "a replaced replica has an id of its own"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn unreadable_value_in_a_snapshot_join_blocks_no_write_and_is_repaired() {
    let dirs = temp_dirs::<2>();
    let a = open(dirs[0].path()).await;
    let b = open(dirs[1].path()).await;
    let name = "demo".parse().unwrap();
    let db = a.database(&name).await.unwrap();
    let other = b.database(&name).await.unwrap();
    put(&db, "/own", vec![7; 2_000]).await;
    for n in 0..100 {
        put(&other, &format!("/k/{n}"), "v").await;
    }
    // After compaction the peer can send only a snapshot, which is joined with the local value.

    other.compact(&ALL_HISTORY, |_| {}).await.unwrap();
    a.close().await.unwrap();
    {
        let store = open_store(dirs[0].path());
        let record = store.databases().unwrap().remove(0);
        remove(&store, Family::Values, &of_rows(&record, ""));
        // Without the block, the peer cannot learn the value first.
        remove(&store, Family::Blocks, &record.number.to_be_bytes());
    }
    let a = open(dirs[0].path()).await;
    let db = a.database(&name).await.unwrap();
    let second = open_db(&a, "second").await;
    connect(&a, &b).await;
    // The join changes only the rows that differ, so it never reads the value.
    let last = "/k/99".parse().unwrap();
    eventually("the snapshot", async || db.get(&last).unwrap().is_some()).await;
    assert_eq!(a.status().poisoned, None);
    put(&db, "/goes", "on").await;
    put(&second, "/goes", "on").await;
    eventually("the repair to start", async || {
        match db
            .repair(b.peer_id(), RepairLoss::Accept, Box::new(Saved::default()))
            .await
        {
            // Another snapshot attempt is running.
            Err(RepairError::Failed(RepairFailure::Busy)) => None,
            repaired => Some(repaired.unwrap()),
        }
    })
    .await;
    converge(&[&db, &other]).await;
    assert!(db.verify().await.unwrap().is_sound());
    a.close().await.unwrap();
    b.close().await.unwrap();
}

/// Runs the CLI and returns its exit code, output and errors.
fn run(node: &harness::Node, args: &[&str]) -> (Option<i32>, String, String) {
    let output = node.cli(args).output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (
        output.status.code(),
        text(output.stdout),
        text(output.stderr),
    )
}

/// As [`run`], but retries while the peer is not connected.
fn run_retrying(node: &harness::Node, args: &[&str]) -> (Option<i32>, String, String) {
    wait_for("the peer", || match run(node, args) {
        result @ (Some(3), ..) => Err(result),
        result => Ok(result),
    })
}

/// Makes a record of a database unreadable.
type Corrupt = fn(&RocksStore, &DatabaseRecord);

/// Each corruption, with the number of the database's two values that can still be saved.
const UNREADABLE: &[(&str, usize, Corrupt)] = &[
    ("figures", 2, |store, record| {
        change(store, Family::State, &tag(record, 1), |record| {
            record[0] = 9;
        });
    }),
    ("heads", 2, |store, record| {
        change(store, Family::State, &tag(record, 2), |record| {
            record[0] = 9;
        });
    }),
    ("vector", 2, |store, record| {
        change(store, Family::State, &tag(record, 4), |record| {
            record[0] = 9;
        });
    }),
    ("entry", 0, |store, _| {
        change(store, Family::Catalog, b"\x02entry", |record| {
            record.truncate(9);
        });
    }),
];

#[test]
fn unreadable_database_blocks_no_other_and_is_rebuilt_from_a_peer() {
    let mut a = harness::Node::demo().keyed();
    let mut b = harness::Node::demo().keyed();
    a.start();
    b.start_with(&[a.peer]);

    let names = || UNREADABLE.iter().map(|(name, ..)| *name);
    for name in names() {
        assert_eq!(run(&b, &["db", "create", name]).0, Some(0));
        assert_eq!(run(&a, &["db", "create", name]).0, Some(0));
        for key in ["/a", "/b"] {
            assert_eq!(run(&a, &["put", key, "value", "--db", name]).0, Some(0));
        }
    }
    let wait_digests = |a: &harness::Node, b: &harness::Node, name: &str| {
        let digest = |node: &harness::Node| {
            node.json(&format!("/v1/databases/{name}"))
                .map(|mut stats| stats["digest"].take())
        };
        wait_for(name, || {
            digest(a).is_some_and(|own| own.is_string() && Some(own) == digest(b))
        });
    };
    names().for_each(|name| wait_digests(&a, &b, name));
    a.import("/k", 0, 50);
    a.stop();
    let data = a.path("data");
    let peer = b.peer_id();
    {
        let store = open_store(&data);
        let records = store.databases().unwrap();
        for (name, _, damage) in UNREADABLE {
            damage(
                &store,
                records
                    .iter()
                    .find(|record| record.name.as_str() == *name)
                    .unwrap(),
            );
        }
    }
    let (code, out, err) = run(&a, &["verify", "--data-dir", data.to_str().unwrap()]);
    assert!(
        code == Some(1) && out.matches("cannot be read").count() == 4,
        "{out} {err}"
    );
    // The node serves the other databases and reports the unreadable ones.
    a.start_with(&[b.peer]);
    assert_eq!(a.state().unwrap().0, 50);
    let (_, listed, _) = run(&a, &["databases"]);
    assert_eq!(listed.matches("UNAVAILABLE").count(), 4, "{listed}");
    a.wait_condition("database_unavailable");
    assert!(run(&a, &["status"]).1.contains("CANNOT READ"));
    let (code, out, _) = run(&a, &["verify"]);
    assert!(
        code == Some(1) && out.matches("DAMAGED").count() == 4 && out.matches("sound").count() == 1,
        "{out}"
    );
    for (name, values, _) in UNREADABLE {
        let response = a.get(&format!("/v1/databases/{name}/keys/a")).unwrap();
        assert_eq!(
            (response.status, response.code().as_str()),
            (500, "database_damaged")
        );
        let repair = ["verify", "--repair", "--from", &peer, "--db", name];
        let (code, _, err) = run_retrying(&a, &repair);
        assert!(
            code == Some(2)
                && err.contains("the local version vector is unreadable")
                && err.contains("--lose"),
            "{code:?} {err}"
        );
        let (code, out, err) = run_retrying(&a, &[&repair[..], &["--lose"]].concat());
        assert_eq!(code, Some(0), "{name}: {err}");
        let saved = std::fs::read_to_string(out.trim_end().rsplit(' ').next().unwrap()).unwrap();
        assert_eq!(saved.matches("\"key\"").count(), *values, "{name}: {saved}");
        wait_digests(&a, &b, name);
        assert_eq!(run(&a, &["put", "/after", "1", "--db", name]).0, Some(0));
        wait_digests(&a, &b, name);
    }
    assert_eq!(
        std::fs::read_dir(data.join("salvage")).unwrap().count(),
        4,
        "refused repairs leave no file"
    );
    a.wait_condition("writes_salvaged");
    assert_eq!(a.state().unwrap().0, 50);
    a.stop();
    let (code, out, _) = run(&a, &["verify", "--data-dir", data.to_str().unwrap()]);
    assert_eq!(
        (code, out.matches("keys=3 ").count()),
        (Some(0), 4),
        "{out}"
    );
}

#[test]
fn cli_reports_corruption_and_repairs_it_from_a_peer() {
    let mut a = harness::Node::demo().keyed();
    let mut b = harness::Node::demo().keyed();
    a.start();
    b.start_with(&[a.peer]);
    a.import("/k", 0, 50);
    wait_equal(&[&a, &b], |keys| keys == 50);
    let peer = &b.peer_id();
    a.stop();
    let data = a.path("data");
    {
        let store = open_store(&data);
        let record = store.databases().unwrap().remove(0);
        remove(&store, Family::Rows, &of_rows(&record, "/k/000007"));
        change(
            &store,
            Family::Rows,
            &of_rows(&record, "/k/000011"),
            flip_last,
        );
        change(&store, Family::State, &tag(&record, 1), |record| {
            record[12] ^= 1;
        });
    }
    let (code, out, _) = run(&a, &["verify", "--data-dir", data.to_str().unwrap()]);
    assert_eq!(code, Some(1));
    assert!(
        out.contains("DAMAGED") && out.contains("at /k/000011 does not have its check"),
        "{out}"
    );
    a.start_with(&[b.peer]);
    // Both nodes notice by themselves that equal version vectors have different digests.
    for node in [&a, &b] {
        wait_for("the differing key", || {
            let found = node.json("/v1/databases/demo/disagreements")?;
            let mut keys = found["disagreements"][0]["keys"].as_array()?.iter();
            keys.find(|found| found["key"] == "/k/000007").map(drop)
        });
        wait_for("the metric", || node.metric("kvdb_peers_disagreeing") == 1);
        node.wait_condition("diverged");
    }
    let once = |args: &[&str]| run(&a, &[args, &["--db", "demo"]].concat());
    let on = |args: &[&str]| run_retrying(&a, &[args, &["--db", "demo"]].concat());
    let (code, out, err) = on(&["verify", "--from", peer]);
    assert_eq!(code, Some(1), "{err}");
    assert!(
        out.contains("/k/000007 differs, at there") && out.contains("NOT EQUAL"),
        "{out}"
    );
    let stranger = kvdb::Keypair::generate_ed25519()
        .public()
        .to_peer_id()
        .to_string();
    assert_eq!(
        once(&["verify", "--repair", "--from", &stranger]).0,
        Some(3),
        "an unknown peer"
    );
    let (code, out, err) = on(&["verify", "--repair", "--from", peer]);
    assert_eq!(code, Some(0), "{err}");
    let file = out.trim_end().rsplit(' ').next().unwrap();
    let saved = std::fs::read_to_string(file).unwrap();
    assert!(
        saved.matches("\"key\"").count() == 1 && saved.contains("\"key\":\"/k/000011\""),
        "{saved}"
    );
    let (code, out, err) = on(&["verify", "--from", peer]);
    assert_eq!(code, Some(0), "{out} {err}");
    assert!(out.contains("sound") && out.contains(": equal"), "{out}");
    let found = a.json("/v1/databases/demo/disagreements").unwrap();
    assert_eq!(found["disagreements"][0]["equal"], true);
    assert_eq!(a.state(), b.state());
}
