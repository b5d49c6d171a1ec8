//! Documents about edge replicas, with the fields that the released types of the same names cannot gain.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::internal::BatchOp;

/// The options of a new invitation.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct InviteRequest {
    /// Where joiners reach this member, as `host`, `host:port` or multiaddrs. Defaults to its own addresses.
    pub addresses: Vec<String>,
    /// The replicas may create keys here, but neither change nor delete them. The entries are those of `writable`, and must not
    /// overlap them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub add_only: Option<Vec<String>>,
    /// The replicas cannot write.
    pub read_only: bool,
    /// Admit edge replicas of these databases instead of members.
    pub replica: Option<Vec<String>>,
    /// Admit edge replicas to this site. An existing site needs no other options.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub site: Option<String>,
    /// The lifetime; one hour by default.
    pub ttl_ms: Option<u64>,
    /// How many nodes may join; one by default.
    pub uses: Option<u32>,
    /// The replicas write only here. Each entry is `DATABASE` or `DATABASE:/PREFIX`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub writable: Option<Vec<String>>,
}

/// A change of a grant. `writable` and `add_only` together replace its write rights; without either, those stay.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct GrantRequest {
    /// Where the replica may only create keys, as `DATABASE` or `DATABASE:/PREFIX`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub add_only: Option<Vec<String>>,
    /// The databases to read; unchanged if omitted. Added ones are writable only if `writable` says so.
    pub databases: Option<Vec<String>>,
    /// Each entry is `DATABASE` or `DATABASE:/PREFIX`. An empty list forbids writes.
    pub writable: Option<Vec<String>>,
}

/// A grant as it is now.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Granted {
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub add_only: Vec<String>,
    pub databases: Vec<String>,
    /// The site whose replicas all have it.
    pub site: Option<String>,
    pub writable: Vec<String>,
}

/// A fleet's edge replicas.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct EdgeReplicas {
    pub replicas: Vec<EdgeReplica>,
}

/// An edge replica, as a member sees it.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct EdgeReplica {
    /// Where it may only create keys, as `DATABASE` or `DATABASE:/PREFIX`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub add_only: Vec<String>,
    /// Whether it is connected to this member. A replica needs only the holders of its databases.
    pub connected: bool,
    pub databases: Vec<String>,
    /// The writes that its grant has excluded, and that wait there for export.
    #[serde(default)]
    pub excluded_writes: u64,
    /// When it last had nothing to send or receive, in Unix milliseconds.
    pub last_sync_ms: Option<u64>,
    /// The time since then.
    pub last_sync_seconds: Option<u64>,
    pub name: Option<String>,
    pub peer_id: String,
    pub read_only: bool,
    /// Null until it has reported. Release 0.5.0 neither sends nor accepts reports.
    pub report: Option<ReplicaReport>,
    pub site: Option<String>,
    /// Where it may write, as `DATABASE` or `DATABASE:/PREFIX`.
    #[serde(default)]
    pub writable: Vec<String>,
}

/// What an edge replica last said of itself.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct ReplicaReport {
    /// The time since a member received it.
    pub age_seconds: u64,
    /// The reasons of its health conditions, critical ones first.
    pub conditions: Vec<String>,
    /// The free space of its fullest disk, including the reserve; null if unknown.
    pub free_bytes: Option<u64>,
    /// `ok`, `warning` or `critical`.
    pub health: String,
    /// The commits that the fleet had not confirmed.
    pub unsent_writes: u64,
}

/// What an edge replica has yet to send.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct ReplicaProgress {
    /// The granted databases that the replica has downloaded whole. Those may be out of date; any other lacks keys.
    #[serde(default)]
    pub downloaded: Vec<String>,
    /// The expired and deleted values that the replica has ever dropped for lack of space, before the fleet confirmed them.
    #[serde(default)]
    pub dropped_values: u64,
    /// The number of excluded writes in each database that has any.
    pub excluded_writes: BTreeMap<String, u64>,
    /// Null until all members are upgraded.
    pub grant: Option<Granted>,
    /// The replica knows the fleet's time, which absolute expiries and renewals need.
    #[serde(default)]
    pub knows_time: bool,
    /// The number of other nodes' writes that the replica has and a restored fleet lacks, in each database that has any.
    #[serde(default)]
    pub lost_writes: BTreeMap<String, u64>,
    /// The peer ids of the fleet's members.
    #[serde(default)]
    pub members: Vec<String>,
    /// The names of the members and of the site's replicas, by peer id.
    pub names: BTreeMap<String, String>,
    /// How long no member has responded, also across restarts; null while online.
    pub offline_seconds: Option<u64>,
    /// The commits that the fleet has not confirmed; null during a rebase and after removal.
    pub unsent_writes: Option<u64>,
}

impl std::fmt::Display for ReplicaProgress {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.offline_seconds {
            None => write!(f, "online"),
            Some(seconds @ ..120) => write!(f, "offline for {seconds} s"),
            Some(seconds @ ..7_200) => write!(f, "offline for {} min", seconds / 60),
            Some(seconds) => write!(f, "offline for {} h", seconds / 3_600),
        }?;
        match self.unsent_writes {
            None => write!(f, ", writes to send unknown"),
            // The fleet may have been restored meanwhile.
            Some(0) if self.offline_seconds.is_some() => {
                write!(f, ", no writes since the last sync")
            }
            Some(0) => write!(f, ", nothing to send"),
            Some(1) => write!(f, ", 1 write to send"),
            Some(count) => write!(f, ", {count} writes to send"),
        }?;
        if self.dropped_values > 0 {
            write!(f, ", {} dropped unsent", self.dropped_values)?;
        }
        match self
            .excluded_writes
            .values()
            .copied()
            .fold(0, u64::saturating_add)
        {
            0 => Ok(()),
            count => write!(f, ", {count} excluded"),
        }
    }
}

/// A page of excluded writes; empty at the end.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct ExcludedWrites {
    pub ops: Vec<BatchOp>,
}

/// The excluded writes to delete.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Discard {
    /// Must be their exact number, so that none is deleted before it was exported.
    pub count: u64,
}
