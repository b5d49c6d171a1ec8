//! Tracks history growth between compactions: when to compact early, to warn, and to refuse writes.

use super::history::{HistoryOptions, UnreplicatedBytes};
use crate::limits::{HISTORY_MAX_BYTES, LONE_HISTORY_BYTES, MIN_COMPACT_GROWTH_BYTES};

/// The retention rules in effect for one database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Retention {
    /// Peers that must have a block before it is discarded.
    pub holders: usize,
    /// History size above which recent blocks are discarded too.
    pub max_bytes: u64,
}

impl Retention {
    /// Without known peers, history only serves watches, and a later peer takes a snapshot.
    pub fn new(options: &HistoryOptions, known_peers: usize, row_bytes: u64) -> Self {
        let (holders, max_bytes) = match known_peers {
            0 => (0, LONE_HISTORY_BYTES),
            _ => (options.holders, row_bytes.max(HISTORY_MAX_BYTES)),
        };
        Self {
            holders,
            max_bytes: options.max_bytes.unwrap_or(max_bytes),
        }
    }
}

/// The action that the size of a database's history requires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pressure {
    /// Periodic compaction is enough.
    Normal,
    /// Compact now.
    High,
    /// Compact now, and refuse puts meanwhile.
    Full,
}

/// The rules that the last compaction applied, and the bytes that it kept.
#[derive(Debug, Clone, Copy)]
struct LastCompaction {
    retention: Retention,
    kept_bytes: u64,
}

/// One open database's history as of its last compaction.
#[derive(Debug, Clone, Copy)]
pub struct Growth {
    unreplicated: UnreplicatedBytes,
    last: Option<LastCompaction>,
    /// How many quarters of the hard limit were in use at the last warning check.
    quarters: u64,
}

impl Growth {
    /// The state of a database opened with this much history.
    pub fn new(history_bytes: u64) -> Self {
        Self {
            unreplicated: UnreplicatedBytes::unknown(history_bytes),
            last: None,
            quarters: 0,
        }
    }

    /// Records a compaction.
    pub fn compacted(&mut self, retention: Retention, kept_bytes: u64, unreplicated_bytes: u64) {
        self.unreplicated = UnreplicatedBytes::seen(unreplicated_bytes, kept_bytes);
        self.last = Some(LastCompaction {
            retention,
            kept_bytes,
        });
    }

    /// Records a measurement between compactions. Not part of the public API.
    #[doc(hidden)]
    pub fn measured(&mut self, history_bytes: u64, unreplicated_bytes: u64) {
        self.unreplicated = UnreplicatedBytes::seen(unreplicated_bytes, history_bytes);
    }

    /// Estimates the bytes of history that too few peers have acknowledged.
    pub fn unreplicated_bytes(&self, history_bytes: u64) -> u64 {
        match self.last {
            Some(last) if last.retention.holders == 0 => 0,
            _ => self.unreplicated.bytes(history_bytes),
        }
    }

    /// The pressure at this history size. Only a database known to have peers can be full.
    pub fn pressure(&self, history_bytes: u64, options: &HistoryOptions) -> Pressure {
        if self.last.is_some() && self.unreplicated_bytes(history_bytes) > options.hard_bytes {
            return Pressure::Full;
        }
        // The first threshold is absolute, so that growth over many short runs adds up.
        let LastCompaction {
            retention,
            kept_bytes,
        } = self.last.unwrap_or_else(|| {
            let lone = Retention::new(options, 0, 0);
            LastCompaction {
                retention: lone,
                kept_bytes: lone.max_bytes.min(options.hard_bytes / 4),
            }
        });
        let step = match options.interval {
            Some(_) => retention
                .max_bytes
                .max(MIN_COMPACT_GROWTH_BYTES)
                .min(options.hard_bytes / 4),
            None => options.hard_bytes,
        };
        if history_bytes > kept_bytes.saturating_add(step) {
            Pressure::High
        } else {
            Pressure::Normal
        }
    }

    /// Whether unreplicated history has filled another quarter of the hard limit.
    pub fn should_warn(&mut self, unreplicated_bytes: u64, options: &HistoryOptions) -> bool {
        let quarters = unreplicated_bytes / (options.hard_bytes / 4).max(1);
        std::mem::replace(&mut self.quarters, quarters) < quarters
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn only_a_database_with_known_peers_becomes_full() {
        let options = HistoryOptions::default();
        let mut growth = Growth::new(0);
        assert_eq!(growth.pressure(u64::MAX, &options), Pressure::High);
        growth.compacted(Retention::new(&options, 0, 0), 0, 0);
        assert_eq!(growth.pressure(u64::MAX, &options), Pressure::High);
        growth.compacted(Retention::new(&options, 1, 0), 0, 0);
        assert_eq!(
            growth.pressure(options.hard_bytes, &options),
            Pressure::High
        );
        assert_eq!(
            growth.pressure(options.hard_bytes + 1, &options),
            Pressure::Full
        );
    }

    #[test]
    fn history_from_earlier_runs_counts_toward_early_compaction() {
        let options = HistoryOptions::default();
        let growth = Growth::new(128 * MIB);
        assert_eq!(growth.pressure(128 * MIB, &options), Pressure::Normal);
        assert_eq!(growth.pressure(129 * MIB, &options), Pressure::High);
    }

    #[test]
    fn each_quarter_of_the_hard_limit_warns_once() {
        let options = HistoryOptions::default();
        let mut growth = Growth::new(0);
        let warned: Vec<u64> = (0..=16)
            .chain(0..=5)
            .filter(|gib| growth.should_warn(gib << 30, &options))
            .collect();
        assert_eq!(warned, [4, 8, 12, 16, 4]);
    }
}
