//! Files in the embedded API.

use futures::TryStreamExt as _;
use hoarder::{Database, ErrorKind, Kvdb, UndoOptions};
use tokio::io::AsyncReadExt as _;

fn content() -> Vec<u8> {
    (0..=250).cycle().take(1_300_000).collect()
}

async fn read(db: &Database, key: &str) -> Option<Vec<u8>> {
    let open = db.open_file(key, ..).await.unwrap()?;
    let pieces: Vec<_> = open.bytes.try_collect().await.unwrap();
    Some(pieces.concat())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn file_resumes_and_returns_by_undo() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("source");
    let copy = directory.path().join("copy");
    let bytes = content();
    std::fs::write(&path, &bytes).unwrap();
    let kvdb = Kvdb::temporary().trash(true).open().await.unwrap();
    let db = kvdb.database("d").await.unwrap();

    // Reading a directory fails.
    let failing = tokio::fs::File::open(directory.path()).await.unwrap();
    let source = bytes.as_slice().chain(failing);
    db.put_file_from("/a", source).await.unwrap_err();
    let unfinished = db.get_file("/a", &copy).await.unwrap_err();
    assert_eq!(unfinished.kind(), ErrorKind::Unavailable);
    // The future can move to another thread.
    let writer = db.clone();
    let put = tokio::spawn(async move { writer.put_file("/a", path).await });
    assert_eq!(put.await.unwrap().unwrap().resumed, 1 << 20);

    assert_eq!(db.delete_file("/a").await.unwrap().versions, 1);
    assert_eq!(db.get_file("/a", &copy).await.unwrap(), None);
    let undone = db.undo("/a", UndoOptions::default()).await.unwrap();
    assert_eq!(undone.restored, 1);
    db.get_file("/a", &copy).await.unwrap().unwrap();
    assert!(std::fs::read(&copy).unwrap() == bytes);

    let error = db.put("/large", bytes).await.unwrap_err();
    assert!(error.to_string().contains("put_file"), "{error}");
    kvdb.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn file_from_an_edge_replica_reaches_the_fleet() {
    let loopback = ([127, 0, 0, 1], 0).into();
    let member = Kvdb::temporary()
        .found()
        .listen(loopback)
        .open()
        .await
        .unwrap();
    let central = member.database("d").await.unwrap();
    let token = member.invite_replica(&["d"]).await.unwrap();
    let edge = Kvdb::temporary()
        .join(&token)
        .listen(loopback)
        .open()
        .await
        .unwrap();
    let local = edge.database("d").await.unwrap();
    local.put_file_from("/a", &content()[..]).await.unwrap();
    local.synced().await.unwrap();
    assert!(read(&central, "/a").await == Some(content()));

    central.put_file_from("/a", &b"new"[..]).await.unwrap();
    let is_replaced = async || read(&local, "/a").await.filter(|bytes| bytes == b"new");
    harness::embedded::eventually("the new version", is_replaced).await;
    let files: Vec<_> = local.files("/").await.unwrap().try_collect().await.unwrap();
    assert_eq!((files[0].versions.len(), files[0].unfinished.len()), (1, 0));
    edge.close().await.unwrap();
    member.close().await.unwrap();
}
