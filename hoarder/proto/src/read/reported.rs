//! Remembers the last event that a watch has reported for each key, so that duplicates from a new holder can be dropped.
//!
//! A holder that takes over a watch knows only the cursor. It cannot tell which expiries the previous holder has reported, or whether a
//! touch has revived a value that the client saw expire, so it reports all of them. Dropping an event that equals the key's last event
//! cannot lose a change, and evicting a key from this cache only allows a duplicate.

use std::collections::BTreeMap;

use crdt::{Expiry, Key};
use kvdb_proto::WatchChange;
use sha2::{Digest as _, Sha256};

use super::WatchUpdate;

/// Most remembered keys whose value has an expiry. They may be renewed long after their event, so other events do not evict them.
const MAX_EXPIRING: usize = 8_192;
/// Most other keys in each of the two generations, `young` and `old`.
const MAX_GENERATION: usize = 4_096;

/// The last event of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Last {
    /// A hash of the key and the dot, so that two keys with one [`Slot`] still differ.
    Put(u64),
    /// A second hash of the key, to detect a collision of slots, and the expiry that caused the deletion.
    Deleted(u32, Option<Expiry>),
}

/// A fixed-size hash of a key.
type Slot = u64;

#[derive(Debug, Default)]
pub(super) struct Reported {
    expiring: BTreeMap<Slot, Last>,
    young: BTreeMap<Slot, Last>,
    old: BTreeMap<Slot, Last>,
}

impl Reported {
    /// Records an event, and returns whether it duplicates the key's last event.
    pub(super) fn repeats(&mut self, update: &WatchUpdate) -> bool {
        let (slot, event) = match &update.change {
            Some(WatchChange::Put(put)) => {
                let key = hash(&put.key, &[]);
                let dot = put.dot;
                let version = hash(&put.key, &[&dot.replica.0, &dot.seq.to_be_bytes()]);
                (key.0, Last::Put(version.0))
            }
            Some(WatchChange::Deleted(key)) => {
                let (slot, check) = hash(key, &[]);
                (slot, Last::Deleted(check, update.expiry))
            }
            _ => return false,
        };
        let maps = [&mut self.expiring, &mut self.young, &mut self.old];
        let last = maps.into_iter().find_map(|map| map.remove(&slot));
        let is_expiring = matches!(event, Last::Put(_)) && update.expiry.is_some();
        if is_expiring && self.expiring.len() < MAX_EXPIRING {
            self.expiring.insert(slot, event);
        } else {
            if self.young.len() >= MAX_GENERATION {
                self.old = std::mem::take(&mut self.young);
            }
            self.young.insert(slot, event);
        }
        match (last, event) {
            // The tombstone of an expired value has no expiry, so it duplicates any earlier deletion. A deletion with a different expiry is
            // that of another value.
            (Some(Last::Deleted(last, _)), Last::Deleted(key, None)) => last == key,
            _ => last == Some(event),
        }
    }
}

fn hash(key: &Key, suffix: &[&[u8]]) -> (u64, u32) {
    // Keys contain no NUL, so it separates the key from the suffix.
    let mut hash = Sha256::new_with_prefix(key.as_bytes()).chain_update([0]);
    for part in suffix {
        hash.update(part);
    }
    let hash = hash.finalize();
    let first = hash.first_chunk().copied().map_or(0, u64::from_be_bytes);
    (
        first,
        hash.last_chunk().copied().map_or(0, u32::from_be_bytes),
    )
}

#[cfg(test)]
mod tests {
    use crdt::{Dot, ReplicaId, Stamp};
    use kvdb_proto::WatchPut;

    use super::*;

    /// A put with this seq, or a deletion if that is 0.
    fn event(key: usize, seq: u64, expiry: u64) -> WatchUpdate {
        let key = Key::parse(&format!("/{key}")).unwrap();
        let replica = ReplicaId([1; 16]);
        let change = match seq {
            0 => WatchChange::Deleted(key),
            _ => WatchChange::Put(WatchPut {
                key,
                dot: Dot { replica, seq },
                stamp: Stamp(1),
                siblings: 1,
                len: 0,
                value: None,
            }),
        };
        WatchUpdate {
            change: Some(change),
            expiry: Expiry::at_unix_ms(expiry),
            cursor: None,
        }
    }

    #[test]
    fn only_an_event_that_equals_the_last_of_its_key_is_a_repeat() {
        let mut reported = Reported::default();
        for (what, update, is_repeat) in [
            ("a put", event(1, 1, 10), false),
            ("its batch's other key", event(2, 1, 10), false),
            ("a touch", event(1, 1, 20), true),
            ("the expiry", event(1, 0, 20), false),
            ("the expiry at the next holder", event(1, 0, 20), true),
            ("a touch that revives the value", event(1, 1, 30), false),
            ("its second expiry", event(1, 0, 30), false),
            ("the expiry of an unreported put", event(1, 0, 40), false),
            ("its tombstone", event(1, 0, 0), true),
            ("another put", event(2, 2, 0), false),
            ("the sibling that wins again", event(2, 1, 10), false),
            ("the deletion of an unknown key", event(3, 0, 0), false),
        ] {
            assert_eq!(reported.repeats(&update), is_repeat, "{what}");
        }
    }

    #[test]
    fn memory_is_bounded_and_keeps_leases_through_other_events() {
        let mut reported = Reported::default();
        let keys = 2 * (MAX_EXPIRING + MAX_GENERATION);
        assert!((0..keys).all(|key| !reported.repeats(&event(key, 1, 10))));
        let Reported {
            expiring,
            young,
            old,
        } = &reported;
        assert!(expiring.len() + young.len() + old.len() <= MAX_EXPIRING + 2 * MAX_GENERATION);
        assert!(reported.repeats(&event(0, 1, 20)));
        assert!(reported.repeats(&event(keys - MAX_GENERATION, 1, 20)));
    }
}
