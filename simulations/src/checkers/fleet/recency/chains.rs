//! Checks that the values of one key have one order, by the zones of Gibbons and Korach ("Testing Shared Memories", 1997).
//!
//! A *chain* is a write, the `If-Match` writes that descend from it, and the calls that found one of their values to be the winner.
//! In a linearization, nothing else is written during a chain. So if a call of chain X ended before one of chain Y began, all of X
//! comes first, and no call of Y may have ended before one of X began.

use std::collections::BTreeMap;

use thiserror::Error;

use super::register::Position;

/// Two chains that each have to come first, named by their first writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("shows #{0} or its successor both before and after #{1} or its successor")]
pub struct Interleaved(pub u64, pub u64);

/// The first end and the last start among the calls of a write or chain.
#[derive(Debug, Clone, Copy)]
struct CallZone {
    first_end: Position,
    last_start: Position,
}

/// The chains of one key. Writes are named by their numbers.
#[derive(Debug, Default)]
pub struct Chains {
    parents: BTreeMap<u64, u64>,
    zones: BTreeMap<u64, CallZone>,
}

impl Chains {
    /// A write has the condition that the value of `parent` is the winner.
    pub fn derive(&mut self, write: u64, parent: u64) {
        self.parents.insert(write, parent);
    }

    /// A write was the latest at some point after `start`. `end` is given if no later call can miss the write.
    pub fn observe(&mut self, write: u64, start: Position, end: Option<Position>) {
        let zone = CallZone {
            first_end: end.unwrap_or(Position::MAX),
            last_start: start,
        };
        widen(&mut self.zones, write, zone);
    }

    /// The two chains that interleave earliest, with the start of the call that completes the contradiction.
    pub fn first_violation(&self) -> Option<(Interleaved, Position)> {
        let mut chains = BTreeMap::new();
        for (write, zone) in &self.zones {
            let ancestors = std::iter::successors(Some(write), |it| self.parents.get(it));
            let root = ancestors.take(self.parents.len() + 1).last();
            widen(&mut chains, *root.unwrap_or(write), *zone);
        }
        // At least one of the two has a call that began after another of its calls had ended.
        let long = chains
            .iter()
            .filter(|(_, chain)| chain.first_end < chain.last_start);
        let pairs = long.flat_map(|x| chains.iter().map(move |y| (x, y)));
        pairs
            .filter(|((a, x), (b, y))| {
                a != b && x.first_end < y.last_start && y.first_end < x.last_start
            })
            .map(|((a, x), (b, y))| (Interleaved(*a, *b), x.last_start.max(y.last_start)))
            .min_by_key(|(_, last_start)| *last_start)
    }
}

fn widen(zones: &mut BTreeMap<u64, CallZone>, write: u64, by: CallZone) {
    let zone = zones.entry(write).or_insert(by);
    zone.first_end = zone.first_end.min(by.first_end);
    zone.last_start = zone.last_start.max(by.last_start);
}
