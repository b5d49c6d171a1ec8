//! History retention policy, computed from the log, peer acknowledgements and options. Rows hold the state; blocks are
//! retained only so that lagging peers can catch up.
//!
//! The first block that must stay ends the pass, and the floor rises in the batch that deletes the blocks. A gap above the floor
//! is therefore corruption. Age counts from local arrival or the last restart, because stamps come from other clocks.

use std::collections::VecDeque;
use std::time::Duration;

use crdt::mutation::{Mutation, active};
use crdt::{LogEntry, VersionVector};

use crate::limits::{
    COMPACT_INTERVAL, HISTORY_HARD_BYTES, HISTORY_MIN_AGE, MAX_AGE_MARKS, SHRUNK_ROWS,
};

/// History retention for lagging peers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HistoryOptions {
    /// Number of other nodes that must acknowledge a block as durable before it can be discarded. Default 1. Does not
    /// apply to a database without known peers; a node that joins later takes a snapshot.
    pub holders: usize,
    /// Blocks younger than this are kept, unless there are more than `max_bytes`. Age is counted from the merge here, or
    /// from the opening of the database. Default 1 h.
    pub min_age: Duration,
    /// Above this size the oldest blocks are discarded even if they are recent or known peers lack them, provided that
    /// `holders` nodes have them. Default: the larger of 256 MiB and the size of the rows, or 64 MiB without known peers.
    pub max_bytes: Option<u64>,
    /// Puts are refused once more than this many bytes of history are on fewer than `holders` other nodes. Default 16 GiB.
    pub hard_bytes: u64,
    /// Automatic compaction interval, with 25 % jitter. Fast growth compacts earlier. With `None`, compaction runs
    /// only on request or after `hard_bytes` of growth. Default 60 s.
    pub interval: Option<Duration>,
}

impl Default for HistoryOptions {
    fn default() -> Self {
        Self {
            holders: 1,
            min_age: HISTORY_MIN_AGE,
            max_bytes: None,
            hard_bytes: HISTORY_HARD_BYTES,
            interval: Some(COMPACT_INTERVAL),
        }
    }
}

/// Inputs to a compaction plan.
#[derive(Debug, Clone)]
pub struct RetentionInputs<'a> {
    /// The durable version vector of each known peer.
    pub peers: &'a [VersionVector],
    /// Number of peers that must have a block before it can be discarded.
    pub holders: usize,
    /// The last revision that has reached the minimum age.
    pub aged: u64,
    /// The current size of the history in bytes.
    pub history_bytes: u64,
    /// The size limit of the history in bytes.
    pub max_bytes: u64,
    /// The first revision that must be retained.
    pub pinned: Option<u64>,
}

/// The history that can be discarded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Plan {
    /// The last revision that may be dropped; 0 for none.
    pub through: u64,
    /// The number of blocks to drop.
    pub blocks: u64,
    /// Total size of those blocks in bytes.
    pub bytes: u64,
    /// Bytes of blocks, in log order, before the first that too few nodes have.
    pub safe_bytes: u64,
}

/// Which of the oldest blocks may be dropped. Reads the log to the first block that too few nodes have.
///
/// # Errors
/// When the log cannot be read.
pub fn plan<E>(
    log: impl Iterator<Item = Result<LogEntry, E>>,
    known: &RetentionInputs<'_>,
) -> Result<Plan, E> {
    plan_with_replicas(log, known, &[])
}

/// As [`plan`], and retains history for edge replicas without counting them as copies.
///
/// # Errors
/// When the log cannot be read.
pub fn plan_with_replicas<E>(
    log: impl Iterator<Item = Result<LogEntry, E>>,
    known: &RetentionInputs<'_>,
    replicas: &[VersionVector],
) -> Result<Plan, E> {
    let mut plan = Plan::default();
    let mut wanted = false;
    let mut stopped = false;
    for entry in log {
        let entry = entry?;
        let holders = known
            .peers
            .iter()
            .filter(|durable| durable.covers(&entry.dot))
            .count();
        if holders < known.holders && !active(Mutation::TruncatedUnheld) {
            break;
        }
        plan.safe_bytes += u64::from(entry.bytes);
        wanted |= holders < known.peers.len() || entry.revision > known.aged;
        wanted |= replicas.iter().any(|durable| !durable.covers(&entry.dot));
        let over = known.history_bytes.saturating_sub(plan.bytes) > known.max_bytes;
        stopped |= (wanted && !over) || known.pinned.is_some_and(|pinned| entry.revision >= pinned);
        if !stopped {
            plan.through = entry.revision;
            plan.blocks += 1;
            plan.bytes += u64::from(entry.bytes);
        }
    }
    Ok(plan)
}

/// Samples of log revision over time, used to estimate the age of history.
#[derive(Debug, Default)]
pub struct Ages(VecDeque<RevisionSample>);

/// The log's revision at a monotonic time.
#[derive(Debug)]
struct RevisionSample {
    at: Duration,
    revision: u64,
}

impl Ages {
    /// Records the revision at a monotonic time. Samples within 1/64 of `age` are coalesced.
    pub fn note(&mut self, now: Duration, revision: u64, age: Duration) {
        let step = age / u32::try_from(MAX_AGE_MARKS).unwrap_or(u32::MAX);
        if self
            .0
            .back()
            .is_none_or(|last| last.revision < revision && last.at + step <= now)
        {
            self.0.push_back(RevisionSample { at: now, revision });
        }
        // Of the samples that have reached `age`, only the newest is needed.
        while self.0.len() > 2 * MAX_AGE_MARKS || self.0.get(1).is_some_and(|it| it.at + age <= now)
        {
            self.0.pop_front();
        }
    }

    /// The last revision that is known to be at least this old.
    #[must_use]
    pub fn older_than(&self, now: Duration, age: Duration) -> u64 {
        if age.is_zero() {
            return u64::MAX;
        }
        self.0
            .iter()
            .rev()
            .find(|it| it.at + age <= now)
            .map_or(0, |it| it.revision)
    }
}

/// Backoff for compaction checks of an idle database.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CheckSchedule {
    revision: u64,
    changed: Duration,
    looked: Duration,
}

impl CheckSchedule {
    /// Whether a compaction check is due. Checks back off while the revision is unchanged, so idle databases cost little and
    /// their history is discarded by twice its retention age.
    pub fn are_due(&mut self, now: Duration, revision: u64) -> bool {
        if self.revision != revision {
            *self = Self {
                revision,
                changed: now,
                looked: now,
            };
            return true;
        }
        let due = now.saturating_sub(self.looked) >= self.looked.saturating_sub(self.changed);
        if due {
            self.looked = now;
        }
        due
    }
}

/// Peak key count since the row files were rewritten. Detects mass deletes, whose tombstones slow listings.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Peak(u64);

impl Peak {
    /// Whether enough rows were deleted to justify a rewrite; if so, resets the peak.
    pub fn shrunk(&mut self, keys: u64) -> bool {
        self.0 = self.0.max(keys);
        let shrunk = self.0 > 2 * keys + SHRUNK_ROWS;
        if shrunk {
            self.0 = keys;
        }
        shrunk
    }
}

/// Estimates unreplicated history bytes between log scans.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct UnreplicatedBytes {
    /// The unreplicated bytes at the last log scan.
    bytes: u64,
    /// The size of the history at the last log scan.
    history: u64,
}

impl UnreplicatedBytes {
    /// The initial estimate, which treats existing history as replicated until the first scan.
    #[must_use]
    pub fn unknown(history: u64) -> Self {
        Self { bytes: 0, history }
    }

    /// The estimate after a log scan.
    #[must_use]
    pub fn seen(bytes: u64, history: u64) -> Self {
        Self { bytes, history }
    }

    /// Unreplicated bytes at this history size, counting all growth since the last scan.
    #[must_use]
    pub fn bytes(&self, history: u64) -> u64 {
        self.bytes + history.saturating_sub(self.history)
    }
}

#[cfg(test)]
mod tests {
    use crdt::{Dot, ReplicaId};
    use quickcheck::quickcheck;

    use super::*;

    fn log(len: u64) -> Vec<LogEntry> {
        let dot = |revision: u64| Dot {
            replica: ReplicaId([u8::from(revision.is_multiple_of(2)); 16]),
            seq: revision.div_ceil(2),
        };
        (1..=len)
            .map(|revision| LogEntry {
                revision,
                dot: dot(revision),
                bytes: 10,
            })
            .collect()
    }

    /// What a peer has that has merged the log up to a revision.
    fn up_to(revision: u64) -> VersionVector {
        log(revision)
            .iter()
            .map(|entry| (entry.dot.replica, entry.dot.seq))
            .collect()
    }

    fn known(peers: &[VersionVector]) -> RetentionInputs<'_> {
        RetentionInputs {
            peers,
            holders: 1,
            aged: 100,
            history_bytes: 1_000,
            max_bytes: 1_000,
            pinned: None,
        }
    }

    fn check(known: &RetentionInputs<'_>, expected: u64) {
        let plan = plan(log(100).into_iter().map(Ok::<_, ()>), known).unwrap();
        assert_eq!(
            (plan.through, plan.blocks, plan.bytes),
            (expected, expected, expected * 10),
            "{known:?}"
        );
    }

    #[test]
    fn replica_retains_history_but_never_permits_discarding_it() {
        for (copy, replica, max_bytes, expected) in
            [(30, 100, 0, 30), (100, 30, 1_000, 30), (100, 30, 0, 100)]
        {
            let copies = [up_to(copy)];
            let known = RetentionInputs {
                max_bytes,
                ..known(&copies)
            };
            let log = log(100).into_iter().map(Ok::<_, ()>);
            let plan = plan_with_replicas(log, &known, &[up_to(replica)]).unwrap();
            assert_eq!(plan.through, expected);
        }
    }

    #[test]
    fn t06_nothing_goes_before_enough_nodes_have_it_and_nothing_early_that_a_known_one_lacks() {
        let some = up_to(30);
        let more = up_to(70);
        let all = up_to(100);
        check(&known(&[]), 0);
        check(
            &RetentionInputs {
                holders: 0,
                ..known(&[])
            },
            100,
        );
        check(&known(std::slice::from_ref(&some)), 30);
        let two = [some.clone(), all.clone()];
        check(&known(&two), 30);
        check(
            &RetentionInputs {
                holders: 3,
                ..known(&two)
            },
            0,
        );
        // Too young, but for what is too much.
        check(
            &RetentionInputs {
                aged: 20,
                ..known(std::slice::from_ref(&all))
            },
            20,
        );
        check(
            &RetentionInputs {
                aged: 20,
                max_bytes: 600,
                ..known(std::slice::from_ref(&all))
            },
            40,
        );
        // Lacking at one, but for what is too much; never what too few have.
        let peers = [some.clone(), more, all.clone()];
        check(
            &RetentionInputs {
                max_bytes: 495,
                ..known(&peers)
            },
            51,
        );
        check(
            &RetentionInputs {
                max_bytes: 0,
                ..known(&peers)
            },
            100,
        );
        check(
            &RetentionInputs {
                max_bytes: 0,
                holders: 2,
                ..known(&peers)
            },
            70,
        );
        check(
            &RetentionInputs {
                max_bytes: 0,
                holders: 3,
                ..known(&peers)
            },
            30,
        );
        check(
            &RetentionInputs {
                max_bytes: 0,
                pinned: Some(11),
                ..known(&peers)
            },
            10,
        );
        let unread = vec![Err("unread"), Ok(log(1)[0])];
        assert_eq!(plan(unread.into_iter(), &known(&peers)), Err("unread"));
    }

    #[test]
    fn age_is_counted_from_when_a_revision_was_seen() {
        let mut ages = Ages::default();
        let hour = Duration::from_secs(3_600);
        let minute = Duration::from_secs(60);
        for at in 0..1_000_u32 {
            ages.note(minute * at, u64::from(at) * 5, hour);
            assert!(ages.0.len() <= MAX_AGE_MARKS + 2, "{}", ages.0.len());
        }
        let now = minute * 999;
        let oldest = ages.older_than(now, hour);
        assert!((999 - 62..=999 - 60).contains(&(oldest / 5)), "{oldest}");
        assert_eq!(ages.older_than(now, Duration::ZERO), u64::MAX);
        assert_eq!(ages.older_than(now, hour * 24), 0);
        assert_eq!(Ages::default().older_than(now, minute), 0);
    }

    #[test]
    fn what_nobody_writes_to_is_looked_at_less_and_less() {
        let mut looks = CheckSchedule::default();
        let minute = Duration::from_secs(60);
        let due: Vec<u32> = (1..=100)
            .filter(|at| looks.are_due(minute * *at, 5))
            .collect();
        assert_eq!(due, [1, 2, 3, 5, 9, 17, 33, 65]);
        assert!(looks.are_due(minute * 101, 6) && looks.are_due(minute * 102, 6));
    }

    #[test]
    fn s01_mass_deletes_are_noticed_once() {
        let mut peak = Peak::default();
        assert!(!peak.shrunk(1_000_000) && !peak.shrunk(600_000));
        assert!(peak.shrunk(100_000));
        assert!(!peak.shrunk(100_000) && !peak.shrunk(50_000) && peak.shrunk(0));
        assert!(
            !peak.shrunk(9_000) && !peak.shrunk(0),
            "few are not worth it"
        );
    }

    #[test]
    fn what_came_since_the_last_look_counts_as_unsafe() {
        assert_eq!(UnreplicatedBytes::unknown(500).bytes(500), 0);
        assert_eq!(UnreplicatedBytes::unknown(500).bytes(700), 200);
        assert_eq!(UnreplicatedBytes::seen(40, 700).bytes(600), 40);
        assert_eq!(UnreplicatedBytes::seen(40, 700).bytes(710), 50);
    }

    quickcheck! {
        fn a_plan_never_exceeds_what_is_safe(peers: Vec<u8>, holders: u8, aged: u8, max_bytes: u16) -> bool {
            let peers: Vec<VersionVector> = peers.into_iter().take(5).map(|revision| up_to(u64::from(revision) % 101)).collect();
            let holders = usize::from(holders) % 4;
            let known = RetentionInputs {
                peers: &peers, holders, aged: aged.into(), history_bytes: 1_000, max_bytes: max_bytes.into(), pinned: None,
            };
            let plan = plan(log(100).into_iter().map(Ok::<_, ()>), &known).unwrap();
            let dropped = log(plan.through);
            let held = |entry: &LogEntry| peers.iter().filter(|vv| vv.covers(&entry.dot)).count() >= holders;
            let needed = |entry: &LogEntry| peers.iter().any(|vv| !vv.covers(&entry.dot)) || entry.revision > u64::from(aged);
            // Past what somebody needs only for the sake of bytes, and not a block further.
            let early = dropped.iter().find(|entry| needed(entry)).is_none_or(|_| 1_000 - (plan.bytes - 10) > u64::from(max_bytes));
            plan.safe_bytes >= plan.bytes && dropped.iter().all(held) && early
        }
    }
}
