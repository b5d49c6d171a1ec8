//! The victim serves a view to a hostile requester.

use crdt::internal::mirror::{Entry, Listing, Request, Response, Span, Wanted};
use crdt::limits::{MAX_UINT, MAX_VALUE_BYTES};
use crdt::{Dot, SnapshotHead, SnapshotId};
use harness::embedded::key;
use kvdb_proto::replication::internal::catch_up::{AnyFrame, CatchUpFrame};

use super::{Arena, DOT, SyncPeer, Violation, assert_banned, compare, span};

/// A peer with a view of the victim's copy.
pub(super) struct Requester {
    pub(super) peer: SyncPeer,
    pub(super) head: SnapshotHead,
}

impl Requester {
    pub(super) async fn open(arena: &Arena) -> Self {
        let mut peer = SyncPeer::open(&arena.target).await;
        peer.send_catch_up(CatchUpFrame::Open(1)).await;
        let opened = peer.take(|frame| match frame {
            CatchUpFrame::Opened(1, head) => Some(head),
            _ => None,
        });
        let head = opened.await.expect("a view");
        Self { peer, head }
    }

    /// The frames of the response, or the name of the refusal.
    pub(super) async fn ask(
        &mut self,
        budget: usize,
        request: Request,
    ) -> Result<Vec<Response>, String> {
        let ask = CatchUpFrame::Ask(2, self.head.id, budget, request);
        self.peer.send_catch_up(ask).await;
        let mut responses = Vec::new();
        loop {
            match self.peer.take(Some).await.expect("a response") {
                CatchUpFrame::Data(2, response, is_last) => {
                    responses.push(response);
                    if is_last {
                        return Ok(responses);
                    }
                }
                CatchUpFrame::Refused(2, reason) => return Err(format!("{reason:?}")),
                _ => {}
            }
        }
    }

    /// The view's entries, without values.
    pub(super) async fn entries(&mut self) -> Vec<Entry> {
        let mut entries = Vec::new();
        for response in self.ask(1 << 20, list(Span::ALL)).await.unwrap() {
            let Response::Listed(all) = response else {
                panic!("{response:?} is no listing");
            };
            entries.extend(all.into_iter().flat_map(|it| it.entries));
        }
        entries
    }
}

fn list(span: Span) -> Request {
    Request::List(vec![Listing {
        span,
        mirrored: Vec::new(),
        omitted: None,
    }])
}

/// Puts a value of the largest size, and returns the request for all of it.
pub(super) async fn put_large_value(arena: &Arena) -> Wanted {
    let put = arena.victim.put("/large", vec![7; MAX_VALUE_BYTES], "");
    assert_eq!(put.unwrap().status, 200);
    let entries = Requester::open(arena).await.entries().await;
    let wanted = entries.into_iter().find_map(|entry| match entry {
        Entry::Sibling(key, sibling, _) if key.as_str() == "/large" => Some(Wanted {
            key,
            dot: sibling.dot,
            offset: 0,
            len: sibling.len,
        }),
        _ => None,
    });
    wanted.unwrap()
}

fn size(responses: &[Response]) -> usize {
    responses.iter().map(Response::size_hint).sum()
}

#[tokio::test(flavor = "multi_thread")]
async fn response_is_bounded_whatever_its_budget() {
    let arena = Arena::new();
    let large = put_large_value(&arena).await;
    arena.withstand("budgets", 64, async {
        let mut requester = Requester::open(&arena).await;
        let gibibyte = Request::Values(vec![large; 1_024]);
        let most = requester.ask(usize::MAX >> 1, gibibyte.clone()).await;
        let bytes = size(&most.unwrap());
        assert!((1 << 20..3 << 20).contains(&bytes), "{bytes} bytes");
        for request in [gibibyte, list(Span::ALL)] {
            let bytes = size(&requester.ask(0, request).await.unwrap());
            assert!((1..1_000).contains(&bytes), "{bytes} bytes");
        }
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn spans_between_arbitrary_positions_get_a_response() {
    let arena = Arena::new();
    let mut positions = vec![vec![], vec![5]];
    for section in 0..5 {
        let tails: [&[u8]; 5] = [b"", b"\0", b"/of\0\xff", b"/of/\xc3", &[0xff; 1_049]];
        positions.extend(tails.map(|tail| [&[section], tail].concat()));
    }
    positions.sort();
    arena.withstand("spans", 64, async {
        let mut requester = Requester::open(&arena).await;
        for (index, start) in positions.iter().enumerate().take(positions.len() - 1) {
            let spans: Vec<_> = positions[index + 1..]
                .iter()
                .map(|end| span(start, end))
                .collect();
            let verdicts = requester.ask(1, compare(spans.clone(), 4_096)).await;
            assert_eq!(size(&verdicts.unwrap()), spans.len(), "from {start:?}");
            let listing = |span| Listing {
                span,
                // A response has a bit for only eight hashes.
                mirrored: vec![0; 8],
                omitted: Some(vec![0; 8]),
            };
            let listings = Request::List(spans.into_iter().map(listing).collect());
            assert!(size(&requester.ask(1 << 20, listings).await.unwrap()) > 0);
        }
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_beyond_the_view_are_refused() {
    let arena = Arena::new();
    let large = put_large_value(&arena).await;
    let last = Dot {
        seq: MAX_UINT,
        ..DOT
    };
    let missing = [
        Wanted {
            key: key("/missing"),
            ..large.clone()
        },
        Wanted {
            dot: last,
            ..large.clone()
        },
        Wanted {
            offset: u32::MAX,
            ..large
        },
    ];
    arena.withstand("requests beyond the view", 64, async {
        let mut owner = Requester::open(&arena).await;
        let mut thief = Requester {
            peer: SyncPeer::open(&arena.target).await,
            head: owner.head,
        };
        assert_eq!(thief.ask(1, list(Span::ALL)).await, Err("Expired".into()));
        for wanted in missing {
            let mut requester = Requester::open(&arena).await;
            let response = requester.ask(1, Request::Values(vec![wanted])).await;
            assert_eq!(response, Err("Unable".into()));
        }
        // The refusals have not ended the view for its other requesters.
        assert!(!owner.entries().await.is_empty());
        owner.head.id = SnapshotId {
            view: MAX_UINT,
            ..owner.head.id
        };
        assert_eq!(owner.ask(1, list(Span::ALL)).await, Err("Expired".into()));
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn opening_views_is_rate_limited() {
    let arena = Arena::new();
    let open = |number| AnyFrame::CatchUp(arena.target.database, CatchUpFrame::Open(number));
    assert_banned(
        &arena,
        &[Violation::of("requests per second", (0..1_000).map(open))],
    );
}
