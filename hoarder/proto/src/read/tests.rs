use bytes::Bytes;
use crdt::{Digest, Order, Prefix, ReplicaId, Stamp};
use kvdb_proto::{Patterns, WatchFrom, WatchPut};

use super::*;
use crate::limits::{DOT_PATIENCE, MAX_FORWARDS, MAX_HOLDERS, MAX_REASON_BYTES};
use crate::testing::{assert_pinned, member};
use crate::wire::WireError;

const DOT: Dot = Dot {
    replica: ReplicaId([7; 16]),
    seq: 300,
};
const SECOND: Duration = Duration::from_secs(1);

fn key() -> Key {
    Key::parse("/k").unwrap()
}

fn request(query: Query) -> Request {
    Request::new("d".parse().unwrap(), query)
}

fn cursor() -> WatchCursor {
    format!("0@{DOT}_{DOT}").parse().unwrap()
}

fn from_list() -> WatchOptions {
    WatchOptions::new(Prefix::root()).from(WatchFrom::List)
}

fn update(change: WatchChange, cursor: Option<WatchCursor>) -> WatchUpdate {
    WatchUpdate {
        change: Some(change),
        expiry: None,
        cursor,
    }
}

fn expiring_put() -> WatchUpdate {
    let put = WatchPut {
        key: key(),
        dot: DOT,
        stamp: Stamp(5),
        siblings: 2,
        len: 9,
        value: None,
    };
    WatchUpdate {
        expiry: Expiry::at_unix_ms(7),
        ..update(WatchChange::Put(put), Some(cursor()))
    }
}

/// Runs a search from member 0, which knows holders 1 and 2. `respond` gives each holder's failure,
/// or `None` for silence. Returns the holders tried, the result and the time taken.
fn search(
    request: Request,
    mut respond: impl FnMut(u8) -> Option<FailureKind>,
) -> (Vec<u8>, FailureKind, Duration) {
    let members: Vec<_> = (0..9).map(member).collect();
    let mut now = Duration::ZERO;
    let mut search = HolderSearch::new(members[0], request, now);
    let mut tried = Vec::new();
    loop {
        match search.next(now) {
            Step::Local { .. } => search.failed(ReadFailure::not_holder(members[1..3].to_vec())),
            Step::Remote {
                holder,
                request,
                timeout,
            } => {
                assert!(request.timeout + request.wait < timeout);
                let (number, _) = (0..)
                    .zip(&members)
                    .find(|(_, peer)| **peer == holder)
                    .unwrap();
                tried.push(number);
                match respond(number) {
                    Some(kind) => {
                        now += request.wait;
                        search.failed(kind.because(""));
                    }
                    None => now += timeout,
                }
            }
            Step::Sleep(delay) => now += delay,
            Step::Fail(failure) => return (tried, failure.kind, now),
        }
    }
}

#[test]
fn silent_holders_share_the_deadline() {
    let request = Request {
        timeout: SECOND,
        ..request(Query::Stats)
    };
    assert_eq!(
        search(request, |_| None),
        (vec![1, 2], FailureKind::NotReady, SECOND)
    );
}

#[test]
fn transient_failures_are_retried_and_refusals_end_the_round() {
    let (_, kind, took) = search(request(Query::Stats), |_| Some(FailureKind::Closed));
    assert_eq!((kind, took), (FailureKind::NotReady, DEFAULT_DEADLINE));
    let (tried, kind, _) = search(request(Query::Stats), |n| {
        (n == 1).then_some(FailureKind::TooOld)
    });
    assert_eq!((tried, kind), (vec![1, 2], FailureKind::TooOld));
    let (tried, kind, _) = search(request(Query::Stats), |_| Some(FailureKind::NotHeld));
    assert_eq!((tried, kind), (vec![1], FailureKind::NotHeld));
}

#[test]
fn redirects_are_followed_first_and_bounded() {
    let request = Request {
        timeout: SECOND / 10,
        ..request(Query::Stats)
    };
    let redirect = |n: u8| {
        Some(FailureKind::NotHolder(vec![
            member(0),
            member(n.max(2) + 1),
        ]))
    };
    let (tried, ..) = search(request, redirect);
    assert_eq!(tried, [1, 3, 4, 5, 6, 7][..usize::from(MAX_HOLDERS)]);
}

#[test]
fn wait_for_a_dot_rotates_holders_and_ignores_the_deadline() {
    for (wait, holders) in [
        (Duration::ZERO, vec![1]),
        (DOT_PATIENCE * 3, vec![1, 2, 1, 2]),
    ] {
        let request = Request {
            at: Some(DOT),
            wait,
            timeout: SECOND,
            ..request(Query::Get(key()))
        };
        assert_eq!(
            search(request, |_| Some(FailureKind::NotCovered)),
            (holders, FailureKind::NotCovered, wait)
        );
    }
}

#[test]
fn unsupported_query_names_every_old_holder() {
    assert_eq!(request(Query::Stats).for_version(Version::V1), None);
    let (_, kind, _) = search(request(Query::Stats), |n| {
        Some(FailureKind::Legacy(vec![member(n)]))
    });
    assert_eq!(kind, FailureKind::Legacy(vec![member(1), member(2)]));
}

#[test]
fn watch_resumes_at_its_last_cursor_or_starts_over() {
    for (relist, restart) in [(true, WatchFrom::List), (false, WatchFrom::Now)] {
        let mut watch = WatchResume::new(from_list(), None, relist);
        assert_eq!(watch.query(), Query::Watch(from_list(), None));
        watch.delivered(&update(WatchChange::Listed, Some(cursor())));
        watch.delivered(&WatchUpdate::default());
        let resumed = from_list().from(WatchFrom::Token(cursor().token()));
        assert_eq!(watch.query(), Query::Watch(resumed, Some(cursor())));
        watch.delivered(&update(WatchChange::Reset, None));
        assert_eq!(watch.query(), Query::Watch(from_list().from(restart), None));
    }
}

#[test]
fn second_deletion_is_a_repeat_only_in_the_first_round_after_a_move() {
    let at = |revision: u64| Some(format!("{revision}-{DOT}-{:016x}", 1).parse().unwrap());
    let deletion = |revision| update(WatchChange::Deleted(key()), at(revision));
    let deliver = |watch: &mut WatchResume, update: WatchUpdate| {
        watch.delivered(&update);
        watch.is_repeat(&update)
    };
    let mut watch = WatchResume::new(from_list(), None, true);
    assert!(!deliver(&mut watch, deletion(1)) && !deliver(&mut watch, deletion(2)));
    assert!(watch.interrupted(&FailureKind::Interrupted.because(""), SECOND));
    let position = WatchUpdate {
        cursor: at(7),
        ..WatchUpdate::default()
    };
    deliver(&mut watch, position);
    let repeats = [7, 8, 9].map(|revision| deliver(&mut watch, deletion(revision)));
    assert_eq!(repeats, [true, true, false]);

    assert!(!deliver(&mut watch, expiring_put()) && deliver(&mut watch, expiring_put()));
    deliver(&mut watch, update(WatchChange::Reset, None));
    assert!(!deliver(&mut watch, expiring_put()));
}

#[test]
fn watch_ends_on_a_drop_or_a_recurring_error() {
    let mut watch = WatchResume::new(from_list(), None, true);
    let corrupt = FailureKind::ReadFailed.because("");
    assert!((0..MAX_FORWARDS).all(|_| watch.interrupted(&corrupt, Duration::ZERO)));
    assert!(!watch.interrupted(&corrupt, Duration::ZERO));
    assert!(watch.interrupted(&corrupt, SECOND));
    assert!(!watch.interrupted(&FailureKind::Dropped.because(""), SECOND));
}

/// Decodes a frame, after checking that shorter and longer ones are rejected and that corrupt ones
/// pass the fuzzer's checks.
fn exact<T>(bytes: Bytes, decode: fn(Bytes) -> Result<T, WireError>) -> T {
    assert!((0..bytes.len()).all(|end| decode(bytes.slice(..end)).is_err()));
    assert!(decode([bytes.as_ref(), &[0]].concat().into()).is_err());
    for bit in 0..bytes.len() * 8 {
        let mut flipped = bytes.to_vec();
        flipped[bit / 8] ^= 1 << (bit % 8);
        crate::wire::read_any(&flipped);
    }
    decode(bytes).unwrap()
}

#[test]
fn requests_round_trip_in_both_versions() {
    let plain = ListOptions::new(Prefix::root());
    let full = plain
        .clone()
        .after(Some("/a/b/".parse().unwrap()))
        .limit(0)
        .order(Order::Descending)
        .keys_only()
        .delimiter()
        .conflicts()
        .matching(Patterns::new(["^/a", "b$"]).unwrap());
    let siblings = |authors| Query::Siblings {
        key: key(),
        authors,
    };
    let wait = |holders| Query::Wait {
        dot: DOT,
        holders,
        timeout: SECOND * 3,
    };
    let resumed = from_list().from(WatchFrom::Token(cursor().token()));
    let mut all = Vec::new();
    for query in [
        Query::List(plain),
        Query::List(full),
        Query::Get(key()),
        Query::GetMany([key(), key()].into()),
        siblings(true),
        siblings(false),
        Query::Watch(from_list().keys_only(), None),
        Query::Watch(resumed, Some(cursor())),
        Query::Stats,
        Query::Heads,
        Query::Blocks(40),
        Query::History(key(), 7),
        wait(None),
        wait(Some(2)),
        Query::Drain(true),
        Query::Deletes(crdt::Key::parse("/a").unwrap().into()),
        Query::Deletes(crdt::Prefix::root().into()),
        Query::Purge {
            start: true,
            wait: Duration::from_secs(1),
        },
    ] {
        let v2 = Request {
            stale: true,
            at: Some(DOT),
            wait: DOT_PATIENCE,
            ..request(query)
        };
        for request in v2.clone().for_version(Version::V1).into_iter().chain([v2]) {
            all.push(request.encode());
            assert_eq!(exact(request.encode(), Request::decode), request);
        }
    }
    assert_pinned(&all, "b0ad5c0dae66b68b");
}

#[test]
fn responses_round_trip() {
    let entry = Entry {
        key: key(),
        value: "v".into(),
        len: 9,
        dot: DOT,
        stamp: Stamp(5),
        expiry: Expiry::at_unix_ms(7),
        siblings: 2,
    };
    let stats = DatabaseStats {
        keys: 1,
        digest: Digest(2),
        heads: 3,
        replicas: 4,
        vv_hash: [5; 32],
        revision: 6,
        clock: Stamp(7),
        pending_blocks: 8,
        pending_bytes: 9,
        conflicts: 10,
        ahead_blocks: 11,
        ahead_writer: Some(DOT.replica),
        disk_bytes: 12,
        history_bytes: 13,
        unsafe_bytes: 14,
        log_floor: 15,
    };
    let block = BlockInfo {
        dot: DOT,
        hash: crdt::BlockHash([3; 32]),
        stamp: Stamp(4),
        author: Some(member(1)),
    };
    let records = [
        Record::Item(ListItem::Entry(entry.clone())),
        Record::Item(ListItem::CommonPrefix(Prefix::parse("/a").unwrap())),
        Record::Sibling(Sibling {
            entry,
            author: Some(member(1)),
        }),
        Record::Stats(Box::new(ReplicaStats {
            id: DatabaseId([1; 32]),
            stats,
            ahead_author: Some(member(2)),
        })),
        Record::Head(block),
        Record::Absent,
        Record::Block(DagNode {
            block,
            parents: vec![DOT],
            head: true,
            ops: 2,
            bytes: 300,
        }),
        Record::History(HistoryItem::Put(block, 5)),
        Record::History(HistoryItem::Delete(block)),
        Record::History(HistoryItem::Gap),
        Record::Holder(member(1)),
        Record::Deletes(vec![LocalOp::new(
            "/a".parse().unwrap(),
            crdt::Change::Tombstone,
        )]),
        Record::Purge(member(1), PurgeState::Blocked),
        Record::Update(expiring_put()),
        Record::Update(WatchUpdate {
            change: Some(WatchChange::Deleted(key())),
            ..expiring_put()
        }),
        Record::Update(WatchUpdate::default()),
        Record::Update(update(WatchChange::Deleted(key()), Some(cursor()))),
        Record::Update(update(WatchChange::Listed, Some(cursor()))),
        Record::Update(update(WatchChange::Reset, None)),
    ];
    let failures = [
        FailureKind::Dropped,
        FailureKind::TooManyStreams(3),
        FailureKind::TooManyWatchers(4),
        FailureKind::NotHolder(vec![member(2), member(1)]),
    ];
    let responses = [Response::Started { stale: true }, Response::End]
        .into_iter()
        .chain(records.map(Response::Record))
        .chain(failures.map(|kind| Response::Failed(kind.because("why"))));
    let mut all = Vec::new();
    for response in responses {
        all.extend([Version::V1, Version::V2].map(|it| response.encode(it)));
        assert_eq!(
            exact(response.encode(Version::V2), Response::decode),
            response
        );
    }
    assert_pinned(&all, "033e5d4fd538a0da");
    let long = |count| Response::Failed(FailureKind::Internal.because("€".repeat(count)));
    assert_eq!(
        Response::decode(long(MAX_REASON_BYTES).encode(Version::V2)),
        Ok(long(MAX_REASON_BYTES / 3))
    );
}

#[test]
fn events_within_a_batch_keep_their_mark() {
    use crate::internal::{decode_marked, encode_marked};
    let deleted = update(WatchChange::Deleted(key()), None);
    let mut all = Vec::new();
    for event in [expiring_put(), deleted] {
        let response = kvdb_proto::watch::internal::Marked {
            event: Response::Record(Record::Update(event)),
            ends_batch: false,
        };
        let bytes = encode_marked(&response, Version::V2);
        assert_eq!(exact(bytes.clone(), decode_marked), response);
        let unmarked = response.event.encode(Version::V1);
        assert_eq!(encode_marked(&response, Version::V1), unmarked);
        all.push(bytes);
    }
    assert_pinned(&all, "7d873eee8d18bfef");
}

#[test]
fn version_1_keeps_its_bytes() {
    let get = request(Query::Get(key())).for_version(Version::V1).unwrap();
    assert_eq!(hex::encode(get.encode()), "8801616400004000192710622f6b");
    let v1 = |response: Response| hex::encode(response.encode(Version::V1));
    assert_eq!(
        v1(Response::Record(Record::Update(expiring_put()))),
        format!("89076130622f6b50{}19012c050209f6", "07".repeat(16))
    );
    assert_eq!(
        v1(Response::Failed(
            FailureKind::TooManyWatchers(1).because("w")
        )),
        "8308044177"
    );
}
