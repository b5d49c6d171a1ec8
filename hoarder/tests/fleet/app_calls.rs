//! The application API's convenience calls, resumed watches and unknown outcomes.

use std::time::Duration;

use futures::StreamExt as _;
use harness::embedded::{eventually, name};
use hoarder::fleet::DatabaseSettings;
use hoarder::{
    Change, Database, Durability, Error, ErrorKind, Event, Kvdb, Start, Stream, Update,
    WriteOptions,
};

async fn next(events: &mut Stream<Event>) -> (Change, Option<Start>) {
    loop {
        let event = events.next().await.unwrap().unwrap();
        if let Some(change) = event.change {
            let saved = event
                .cursor
                .map(|cursor| cursor.to_string().parse().unwrap());
            return (change, saved.map(Start::After));
        }
    }
}

async fn check_writes(db: Database) {
    let text = String::from("borrowed");
    db.set("/p/a", text.as_str()).await.unwrap();
    db.put_for("/p/b", &text, Duration::from_secs(3_600))
        .await
        .unwrap();
    let entry = db.get("/p/b").await.unwrap().unwrap();
    assert!(entry.expiry.is_some());
    for (batch, kind) in [
        (db.write().put("/..", ""), ErrorKind::Invalid),
        (
            db.write().put_if("/p/b", "", None),
            ErrorKind::ConditionFailed,
        ),
    ] {
        let error = batch.delete("/p/a").commit().await.unwrap_err();
        assert_eq!((error.kind(), error.request()), (kind, None));
        assert_eq!(
            db.retry(&error).await.unwrap_err().kind(),
            ErrorKind::Invalid
        );
    }
    let batch = db
        .write()
        .put_if("/p/b", "", Some(entry.dot))
        .put("/p/c", [1]);
    batch
        .durability(Durability::Require(1))
        .commit()
        .await
        .unwrap();
    db.delete(&entry.key).await.unwrap();
    let failed =
        db.try_update::<Box<dyn std::error::Error + Send + Sync>>("/p/a", |_| Err("no".into()));
    assert_eq!(failed.await.unwrap_err().to_string(), "no");
    db.try_update::<Error>("/p/c", |_| Ok(Update::Delete))
        .await
        .unwrap();
    assert_eq!(db.delete_prefix("/p").await.unwrap(), 1);
}

async fn check_resumption(db: &Database, other: &Database) {
    db.put("/w/old", "").await.unwrap();
    let mut events = db.watch_from("/w", Start::Now).await.unwrap();
    db.delete("/w/old").await.unwrap();
    let (change, saved) = next(&mut events).await;
    assert!(matches!(change, Change::Deleted(_)));
    db.put("/w/missed", "").await.unwrap();
    let mut events = db.watch_from("/w", saved.clone().unwrap()).await.unwrap();
    assert!(matches!(next(&mut events).await, (Change::Put(_), Some(_))));
    let mut foreign = other.watch_from("/w", saved.unwrap()).await.unwrap();
    assert_eq!(next(&mut foreign).await.0, Change::Reset);
    assert_eq!(next(&mut foreign).await.0, Change::Listed);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn temporary_node_takes_ordinary_arguments_and_resumes_watches() {
    for builder in [Kvdb::temporary(), Kvdb::temporary().found().named("shop-1")] {
        let kvdb = builder.open().await.unwrap();
        let db = kvdb.database("d").await.unwrap();
        // Spawning checks that the futures are `Send`.
        tokio::spawn(check_writes(db.clone())).await.unwrap();
        check_resumption(&db, &kvdb.database("other").await.unwrap()).await;
        let directory = kvdb.node().data_dir().to_owned();
        kvdb.close().await.unwrap();
        drop(kvdb);
        assert!(directory.exists());
        drop(db);
        assert!(!directory.exists());
    }
    let misnamed = Kvdb::temporary().named("a b").open().await;
    assert_eq!(misnamed.unwrap_err().kind(), ErrorKind::Invalid);
}

#[cfg(feature = "json")]
#[tokio::test]
async fn json_view_converts_values_and_never_overwrites_a_foreign_one() {
    let kvdb = Kvdb::temporary().open().await.unwrap();
    let db = kvdb.database("d").await.unwrap();
    let counts = db.json::<u32>();
    counts.put("/n", &1).await.unwrap();
    assert_eq!(
        counts.update("/n", |n| Some(n? + 1)).await.unwrap(),
        Some(2)
    );
    assert_eq!(counts.get("/n").await.unwrap(), Some(2));
    db.put("/m", "\"secret\"").await.unwrap();
    let error = counts.update("/m", |_| Some(0)).await.unwrap_err();
    assert!(error.kind() == ErrorKind::Invalid && !format!("{error:?}").contains("secret"));
    let all: Vec<_> = counts.list("/").await.unwrap().collect().await;
    assert!(matches!(all[..], [Err(_), Ok((_, 2))]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_counts_unsent_writes_and_a_merge_sees_the_authors() {
    let directory = tempfile::tempdir().unwrap();
    let port = harness::free_port();
    let builder = || Kvdb::builder(directory.path()).listen(([127, 0, 0, 1], port).into());
    let office = builder().found().open().await.unwrap();
    office
        .database("d")
        .await
        .unwrap()
        .put("/k", "office")
        .await
        .unwrap();
    let token = office.invite_replica(&["d"]).await.unwrap();
    let shop = Kvdb::temporary().join(&token).open().await.unwrap();
    let db = shop.database("d").await.unwrap();
    db.synced().await.unwrap();
    office.close().await.unwrap();
    db.batch(hoarder::Op::put("/k".parse().unwrap(), "shop").seen([]))
        .await
        .unwrap();
    assert_eq!(db.unsent().await.unwrap(), 1);

    let office = builder().open().await.unwrap();
    db.synced().await.unwrap();
    assert_eq!(db.unsent().await.unwrap(), 0);
    for db in [&db, &office.database("d").await.unwrap()] {
        let entry = db.get("/k").await.unwrap().unwrap();
        assert_eq!(
            db.author(&entry).await.unwrap(),
            Some(shop.node().peer_id())
        );
    }
    let merged = db.try_resolve::<Error>("/k", |all| {
        let preferred = all
            .iter()
            .find(|sibling| sibling.author == Some(office.node().peer_id()));
        Ok(Update::put(preferred.unwrap().entry.value.clone()))
    });
    assert_eq!(merged.await.unwrap().unwrap(), "office");
    shop.close().await.unwrap();

    assert!(builder().open().await.unwrap_err().is_in_use());
    drop(office);
    let reopened = eventually("the release", async || builder().open().await.ok()).await;
    reopened.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn second_node_on_a_directory_names_the_directory_and_not_its_port() {
    let directory = tempfile::tempdir().unwrap();
    let address = ([127, 0, 0, 1], harness::free_port()).into();
    let builder = || Kvdb::builder(directory.path()).listen(address);
    let first = builder().open().await.unwrap();
    let error = builder().open().await.unwrap_err();
    assert!(error.is_in_use());
    assert!(error.to_string().contains("another process"), "{error}");
    first.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retry_settles_an_unconfirmed_write_without_repeating_it() {
    let directory = tempfile::tempdir().unwrap();
    let builder = || Kvdb::builder(directory.path()).listen(([127, 0, 0, 1], 0).into());
    let first = Kvdb::temporary().found().open().await.unwrap();
    let second = builder()
        .join(&first.invite().await.unwrap())
        .open()
        .await
        .unwrap();
    first
        .fleet()
        .unwrap()
        .create(&name("d"), DatabaseSettings::default())
        .await
        .unwrap();
    let db = first.database("d").await.unwrap();
    eventually("two holders", async || db.put("/ready", "").await.ok()).await;
    second.close().await.unwrap();
    let hasty = db.clone().with_writes(WriteOptions {
        attempt: true,
        deadline: Duration::from_secs(1),
        ..WriteOptions::default()
    });
    let error = eventually("an unconfirmed write", async || {
        let error = hasty.put("/k", "once").await.err()?;
        matches!(
            error.downcast_ref(),
            Some(hoarder::FleetError::Unconfirmed(_))
        )
        .then_some(error)
    })
    .await;
    let again = db.retry(&error).await.unwrap_err();
    assert_eq!(
        (again.kind(), again.request()),
        (ErrorKind::MaybeWritten, error.request())
    );

    let second = builder().open().await.unwrap();
    eventually("a later write", async || db.put("/k", "later").await.ok()).await;
    eventually("the outcome", async || db.retry(&again).await.ok()).await;
    assert_eq!(db.get("/k").await.unwrap().unwrap().value, "later");
    second.close().await.unwrap();
    first.close().await.unwrap();
    assert_eq!(
        db.retry(&error).await.unwrap_err().kind(),
        ErrorKind::MaybeWritten
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peer_waits_for_a_second_copy_and_its_retries_count_once() {
    let key = hoarder::NetworkKey::new([7; 32]);
    let first = Kvdb::temporary().peers(key, &[]);
    let first = first
        .durability(Durability::Require(2))
        .open()
        .await
        .unwrap();
    let db = first.database("d").await.unwrap();
    let within = |deadline| {
        db.clone().with_writes(WriteOptions {
            deadline,
            ..WriteOptions::default()
        })
    };
    let hasty = within(Duration::from_secs(2));
    let (put, add, other_add, deletion) = tokio::join!(
        hasty.put("/k", "v"),
        hasty.add("/n", 5),
        hasty.add("/n", 2),
        hasty.delete_prefix("/absent"),
    );
    assert_eq!(deletion.unwrap_err().kind(), ErrorKind::MaybeWritten);
    let errors = [put, add, other_add].map(Result::unwrap_err);
    for error in &errors {
        assert!(error.kind() == ErrorKind::MaybeWritten && error.request().is_some());
    }
    let local = db.write().put("/local", "").durability(Durability::Local);
    local.commit().await.unwrap();

    let seed = first.node().listen_addresses()[0].to_string();
    let second = Kvdb::temporary().peers(key, &[&seed]).open().await.unwrap();
    let copy = second.database("d").await.unwrap();
    let patient = within(Duration::from_secs(60));
    let request = errors[1].request().unwrap();
    patient.add_once("/n", 5, request).await.unwrap();
    for error in &errors {
        while let Err(again) = db.retry(error).await {
            assert_eq!(again.request(), error.request(), "{again}");
        }
    }
    assert_eq!(copy.counter("/n").await.unwrap(), 7);
    patient.delete("/k").await.unwrap();
    assert!(copy.get("/k").await.unwrap().is_none());
    second.close().await.unwrap();
    first.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_refuses_a_durability_that_it_cannot_provide() {
    let kvdb = Kvdb::temporary().open().await.unwrap();
    let db = kvdb.database("d").await.unwrap();
    for durability in [Durability::Require(2), Durability::Prefer(0)] {
        let db = db.clone().with_writes(durability);
        let results = [db.put("/k", "v").await, db.add("/n", 1).await];
        for error in results.map(Result::unwrap_err) {
            assert_eq!(error.kind(), ErrorKind::Invalid, "{error}");
        }
    }
    assert_eq!(db.list("/").await.unwrap().count().await, 0);
    kvdb.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn car_file_carries_a_long_history_to_a_standalone_node() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("d.car");
    let open = async |builder: hoarder::Builder| {
        let buffered = builder.configure(|it, _| it.base.durability = kvdb::Durability::Buffered);
        let kvdb = buffered.open().await.unwrap();
        (kvdb.database("d").await.unwrap(), kvdb)
    };
    let (a, first) = open(Kvdb::temporary()).await;
    let (b, second) = open(Kvdb::temporary()).await;
    let (member, third) = open(Kvdb::temporary().found()).await;
    a.put("/first", "").await.unwrap();
    let copy = first.node().database(&name("d")).await.unwrap();
    let oldest = copy.heads().unwrap()[0].hash;
    // More than two steps of an export or a search.
    for n in 0..2_100 {
        a.put(&format!("/{n}"), "").await.unwrap();
    }
    let since = b.version().await.unwrap();
    let chunks = a.export_car(Some(&since)).await.unwrap();
    a.put("/later", "").await.unwrap();
    let chunks: Vec<_> = chunks.map(Result::unwrap).collect().await;
    std::fs::write(&path, chunks.concat()).unwrap();

    let refused = member.import_car(&path).await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::Invalid);
    // Spawning checks that the future is `Send`.
    let importer = b.clone();
    let file = path.clone();
    let import = tokio::spawn(async move { importer.import_car(file).await });
    assert_eq!(import.await.unwrap().unwrap(), 2_101);
    assert_eq!(b.import_car(&path).await.unwrap(), 0);
    let cid = oldest.cid().to_string();
    let block = b.block(&cid).await.unwrap().unwrap();
    assert_eq!(kvdb::BlockHash::of(&block), oldest);
    assert_eq!(member.block(&cid).await.unwrap(), None);

    // An export fails instead of leaving out what a purge discards meanwhile.
    let overtaken = a.export_car(None).await.unwrap();
    let key: hoarder::Key = "/first".parse().unwrap();
    let report = copy.purge(key, Duration::from_secs(60)).await.unwrap();
    assert!(report.is_complete());
    assert!(
        overtaken
            .any(|chunk| std::future::ready(chunk.is_err()))
            .await
    );
    for kvdb in [first, second, third] {
        kvdb.close().await.unwrap();
    }
}
