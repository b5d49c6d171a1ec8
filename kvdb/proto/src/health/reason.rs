//! Every reason for which a node can be unhealthy.

use std::time::Duration;

/// How urgent a condition is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// Redundancy or security is reduced.
    Warning,
    /// Data is not replicating or not available.
    Critical,
}

impl Severity {
    /// The name in JSON and metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Warning => "warning",
            Self::Critical => "critical",
        }
    }
}

macro_rules! reasons {
    ($($(#[$doc:meta])+ $variant:ident = $name:literal, $severity:ident, after $grace:literal s;)+) => {
        /// The kind of a [`Condition`](super::Condition). Critical reasons sort first.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        #[non_exhaustive]
        pub enum Reason {
            $($(#[$doc])+ $variant,)+
        }

        impl Reason {
            /// All reasons.
            pub const ALL: &[Self] = &[$(Self::$variant),+];

            /// The name in logs, JSON and metrics.
            pub fn as_str(self) -> &'static str {
                match self { $(Self::$variant => $name,)+ }
            }

            /// How urgent conditions with this reason are.
            pub fn severity(self) -> Severity {
                match self { $(Self::$variant => Severity::$severity,)+ }
            }

            /// How long a finding must last to be reported, so that startups and reconnects are quiet.
            pub(super) fn grace(self) -> Duration {
                Duration::from_secs(match self { $(Self::$variant => $grace,)+ })
            }
        }
    };
}

impl Ord for Reason {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        let by_severity = other.severity().cmp(&self.severity());
        by_severity.then((*self as usize).cmp(&(*other as usize)))
    }
}

impl PartialOrd for Reason {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

// Add new reasons at the end: programs can cast reasons to numbers, and edge replicas report those numbers.
reasons! {
    /// This node was removed from its fleet, or from the group of a shared database.
    Removed = "removed", Critical, after 0 s;
    /// Another process runs under this node's identity.
    DuplicateIdentity = "duplicate_identity", Critical, after 3 s;
    /// A data directory cannot be opened, read or written.
    DiskFault = "disk_fault", Critical, after 0 s;
    /// The replication task has ended or does not respond.
    NetworkStopped = "network_stopped", Critical, after 0 s;
    /// This node should have peers, but syncs with none. The subscribers of a ticket group do not count, because they may be offline.
    Isolated = "isolated", Critical, after 3 s;
    /// This member has not synced the registry with enough others.
    RegistryNotSynced = "registry_not_synced", Critical, after 10 s;
    /// A fleet database lacks its read or write quorum.
    NoQuorum = "no_quorum", Critical, after 3 s;
    /// A database cannot be opened.
    DatabaseUnavailable = "database_unavailable", Critical, after 0 s;
    /// A database rejects puts, because too much history is not replicated.
    HistoryFull = "history_full", Critical, after 3 s;
    /// A peer has the same blocks but a different state.
    Diverged = "diverged", Critical, after 5 s;
    /// Blocks are outstanding with a connected peer, and none arrive.
    SyncStalled = "sync_stalled", Critical, after 0 s;
    /// A peer closes this node's connections, or does not sync with it.
    Refused = "refused", Warning, after 3 s;
    /// A handshake fails, usually because the network keys differ.
    HandshakeFailed = "handshake_failed", Warning, after 3 s;
    /// A bootstrap address cannot be reached.
    SeedUnreachable = "seed_unreachable", Warning, after 3 s;
    /// A fleet member does not respond.
    MemberDown = "member_down", Warning, after 3 s;
    /// A peer that shares a database is not connected. For a subscriber: since days, or this node has never reached its group.
    PeerUnreachable = "peer_unreachable", Warning, after 10 s;
    /// This node has temporarily banned a peer that violated the protocol.
    PeerBanned = "peer_banned", Warning, after 0 s;
    /// A peer is incompatible, reported an error, or does not read.
    SyncSuspended = "sync_suspended", Warning, after 0 s;
    /// No connected peer has this database.
    DatabaseUnshared = "database_unshared", Warning, after 3 s;
    /// Databases stay closed, because too many are open.
    DatabaseLimit = "database_limit", Warning, after 3 s;
    /// Either node needs history that the other has compacted.
    AwaitingSnapshot = "awaiting_snapshot", Warning, after 10 s;
    /// Blocks lack their dependencies or contradict merged blocks.
    Quarantine = "quarantine", Warning, after 30 s;
    /// A fleet database has fewer ready holders than configured.
    UnderReplicated = "under_replicated", Warning, after 3 s;
    /// This node used to sync with peers that need a network key or an allow list, and has neither.
    PeersNotAdmitted = "peers_not_admitted", Warning, after 0 s;
    /// This node's clock differs from those of the other nodes.
    ClockSkew = "clock_skew", Warning, after 3 s;
    /// A write or sync has not returned.
    DiskStalled = "disk_stalled", Critical, after 0 s;
    /// The HTTP server's certificate has expired.
    CertificateExpired = "certificate_expired", Critical, after 0 s;
    /// This node has founded a fleet at an address where another fleet expects a member.
    ForeignFleet = "foreign_fleet", Critical, after 0 s;
    /// A data directory's disk is nearly full.
    DiskLow = "disk_low", Warning, after 0 s;
    /// The HTTP server's certificate expires soon.
    CertificateExpiring = "certificate_expiring", Warning, after 0 s;
    /// The process has nearly reached its limit of open files.
    DescriptorsLow = "descriptors_low", Warning, after 0 s;
    /// A node-wide budget for requests is nearly used up.
    Overloaded = "overloaded", Warning, after 3 s;
    /// A disk is down to its reserve, so the node refuses puts.
    DiskFull = "disk_full", Critical, after 0 s;
    /// A database has nearly used up its quota.
    QuotaLow = "quota_low", Warning, after 0 s;
    /// Clients reject the HTTP server's certificate chain, or its changed files were not loaded.
    CertificateInvalid = "certificate_invalid", Warning, after 0 s;
    /// This edge replica has set aside writes that its grant excludes.
    WritesExcluded = "writes_excluded", Warning, after 0 s;
    /// This member's disk syncs much more slowly than those of the other members.
    DiskSlow = "disk_slow", Warning, after 10 s;
    /// A connected peer has another generation of a database, so the two do not replicate it.
    GenerationConflict = "generation_conflict", Critical, after 3 s;
    /// No member responds to this edge replica, which keeps working.
    Offline = "offline", Warning, after 3 s;
    /// A database is paused on this node.
    Paused = "paused", Warning, after 0 s;
    /// A node lacks values that a read-only subscriber cannot forward, because that subscriber lacks their history.
    WritersMustMeet = "writers_must_meet", Warning, after 3 s;
    /// A subscriber cannot yet undo writes that its group has refused.
    RefusedWrites = "refused_writes", Warning, after 3 s;
    /// A subscriber keeps its access, because the writer that restricted it was itself restricted.
    RefusedRestriction = "refused_restriction", Warning, after 3 s;
    /// This edge replica does not sync a database with another replica of its site, because one of them has evicted values.
    SiteSplit = "site_split", Critical, after 10 s;
    /// An edge replica has reported to this member's fleet that it refuses puts or cannot sync.
    ReplicaStuck = "replica_stuck", Warning, after 0 s;
    /// A read or a verification has found corruption in this node's copy of a database.
    DatabaseCorrupt = "database_corrupt", Critical, after 0 s;
    /// No longer raised.
    LateAttempt = "late_attempt", Warning, after 0 s;
    /// A repair or a rollback has saved values in a file that no user has dismissed.
    #[doc(hidden, alias = "internal")]
    WritesSalvaged = "writes_salvaged", Warning, after 0 s;
    /// A writer has not heard that a subscriber was removed or made read-only.
    #[doc(hidden, alias = "internal")]
    RestrictionUnheard = "restriction_unheard", Warning, after 3 s;
}
