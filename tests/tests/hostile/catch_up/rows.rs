//! A peer from which the victim fetches rows.

use bytes::Bytes;
use crdt::internal::mirror::{Entry, Listed, Listing, Request, Response, Verdict, Wanted};
use crdt::{DatabaseId, Digest, Head, Sibling, SnapshotHead, VvEntry};
use harness::embedded::{eventually, key};
use kvdb::net::wire::{Frame, HaveEntry};
use kvdb_proto::replication::internal::catch_up::CatchUpFrame;

use super::{Arena, BlockWriter, DOT, HEAD, SyncPeer};

pub(super) const KEY: &str = "/fetched";
pub(super) const VALUE: &str = "the sender's value";

/// The state that a sender claims to have.
pub(super) struct Rows {
    pub(super) head: SnapshotHead,
    /// Ascending.
    pub(super) entries: Vec<Entry>,
}

impl Rows {
    /// A valid copy in which a new writer has put [`VALUE`] at [`KEY`]. Its entries are a writer, a head and a sibling.
    pub(super) fn new(database: DatabaseId) -> Self {
        let block = BlockWriter::new([1; 32], database).next(KEY, VALUE.as_bytes());
        let dot = block.dot();
        let stamp = block.stamp();
        let author = block.author();
        let hash = block.hash();
        let sibling = Sibling::of(&key(KEY), dot, stamp, VALUE.into(), None);
        Self {
            head: SnapshotHead {
                clock: stamp,
                digest: Digest(sibling.check.0),
                keys: 1,
                replicas: 1,
                heads: 1,
                ..HEAD
            },
            entries: vec![
                Entry::Writer(dot.replica, VvEntry { seq: 1, author }),
                Entry::Head(dot, Head { hash, stamp }),
                Entry::Sibling(key(KEY), sibling, 0),
            ],
        }
    }

    pub(super) fn sibling(&mut self) -> &mut Sibling {
        match self.entries.last_mut() {
            Some(Entry::Sibling(_, sibling, _)) => sibling,
            other => panic!("{other:?} is no sibling"),
        }
    }

    fn respond(&self, request: &Request) -> Response {
        let list = |listing: &Listing| {
            let mut entries = self.entries.clone();
            entries.retain(|entry| listing.span.contains(&entry.position()));
            Listed {
                entries,
                ..Listed::default()
            }
        };
        let rest = |wanted: &Wanted| Bytes::from(VALUE).slice(wanted.offset as usize..);
        match request {
            Request::Compare(all) => Response::Verdicts(vec![Verdict::Sparse; all.len()]),
            Request::List(all) => Response::Listed(all.iter().map(list).collect()),
            Request::Values(all) => Response::Pieces(all.iter().map(rest).collect()),
        }
    }
}

/// A request of the victim.
pub(super) struct Asked {
    pub(super) number: u64,
    pub(super) request: Request,
}

pub(super) struct Sender {
    pub(super) peer: SyncPeer,
}

impl Sender {
    /// Claims compacted history that the victim lacks, and opens a view with this head for it. An offer would do only once, because the
    /// victim declines offers after a failed pass.
    pub(super) async fn begin(arena: &Arena, head: SnapshotHead) -> Self {
        let mut peer = SyncPeer::open(&arena.target).await;
        let compacted = HaveEntry {
            replica: DOT.replica,
            seq: 1,
            floor: 1,
        };
        let list = Frame::HaveList {
            database: peer.database,
            entries: vec![compacted],
            last: true,
        };
        peer.send(&list).await;
        let mut sender = Self { peer };
        sender.open_view(head).await;
        sender
    }

    /// Responds to the victim's next request for a view.
    pub(super) async fn open_view(&mut self, head: SnapshotHead) {
        let open = self.peer.take(|frame| match frame {
            CatchUpFrame::Open(number) => Some(number),
            _ => None,
        });
        let number = open.await.expect("a request for a view");
        self.peer
            .send_catch_up(CatchUpFrame::Opened(number, head))
            .await;
    }

    /// The next request, or `None` once the victim has released the view or ended the stream.
    pub(super) async fn next_request(&self) -> Option<Asked> {
        let is_ask = |frame: &CatchUpFrame| matches!(frame, CatchUpFrame::Ask(..));
        let has_request = eventually("a request or the end of the pass", async || {
            self.peer.received(|received| {
                let has_request = received.catch_up.iter().any(is_ask);
                (has_request || received.ended || !received.snapshot.is_empty())
                    .then_some(has_request)
            })
        });
        has_request.await.then_some(())?;
        let asked = self.peer.take(|frame| match frame {
            CatchUpFrame::Ask(number, _, _, request) => Some(Asked { number, request }),
            _ => None,
        });
        asked.await
    }

    /// Responds to a comparison, so that the victim asks for a listing of everything. Returns the number of that request.
    pub(super) async fn skip_to_listing(&mut self) -> u64 {
        let comparison = self.next_request().await.unwrap();
        let verdict = Response::Verdicts(vec![Verdict::Sparse]);
        self.peer
            .send_catch_up(CatchUpFrame::Data(comparison.number, verdict, true))
            .await;
        let listing = self.next_request().await.unwrap();
        assert!(matches!(listing.request, Request::List(_)));
        listing.number
    }

    /// Serves a pass to its end, and lets `tamper` change each response.
    pub(super) async fn serve(&mut self, rows: &Rows, tamper: fn(&mut Response)) {
        while let Some(Asked { number, request }) = self.next_request().await {
            let mut response = rows.respond(&request);
            tamper(&mut response);
            self.peer
                .send_catch_up(CatchUpFrame::Data(number, response, true))
                .await;
        }
    }
}

/// A part of a listing with `count` new keys after those of the parts before it. The listing never ends.
pub(super) fn endless_listing(part: u32, count: u32, value: Option<&Bytes>) -> Response {
    let entry = |part: u32, index: u32| {
        let key = key(&format!("/listed/{part:06}/{index:06}"));
        let checked = value.cloned().unwrap_or(VALUE.into());
        let mut sibling = Sibling::of(&key, DOT, HEAD.clock, checked, None);
        sibling.value = value.cloned();
        Entry::Sibling(key, sibling, 0)
    };
    Response::Listed(vec![Listed {
        rest: Some(entry(part + 1, 0).position()),
        equal: 0,
        entries: (0..count).map(|index| entry(part, index)).collect(),
    }])
}
