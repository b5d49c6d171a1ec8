//! The rules on a map in memory.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;

use bytes::Bytes;
use crdt::internal::WriteOp;
use crdt::{Dot, Key, Prefix, Stamp, WallTime};
use futures::{FutureExt as _, Stream, StreamExt as _, stream};
use kvdb_db::internal::write_op_of;
use kvdb_db::{Entry, Op};
use kvdb_proto::PeerId;
use kvdb_proto::internal::trash::{Extent, LossKind, Queue, TrashedValue, UndoChoice};
use sha2::{Digest as _, Sha256};

use super::head::Head;
use super::*;

#[derive(Default)]
struct State {
    rows: BTreeMap<Key, Entry>,
    trash: Vec<TrashedValue>,
    revision: u64,
    random: u64,
    /// Runs just before the next batch with a condition.
    rival: Option<Box<dyn FnOnce()>>,
}

#[derive(Clone)]
struct Memory {
    uploader: Uploader,
    state: Rc<RefCell<State>>,
}

impl FileStore for Memory {
    type Error = FileError;
    type Entries = stream::Iter<std::vec::IntoIter<Result<Entry, FileError>>>;

    fn uploader(&self) -> Uploader {
        self.uploader
    }

    fn random(&self) -> u64 {
        let mut state = self.state.borrow_mut();
        state.random += 1;
        state.random
    }

    async fn scan(&self, scan: Scan) -> Result<Self::Entries, FileError> {
        let mut rows: Vec<_> = self.state.borrow().rows.values().cloned().collect();
        rows.retain(|row| scan.prefix.covers(&row.key) && Some(&row.key) > scan.after.as_ref());
        Ok(stream::iter(rows.into_iter().map(Ok).collect::<Vec<_>>()))
    }

    async fn get(&self, key: &Key) -> Result<Option<Entry>, FileError> {
        Ok(self.state.borrow().rows.get(key).cloned())
    }

    async fn write(&self, ops: Vec<Op>) -> Result<Option<Dot>, FileError> {
        let mut ops: Vec<_> = ops.into_iter().map(write_op_of).collect();
        let is_conditional = ops.iter().any(WriteOp::is_conditional);
        let rival = self.state.borrow_mut().rival.take_if(|_| is_conditional);
        if let Some(rival) = rival {
            rival();
        }
        let state = &mut *self.state.borrow_mut();
        for op in ops.iter().filter(|op| op.is_conditional()) {
            if state.rows.contains_key(&op.key) != op.if_expiry.is_some() {
                return Err(FileError::Changed(op.key.clone()));
            }
        }
        ops.retain(|op| op.seen.is_none());
        state.revision += 1;
        let dot = format!("{:032}-{}", 0, state.revision).parse().unwrap();
        for op in ops {
            let old = state.rows.remove(&op.key);
            state.trash.extend(old.map(|old| TrashedValue {
                key: old.key,
                dot: old.dot,
                stamp: old.stamp,
                len: old.len,
                value: Some(old.value),
                kind: LossKind::Deleted,
                remover: None,
                lost_at: WallTime(state.revision),
                revision: state.revision,
                request: 0,
                extent: Extent::Batch,
                queue: Queue::ALL[0],
            }));
            if let Some(value) = op.action.value() {
                let entry = Entry {
                    key: op.key.clone(),
                    value: value.clone(),
                    len: value.len().try_into().unwrap(),
                    dot,
                    stamp: Stamp(state.revision),
                    expiry: None,
                    siblings: 1,
                };
                state.rows.insert(op.key.clone(), entry);
            }
        }
        Ok(Some(dot))
    }

    async fn confirm(&self, _: &FileKey) -> Result<(), FileError> {
        Ok(())
    }

    async fn admit(&self, _: &FileKey, _: u64, _: bool) -> Result<(), FileError> {
        Ok(())
    }

    async fn compute<T>(&self, work: impl FnOnce() -> T) -> Result<T, FileError> {
        Ok(work())
    }

    fn is_condition_failure(error: &FileError) -> bool {
        matches!(error, FileError::Changed(_))
    }

    fn before_head(error: FileError) -> FileError {
        error
    }

    fn after_head(error: FileError) -> FileError {
        error
    }
}

impl TrashStore for Memory {
    async fn lost_values(&self, key: &Key) -> Result<Vec<TrashedValue>, FileError> {
        let mut lost = self.state.borrow().trash.clone();
        lost.retain(|lost| lost.key == *key);
        Ok(lost)
    }
}

fn run<T>(future: impl Future<Output = T>) -> T {
    future.now_or_never().unwrap()
}

fn random_owner() -> Owner {
    Owner::node(PeerId::random(), &[])
}

fn file(key: &str) -> FileKey {
    FileKey::new(key.parse().unwrap()).unwrap()
}

/// Two and a half chunks, each with its own byte.
fn content(fills: [u8; 3]) -> Vec<u8> {
    let mut bytes = fills.map(|fill| vec![fill; CHUNK_BYTES]).concat();
    bytes.truncate(5 * CHUNK_BYTES / 2);
    bytes
}

fn source(bytes: &[u8]) -> impl Stream<Item = Result<Bytes, FileError>> + Unpin + use<> {
    let pieces = bytes.chunks(300_000).map(Bytes::copy_from_slice);
    stream::iter(pieces.map(Ok).collect::<Vec<_>>())
}

impl Memory {
    fn new() -> Self {
        Self {
            uploader: Uploader::Quorum(random_owner()),
            state: Rc::default(),
        }
    }

    fn at(&self, uploader: Uploader) -> Self {
        Self {
            uploader,
            ..self.clone()
        }
    }

    fn other_node(&self) -> Self {
        self.at(Uploader::Node(random_owner()))
    }

    fn put(&self, key: &str, bytes: &[u8]) -> Uploaded {
        run(put(self, &file(key), Put::default(), source(bytes))).unwrap()
    }

    /// Puts `/a`, and runs `meanwhile` before the source ends.
    fn put_around(
        &self,
        resume: Option<Resume>,
        bytes: &[u8],
        meanwhile: impl FnOnce(),
    ) -> Result<Uploaded, FileError> {
        let end = stream::once(Box::pin(async {
            meanwhile();
            Ok(Bytes::new())
        }));
        let length = None;
        let source = source(bytes).chain(end);
        run(put(self, &file("/a"), Put { length, resume }, source))
    }

    fn interrupt(&self, bytes: &[u8]) -> Resume {
        let cut = source(bytes).chain(stream::iter([Err(FileError::TooLarge)]));
        run(put(self, &file("/a"), Put::default(), cut)).unwrap_err();
        run(prepare(self, &file("/a"), Some(bytes.len() as u64))).unwrap()[0]
    }

    fn range(&self, key: &str, range: Range<u64>) -> Result<Vec<u8>, FileError> {
        let (_, mut download) = run(find(self, &file(key), None, |_| range.clone()))?;
        let mut all = Vec::new();
        while let Some(bytes) = run(download.next())? {
            all.extend_from_slice(&bytes);
        }
        Ok(all)
    }

    fn has(&self, key: &str, bytes: &[u8]) -> bool {
        self.range(key, 0..u64::MAX).is_ok_and(|read| read == bytes)
    }

    /// Whether `/a` has exactly the whole versions with these contents, latest first.
    fn has_versions(&self, fills: &[[u8; 3]]) -> bool {
        let hash = |fills: &[u8; 3]| <[u8; 32]>::from(Sha256::digest(content(*fills)));
        let versions = self.info().versions.into_iter();
        versions
            .map(|version| version.sha256)
            .eq(fills.iter().map(hash))
    }

    fn remove(&self, removal: Removal) -> [usize; 3] {
        let removed = run(remove(self, &file("/a"), removal)).unwrap();
        [removed.versions, removed.unfinished, removed.kept]
    }

    fn info(&self) -> FileInfo {
        let page = run(list(self, Prefix::root(), None, 1));
        page.unwrap().files.remove(0)
    }

    fn keys(&self) -> Vec<Key> {
        self.state.borrow().rows.keys().cloned().collect()
    }

    fn undo(&self, overwrite: bool) -> Restored {
        let mut heads = self.state.borrow().trash.clone();
        heads.retain(|lost| FileKey::of_head(&lost.key).is_some());
        let lost = LostFile::choose(file("/a"), heads, UndoChoice::Last);
        let mode = RestoreMode {
            overwrite,
            is_dry_run: false,
        };
        run(restore(self, &lost, mode)).unwrap()
    }
}

#[test]
fn keys_and_head_have_the_documented_format() {
    let store = Memory::new();
    store.put("/a", b"abc");
    let head = "/a/kvdb-file-00000000000000000000000000000001";
    let half = "ba7816bf8f01cfea414140de5dae2223";
    let keys = store.keys();
    assert_eq!(keys[0].as_str(), head);
    assert_eq!(keys[1].as_str(), format!("{head}/00000000-{half}"));
    let value = store.state.borrow().rows[&keys[0]].value.clone();
    assert_eq!(
        hex::encode(&value),
        format!("6b76646266696c65010000000000000003{half}b00361a396177a9cb410ff61f20015ad{half}")
    );
    assert!((0..value.len()).all(|length| Head::decode(&value[..length]).is_none()));
}

#[test]
fn every_length_and_range_reads_back() {
    let store = Memory::new();
    let bytes: Vec<u8> = (0..=250).cycle().take(2 * CHUNK_BYTES + 1).collect();
    for length in [0, 1, CHUNK_BYTES, bytes.len()] {
        let uploaded = store.put("/a", &bytes[..length]);
        assert_eq!(uploaded.sha256[..], Sha256::digest(&bytes[..length])[..]);
        assert!(store.has("/a", &bytes[..length]));
        assert_eq!(store.keys().len(), 1 + length.div_ceil(CHUNK_BYTES));
    }
    let edges = [0, 1, CHUNK_BYTES - 1, CHUNK_BYTES, bytes.len()];
    for (at, start) in edges.into_iter().enumerate() {
        for end in &edges[at..] {
            let read = store.range("/a", start as u64..*end as u64);
            assert!(read.unwrap() == bytes[start..*end], "{start}..{end}");
        }
    }
}

#[test]
fn nested_files_and_ordinary_keys_are_independent() {
    let store = Memory::new();
    let longest = format!("/{}", "k".repeat(MAX_FILE_KEY_BYTES - 1));
    let names = ["/a/b", "/a", "/a/my-kvdb-file-1", &longest];
    for name in names {
        store.put(name, name.as_bytes());
    }
    let plain = ["/a", "/a/file-1", "/a/kvdb-file-1", "/a/z"].map(|key| Key::parse(key).unwrap());
    let puts = plain.clone().map(|key| Op::put(key, "plain"));
    run(store.write(puts.into())).unwrap();
    let mut listed = Vec::new();
    let mut after = None;
    while listed.is_empty() || after.is_some() {
        let page = run(list(&store, Prefix::root(), after, 1)).unwrap();
        listed.extend(page.files.iter().map(|info| info.key.to_string()));
        after = page.next;
    }
    assert_eq!(listed, names);
    assert_eq!(store.remove(Removal::Everything), [1, 0, 0]);
    assert!(store.has("/a/b", b"/a/b") && store.has(&longest, longest.as_bytes()));
    assert!(plain.iter().all(|key| store.keys().contains(key)));
    for refused in [longest + "k", "/a/kvdb-file-1/b".to_owned()] {
        assert!(FileKey::new(refused.parse().unwrap()).is_err());
    }
}

#[test]
fn overwritten_or_deleted_chunk_fails_every_read_of_it() {
    let store = Memory::new();
    store.put("/a", &content([1, 2, 3]));
    let second = store.keys()[2].clone();
    run(store.write(vec![Op::put(second.clone(), vec![9; CHUNK_BYTES])])).unwrap();
    let within = CHUNK_BYTES as u64 + 5;
    for range in [0..u64::MAX, within..within + 1] {
        let error = store.range("/a", range).map(drop).unwrap_err();
        assert!(matches!(error, FileError::Corrupt { .. }), "{error}");
    }
    run(store.write(vec![Op::delete(second)])).unwrap();
    let error = store.range("/a", 0..1).unwrap_err();
    assert!(matches!(error, FileError::Incomplete(_)), "{error}");
    assert!(store.info().unfinished[0].is_damaged);
}

#[test]
fn overlapping_puts_keep_both_versions_until_the_next() {
    let store = Memory::new();
    let later = content([1, 2, 3]);
    let overlapping = || drop(store.put("/a", b"earlier"));
    store.put_around(None, &later, overlapping).unwrap();
    assert_eq!(store.info().versions.len(), 2);
    assert!(store.has("/a", &later));
    store.put("/a", b"next");
    assert_eq!(store.keys().len(), 2);
}

#[test]
fn only_a_forced_removal_deletes_the_upload_of_another_node() {
    let store = Memory::new();
    store.interrupt(&content([1, 2, 3]));
    store.other_node().interrupt(&content([4, 5, 6]));
    let error = store.range("/a", 0..1).unwrap_err();
    assert!(matches!(error, FileError::Unfinished(_)), "{error}");
    store.put("/a", b"v");
    assert_eq!(store.remove(Removal::Versions), [1, 0, 2]);
    store.put("/a", b"v");
    assert_eq!(store.remove(Removal::OwnUnfinished), [0, 1, 1]);
    assert_eq!(run(prepare(&store, &file("/a"), Some(9 << 20))), Ok(vec![]));
    assert_eq!(store.remove(Removal::Unfinished), [0, 1, 0]);
    assert!(store.has("/a", b"v"));
}

#[test]
fn resume_needs_the_same_start_and_can_be_repeated() {
    let store = Memory::new();
    let bytes = content([1, 2, 3]);
    let offer = store.interrupt(&bytes);
    let (start, rest) = bytes.split_at(2 * CHUNK_BYTES);
    assert_eq!(offer.offset, start.len() as u64);
    assert_eq!(offer.sha256[..], Sha256::digest(start)[..]);
    let sha256 = [0; 32];
    let refused = store.put_around(Some(Resume { sha256, ..offer }), rest, || ());
    assert_eq!(refused, Err(FileError::CannotResume(offer.id)));
    for _ in 0..2 {
        store.put_around(Some(offer), rest, || ()).unwrap();
        assert!(store.has("/a", &bytes));
    }
}

#[test]
fn second_resumer_with_another_source_gets_its_own_version() {
    let store = Memory::new();
    let offer = Some(store.interrupt(&content([1, 2, 3])));
    let first = || drop(store.put_around(offer, &vec![3; CHUNK_BYTES / 2], || ()));
    store
        .put_around(offer, &vec![4; CHUNK_BYTES / 2], first)
        .unwrap();
    assert!(store.has_versions(&[[1, 2, 4], [1, 2, 3]]));
    assert_eq!(store.keys().len(), 8);
}

#[test]
fn failed_upload_keeps_the_old_version() {
    let store = Memory::new();
    store.put("/a", b"old");
    let abort = || assert_eq!(store.remove(Removal::OwnUnfinished), [0, 1, 0]);
    let aborted = store.put_around(None, &content([1, 2, 3]), abort);
    assert!(matches!(aborted, Err(FileError::UploadTaken(_))));
    for length in [2, 4, MAX_FILE_BYTES + 1] {
        let announced = Put {
            length: Some(length),
            resume: None,
        };
        run(put(&store, &file("/a"), announced, source(b"abc"))).unwrap_err();
    }
    assert!(store.has("/a", b"old"));
}

#[test]
fn undo_restores_only_whole_versions() {
    let store = Memory::new();
    let bytes = content([1, 2, 3]);
    store.interrupt(&bytes);
    store.remove(Removal::OwnUnfinished);
    assert_eq!(store.undo(false), Restored::NothingLost);
    store.put("/a", &bytes);
    store.put("/a", b"new");
    assert_eq!(store.undo(false), Restored::HasVersion);
    assert_eq!(store.undo(true), Restored::Written);
    assert!(store.has("/a", &bytes) && store.info().versions.len() == 1);
    store.remove(Removal::Versions);
    assert_eq!(store.undo(false), Restored::Written);
    assert_eq!(store.undo(false), Restored::Unchanged);
    store.remove(Removal::Versions);
    store.state.borrow_mut().trash.pop();
    assert_eq!(store.undo(false), Restored::NotWhole);
    assert_eq!(store.keys(), []);
}

#[test]
fn removal_of_an_upload_just_before_its_head_keeps_the_old_version() {
    let store = Memory::new();
    store.put("/a", b"old");
    let other = store.clone();
    let rival = move || assert_eq!(other.remove(Removal::OwnUnfinished), [0, 1, 0]);
    store.state.borrow_mut().rival = Some(Box::new(rival));
    store
        .put_around(None, &content([1, 2, 3]), || ())
        .unwrap_err();
    assert!(store.has("/a", b"old"));
}

#[test]
fn removal_of_an_upload_that_has_just_finished_deletes_nothing() {
    let store = Memory::new();
    let bytes = content([1, 2, 3]);
    let resume = store.interrupt(&bytes);
    let other = store.clone();
    let rest = bytes[2 * CHUNK_BYTES..].to_vec();
    let rival = move || drop(other.put_around(Some(resume), &rest, || ()).unwrap());
    store.state.borrow_mut().rival = Some(Box::new(rival));
    run(remove(&store, &file("/a"), Removal::OwnUnfinished)).unwrap_err();
    assert!(store.has("/a", &bytes));
}

#[test]
fn resumer_that_loses_the_race_for_the_head_keeps_its_content() {
    let both = [[1, 2, 4], [1, 2, 3]];
    for (fill, versions) in [(4, &both[..]), (3, &both[1..])] {
        let store = Memory::new();
        let resume = Some(store.interrupt(&content([1, 2, 3])));
        let other = store.clone();
        let rest = vec![3; CHUNK_BYTES / 2];
        let rival = move || drop(other.put_around(resume, &rest, || ()).unwrap());
        store.state.borrow_mut().rival = Some(Box::new(rival));
        store
            .put_around(resume, &vec![fill; CHUNK_BYTES / 2], || ())
            .unwrap();
        assert!(store.has_versions(versions));
        assert_eq!(store.keys().len(), 4 * versions.len());
    }
}

#[test]
fn retry_of_a_finished_resume_keeps_a_concurrent_version() {
    let store = Memory::new();
    let resume = store.interrupt(&content([1, 2, 3]));
    let overlapping = || drop(store.put("/a", b"concurrent"));
    store.put_around(Some(resume), b"end", overlapping).unwrap();
    store.put_around(Some(resume), b"end", || ()).unwrap();
    assert_eq!(store.info().versions.len(), 2);
}

#[test]
fn retry_adopts_a_short_last_chunk_only_at_the_announced_length() {
    for bytes in [b"small".to_vec(), content([1, 2, 3])] {
        let store = Memory::new();
        store.put("/a", &bytes);
        let head = store.keys().remove(0);
        run(store.write(vec![Op::delete(head)])).unwrap();
        let total = bytes.len() as u64;
        let longer = run(prepare(&store, &file("/a"), Some(total + 1))).unwrap();
        assert!(longer.iter().all(|offer| offer.offset < total));
        let offer = run(prepare(&store, &file("/a"), Some(total))).unwrap()[0];
        assert_eq!(offer.offset, total);

        let resume = Some(offer);
        let refused = store.put_around(resume, b"more", || ());
        assert_eq!(refused, Err(FileError::CannotResume(offer.id)));
        let length = Some(total);
        run(put(
            &store,
            &file("/a"),
            Put { length, resume },
            source(b""),
        ))
        .unwrap();
        assert!(store.has("/a", &bytes) && store.info().unfinished.is_empty());
    }
}

#[test]
fn undo_restores_concurrent_versions_in_their_order() {
    let store = Memory::new();
    let both = [[1, 2, 3], [4, 5, 6]];
    let overlapping = || drop(store.put("/a", &content(both[1])));
    store
        .put_around(None, &content(both[0]), overlapping)
        .unwrap();
    // The second removal loses heads that were written together.
    for _ in 0..2 {
        store.remove(Removal::Versions);
        assert_eq!(store.undo(false), Restored::Written);
        assert!(store.has_versions(&both));
        assert_eq!(store.undo(false), Restored::Unchanged);
    }
    store.remove(Removal::Versions);
    let is_kept = |lost: &TrashedValue| lost.value.as_ref().unwrap()[0] != 4;
    store.state.borrow_mut().trash.retain(is_kept);
    assert_eq!(store.undo(false), Restored::WrittenInPart);
    assert!(store.has_versions(&both[..1]));
}

#[test]
fn undo_repairs_a_damaged_version_instead_of_restoring_an_earlier_one() {
    let store = Memory::new();
    store.put("/a", b"earlier");
    store.put("/a", &content([1, 2, 3]));
    let keys = store.keys();
    let damage = || {
        let deletes = keys[1..3].iter().cloned().map(Op::delete);
        run(store.write(deletes.collect())).unwrap();
    };
    damage();
    assert_eq!(store.undo(false), Restored::Written);
    assert!(store.has("/a", &content([1, 2, 3])) && store.keys() == keys);

    store.state.borrow_mut().trash.clear();
    damage();
    store.state.borrow_mut().trash.pop();
    assert_eq!(store.undo(false), Restored::NotWhole);
    assert_eq!(store.keys().len(), 2);
}

#[test]
fn undo_repairs_a_version_beside_a_whole_one_only_with_overwrite() {
    let store = Memory::new();
    let both = [[1, 2, 3], [4, 5, 6]];
    let overlapping = || drop(store.put("/a", &content(both[1])));
    let later = store.put_around(None, &content(both[0]), overlapping);
    let prefix = format!("/a/kvdb-file-{}/", later.unwrap().id);
    let mut keys = store.keys().into_iter();
    let chunk = keys.find(|key| key.as_str().starts_with(&prefix)).unwrap();
    run(store.write(vec![Op::delete(chunk)])).unwrap();
    assert_eq!(store.undo(false), Restored::HasVersion);
    assert!(store.has_versions(&both[1..]));
    assert_eq!(store.undo(true), Restored::Written);
    assert!(store.has_versions(&both));
}

#[test]
fn call_without_a_quorum_has_no_conditions_and_its_own_uploads() {
    let elsewhere = Memory::new();
    let member = random_owner();
    let reads_stale = true;
    let alone = elsewhere.at(Uploader::NoQuorum {
        member,
        reads_stale,
    });
    alone.state.borrow_mut().rival = Some(Box::new(|| panic!("a write has a condition")));
    alone.put("/a", b"v");
    alone.interrupt(&content([1, 2, 3]));
    elsewhere.interrupt(&content([4, 5, 6]));
    assert_eq!(alone.remove(Removal::OwnUnfinished), [0, 1, 1]);
    assert_eq!(alone.remove(Removal::Versions), [1, 0, 1]);

    alone.state.borrow_mut().rival = None;
    alone.interrupt(&content([1, 2, 3]));
    assert_eq!(elsewhere.remove(Removal::OwnUnfinished), [0, 1, 1]);
    elsewhere.interrupt(&content([4, 5, 6]));
    let with_quorum = alone.at(Uploader::Quorum(member));
    assert_eq!(with_quorum.remove(Removal::OwnUnfinished), [0, 2, 0]);
}
