//! Notices a peer whose connections keep breaking before any block arrives, as on a path that drops large packets.
//!
//! Such a peer reconnects at once, so it is rarely seen absent, and each reconnect restarts the measurement of a stall.

use crdt::VersionVector;

use super::PeerSample;
use super::lag::blocks_beyond;
use crate::moment::Moment;

/// This many new sync streams within [`WINDOW`] are reported.
const STREAMS: usize = 3;
const WINDOW: Moment = Moment::from_secs(90);

#[derive(Debug, Default)]
pub(super) struct Breaks {
    /// The number of the latest sync stream.
    stream: Option<u64>,
    /// The most blocks that both nodes were known to have.
    common: u64,
    /// When the latest streams began since a block has been waiting; `None` if none waits.
    began: Option<Vec<Moment>>,
}

impl Breaks {
    /// Records a sample, and returns whether the connections keep breaking.
    pub(super) fn update(
        &mut self,
        peer: &PeerSample,
        stream: Option<u64>,
        is_moving: bool,
        now: Moment,
    ) -> bool {
        let pairs = peer.databases.values();
        let pairs = pairs.filter_map(|pair| Some((&pair.ours, pair.theirs.as_ref()?)));
        let shared = |(ours, theirs)| {
            blocks_beyond(ours, &VersionVector::default()) - blocks_beyond(ours, theirs)
        };
        let common = pairs.clone().map(shared).fold(0, u64::saturating_add);
        let is_equal = pairs.map(|(ours, theirs)| ours == theirs).min();
        if common > self.common || is_moving || is_equal == Some(true) {
            self.began = None;
        } else if is_equal == Some(false) {
            self.began.get_or_insert_default();
        }
        self.common = self.common.max(common);
        let is_new = stream.is_some_and(|it| self.stream.replace(it) != Some(it));
        let Some(began) = &mut self.began else {
            return false;
        };
        began.extend(is_new.then_some(now));
        began.retain(|at| now < *at + WINDOW);
        began.len() >= STREAMS
    }
}
