//! A replica's *vitals*: the health, free space and backlog that it reports with each poll.
//!
//! Vitals contain only numbers, so a replica cannot inject text into a member's output, or a new label into its metrics.

use std::collections::BTreeSet;

use kvdb_proto::health::{Reason, Severity};

use crate::wire::codec::{Capped, OneOf, Set, Standard, messages, records};

const MAX_REASONS: usize = 64;

/// A replica's report about its own health. Members display it, but base no decision on it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Vitals {
    /// The severity of the replica's worst condition. It is sent separately, because an older member may not know the reason.
    pub severity: Option<Severity>,
    /// Indexes into [`Reason::ALL`].
    reasons: BTreeSet<u8>,
    free_mib: Option<usize>,
    /// The commits that the fleet has not confirmed.
    pub unsent: u64,
}

impl Vitals {
    /// From the reasons of the node's conditions, the free bytes of its fullest disk, and its backlog.
    pub fn of(
        reasons: impl IntoIterator<Item = Reason>,
        free_bytes: Option<u64>,
        unsent: u64,
    ) -> Self {
        // Omit `Offline`: a replica whose report arrives is no longer offline.
        let reasons: Vec<_> = reasons
            .into_iter()
            .filter(|it| *it != Reason::Offline)
            .collect();
        Self {
            severity: reasons.iter().map(|it| it.severity()).max(),
            reasons: reasons.into_iter().map(|it| it as u8).collect(),
            free_mib: free_bytes.and_then(|bytes| usize::try_from(bytes >> 20).ok()),
            unsent,
        }
    }

    /// The reasons that this release knows, critical ones first.
    pub fn reasons(&self) -> BTreeSet<Reason> {
        let known = |code: &u8| Reason::ALL.get(usize::from(*code)).copied();
        self.reasons.iter().filter_map(known).collect()
    }

    /// The free space, rounded down to a MiB; `None` if the file system does not report it.
    pub fn free_bytes(&self) -> Option<u64> {
        self.free_mib
            .map(|it| (it as u64).min(crdt::limits::MAX_UINT >> 20) << 20)
    }

    /// Whether both report the same health. Only a change of health justifies an extra message or registry write, because the free space
    /// and the backlog change with every put.
    pub(crate) fn has_health_of(&self, other: &Self) -> bool {
        self.severity == other.severity && self.reasons == other.reasons
    }
}

/// A replica's latest vitals, as the registry stores them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LastVitals {
    /// When a member received them, by the fleet's time in Unix milliseconds.
    pub seen_ms: u64,
    /// The report.
    pub vitals: Vitals,
}

records! {
    Vitals [] "vitals" [
        severity: OneOf("a severity", &[None, Some(Severity::Warning), Some(Severity::Critical)]),
        reasons: Set("reasons", MAX_REASONS, "a reason"), free_mib: Capped("free space"), unsent: Capped("a count")
    ];
}

messages! { LastVitals:
    1 (Self { seen_ms, vitals }) [seen_ms: "a time", vitals]
}
