//! The file store example.

#[path = "../../../client/examples/files.rs"]
#[expect(dead_code, reason = "the example's main function")]
mod example;

use kvdb_client::{ReadOptions, WriteOptions, new_request};

use super::interleave::{Paused, at_every_pair, at_every_request};
use super::{Result, count, start};
use example::Files;

const CONTENT: &[u8] = b"shared";

fn read(files: &Files, id: &str) -> Result<Option<Vec<u8>>> {
    let mut content = Vec::new();
    Ok(files.download(id, &mut content)?.then_some(content))
}

#[test]
fn large_files_share_chunks_and_survive_a_node_failure() -> Result {
    let (mut cluster, db) = start()?;
    let files = Files(db.clone());
    let [first, second] = ["1", "2"].map(|tail| ("x".repeat(1 << 20) + tail).into_bytes());
    files.upload("first", &first[..])?;
    cluster.kill(0)?;
    files.upload("second", &second[..])?;
    assert_eq!(count(&db, "/chunks"), 3);
    files.remove("second")?;
    files.collect()?;
    assert_eq!(count(&db, "/chunks"), 2);
    assert!(read(&files, "first")? == Some(first));
    assert_eq!(read(&files, "second")?, None);
    files.upload("empty", std::io::empty())?;
    assert_eq!(read(&files, "empty")?, Some(Vec::new()));

    let chunk = db
        .keys("/chunks", &ReadOptions::default())?
        .next()
        .unwrap()?;
    db.put(&chunk, b"other", &WriteOptions::default())?;
    assert!(
        read(&files, "first")
            .unwrap_err()
            .to_string()
            .contains("corrupt")
    );
    Ok(())
}

#[test]
fn upload_survives_a_concurrent_collection() -> Result {
    let (mut cluster, db) = start()?;
    let files = Files(db);
    files.upload("old", CONTENT)?;
    files.remove("old")?;
    cluster.kill(0)?;
    // Each round leaves an unpinned chunk for the next.
    at_every_pair(|collected, uploaded| {
        let id = new_request();
        let name = id.clone();
        let collect = Paused::after(collected, &cluster, |db| Files(db).collect());
        let upload = Paused::after(uploaded, &cluster, move |db| {
            Files(db).upload(&name, CONTENT)
        });
        let returned = (collect.has_returned(), upload.has_returned());
        collect.finish()?;
        assert!(read(&files, &id)?.is_none_or(|content| content == CONTENT));
        upload.finish()?;
        assert_eq!(read(&files, &id)?.unwrap(), CONTENT);
        files.remove(&id)?;
        Ok(returned)
    })
}

#[test]
fn late_writes_neither_damage_nor_restore_files() -> Result {
    let (mut cluster, db) = start()?;
    let files = Files(db.clone());
    cluster.kill(0)?;
    at_every_request(|requests| {
        let old = new_request();
        let new = new_request();
        let id = old.clone();
        let lifecycle = Paused::after(requests, &cluster, move |db| {
            let files = Files(db);
            files.upload(&id, CONTENT)?;
            files.remove(&id)?;
            files.collect()
        });
        if lifecycle.has_returned() {
            return lifecycle.finish().map(|()| true);
        }
        let unknown = lifecycle.abandon();
        files.remove(&old)?;
        files.upload(&new, CONTENT)?;
        unknown.deliver_late()?;
        files.collect()?;
        assert_eq!(read(&files, &new)?.unwrap(), CONTENT);
        assert_eq!(read(&files, &old)?, None);
        files.remove(&old)?;
        files.remove(&new)?;
        Ok(false)
    })?;
    assert_eq!(count(&db, "/"), count(&db, "/removed"));
    Ok(())
}
