use crdt::VersionVector;

use super::super::pulls::{Pulls, Supplier};
use super::blocks;
use crate::limits::replication::{MAX_SYNC_GAP, REPORT_INTERVAL};
use crate::replication::Moment;
use crate::replication::sync::SessionId;

const GRACE: Moment = Moment::from_millis(500);

#[derive(Default)]
struct Peer {
    reported: VersionVector,
    is_moving: bool,
    is_reader: bool,
}

/// A pull that has begun.
#[derive(Debug, PartialEq, Eq)]
struct Pulled {
    peer: u64,
    at: Moment,
}

/// A node whose sessions have the ids of their index in `peers`.
#[derive(Default)]
struct Puller {
    pulls: Pulls,
    local: VersionVector,
    peers: Vec<Peer>,
    /// The authors of the missing blocks are in the middle of a large frame.
    is_arriving: bool,
    now: Moment,
}

impl Puller {
    /// A node without blocks, to which each of the peers has just reported this many blocks of one writer.
    fn behind(peers: usize, seq: u64) -> Self {
        let mut puller = Self::default();
        puller.peers.resize_with(peers, || Peer {
            reported: blocks(&[seq]),
            ..Peer::default()
        });
        puller.pulls.reported(puller.now);
        puller
    }

    fn check(&mut self) -> Option<u64> {
        let suppliers = self.peers.iter().zip(0..).map(|(peer, id)| Supplier {
            session: SessionId(id),
            missing: peer.reported.beyond(&self.local),
            is_moving: peer.is_moving,
            is_reader: peer.is_reader,
        });
        let suppliers: Vec<_> = suppliers.filter(|it| !it.missing.is_empty()).collect();
        let chosen = self
            .pulls
            .check(&self.local, &suppliers, |_| self.is_arriving, self.now);
        chosen.map(|session| session.0)
    }

    /// Runs the checks that are due within this time, and returns the pulls that they begin.
    fn pass(&mut self, time: Moment) -> Vec<Pulled> {
        let end = self.now + time;
        let mut pulled = Vec::new();
        while let Some(at) = self.pulls.due.filter(|at| *at <= end) {
            self.now = at;
            pulled.extend(self.check().map(|peer| Pulled { peer, at }));
        }
        self.now = end;
        pulled
    }
}

fn pulled(peer: u64, millis: u64) -> Pulled {
    let at = Moment::from_millis(millis);
    Pulled { peer, at }
}

fn seconds(seconds: u64) -> Moment {
    Moment::from_secs(seconds)
}

#[test]
fn reported_block_is_pulled_from_one_peer_after_the_grace_period() {
    let mut puller = Puller::behind(3, 1);
    assert_eq!(puller.pass(seconds(2)), [pulled(0, 500)]);
    assert!(puller.pulls.is_from(SessionId(0)) && !puller.pulls.is_from(SessionId(1)));
    puller.local = blocks(&[1]);
    assert_eq!(puller.pass(seconds(1)), []);
    assert!(!puller.pulls.is_from(SessionId(0)));
    assert_eq!(puller.pulls.due, None);
}

#[test]
fn blocks_that_arrive_in_time_are_never_pulled_although_the_peer_stays_ahead() {
    let mut puller = Puller::behind(1, 1);
    for seq in 1..100 {
        assert_eq!(puller.pass(GRACE * 4 / 5), []);
        puller.local = blocks(&[seq]);
        puller.peers[0].reported = blocks(&[seq + 1]);
        puller.pulls.reported(puller.now);
    }
}

#[test]
fn more_reports_neither_shorten_nor_extend_the_grace_period() {
    let mut puller = Puller::behind(1, 1);
    let mut all = Vec::new();
    for _ in 0..100 {
        all.extend(puller.pass(Moment::from_millis(10)));
        puller.pulls.reported(puller.now);
    }
    assert_eq!(all, [pulled(0, 500)]);
}

#[test]
fn blocks_that_a_new_session_reveals_are_pulled_at_once() {
    let mut puller = Puller::behind(2, 9);
    puller.pulls.met(&blocks(&[9]), puller.now);
    assert_eq!(puller.pass(seconds(1)), [pulled(0, 0)]);
}

#[test]
fn block_in_a_large_frame_from_its_author_is_not_pulled() {
    let mut puller = Puller::behind(1, 1);
    puller.is_arriving = true;
    assert_eq!(puller.pass(seconds(20)), []);
    puller.is_arriving = false;
    assert_eq!(puller.pass(GRACE), [pulled(0, 20_500)]);
}

#[test]
fn writer_is_preferred_to_a_reader_until_it_fails() {
    let mut puller = Puller::behind(2, 1);
    puller.peers[0].is_reader = true;
    assert_eq!(puller.pass(seconds(3)), [pulled(1, 500), pulled(0, 2_500)]);
}

#[test]
fn timeout_doubles_with_each_peer_that_delivers_nothing() {
    let mut puller = Puller::behind(6, 1);
    let starts = [500, 2_500, 6_500, 14_500, 30_500, 46_500];
    let expected: Vec<_> = (0..)
        .zip(starts)
        .map(|(peer, at)| pulled(peer, at))
        .collect();
    assert_eq!(puller.pass(seconds(47)), expected);
}

#[test]
fn completed_pull_resets_the_timeout() {
    let mut puller = Puller::behind(2, 1);
    assert_eq!(puller.pass(seconds(3)).len(), 2);
    puller.local = blocks(&[1]);
    puller.pass(seconds(7));
    for peer in &mut puller.peers {
        peer.reported = blocks(&[2]);
    }
    puller.pulls.reported(puller.now);
    assert_eq!(
        puller.pass(seconds(3)),
        [pulled(0, 10_500), pulled(1, 12_500)]
    );
}

#[test]
fn pull_that_makes_progress_keeps_its_peer_but_not_for_ever() {
    for is_moving in [false, true] {
        let mut puller = Puller::behind(2, u64::MAX);
        puller.peers[0].is_moving = is_moving;
        let mut all = Vec::new();
        for second in 0..=MAX_SYNC_GAP.as_secs() {
            if !is_moving {
                puller.local = blocks(&[second]);
                puller.pulls.met(&blocks(&[second + 1]), puller.now);
            }
            all.extend(puller.pass(seconds(1)));
        }
        let [first, second] = &all[..] else {
            panic!("{all:?}")
        };
        assert_eq!([first.peer, second.peer], [0, 1]);
        assert_eq!(second.at, first.at + MAX_SYNC_GAP);
    }
}

#[test]
fn pull_moves_on_as_soon_as_its_session_has_ended() {
    let mut puller = Puller::behind(2, 1);
    assert_eq!(puller.pass(GRACE), [pulled(0, 500)]);
    puller.peers[0] = Peer::default();
    assert_eq!(puller.pass(GRACE), [pulled(1, 1_000)]);
}

#[test]
fn peer_that_never_delivers_is_asked_once_a_minute_until_its_blocks_may_be_acceptable() {
    let mut puller = Puller::behind(1, 1);
    puller.pass(2 * REPORT_INTERVAL);
    let late = puller.pass(seconds(600));
    assert!((9..=10).contains(&late.len()), "{late:?}");
    assert_eq!(puller.pass(seconds(2)), []);
    puller.pulls.retry(SessionId(0), puller.now);
    assert_eq!(puller.pass(Moment::ZERO).len(), 1);
}

#[test]
fn peer_that_reports_blocks_without_end_delays_an_honest_one_by_a_second_at_most() {
    for start in 10..80 {
        let mut puller = Puller::behind(2, u64::MAX);
        puller.peers[0].reported = blocks(&[u64::MAX, 0, u64::MAX]);
        puller.peers[1] = Peer::default();
        puller.pass(seconds(start));
        puller.peers[1].reported = blocks(&[0, 1]);
        puller.pulls.reported(puller.now);
        let all = puller.pass(seconds(1));
        assert!(all.iter().any(|it| it.peer == 1), "{start}: {all:?}");
    }
}
