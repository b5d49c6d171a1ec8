//! When each subscriber was last connected. The record has one line for each: the peer id, a space, and Unix ms.

use std::collections::BTreeMap;

use crate::PeerId;
use bytes::Bytes;

pub(super) const LAST_SEEN: &str = "last-seen";
/// How far a connected peer's stored time may lag, so that an idle node seldom writes.
const MAX_LAG_MS: u64 = 10 * 60_000;

#[derive(Debug, Default)]
pub(super) struct LastSeen {
    pub(super) times: BTreeMap<PeerId, u64>,
    stored_ms: u64,
}

impl LastSeen {
    /// Skips invalid lines, since nothing depends on the times.
    pub(super) fn decode(bytes: &[u8]) -> Self {
        let entry = |line: &str| {
            let (peer, time) = line.split_once(' ')?;
            peer.parse().ok().zip(time.parse().ok())
        };
        Self {
            times: String::from_utf8_lossy(bytes)
                .lines()
                .filter_map(entry)
                .collect(),
            stored_ms: 0,
        }
    }

    /// Returns the record if it is due to be stored.
    pub(super) fn note(
        &mut self,
        connected: impl Iterator<Item = PeerId>,
        is_subscriber: impl Fn(&PeerId) -> bool,
        now_ms: u64,
    ) -> Option<Bytes> {
        let mut is_due = false;
        for peer in connected.filter(&is_subscriber) {
            let stored = self
                .times
                .insert(peer, now_ms)
                .unwrap_or(0)
                .min(self.stored_ms);
            is_due |= now_ms.abs_diff(stored) > MAX_LAG_MS;
        }
        is_due.then(|| {
            self.stored_ms = now_ms;
            self.times.retain(|peer, _| is_subscriber(peer));
            let lines = self
                .times
                .iter()
                .map(|(peer, time)| format!("{peer} {time}"));
            lines.collect::<Vec<_>>().join("\n").into()
        })
    }
}
