//! Typed calls for node, database and fleet administration.
//!
//! A client with several servers sends a call to any of them. Use one server for calls that concern a particular node.

#![expect(
    clippy::missing_errors_doc,
    reason = "every call fails as `Client::send` does"
)]

use std::ops::Deref;

use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use ureq::Body;
use ureq::http::{Method, Response, StatusCode};

use crate::api::{self, BackupLine, CompactLine};
use crate::problem::Problem;
use crate::url::Url;
use crate::{Client, ClientError, Database, DatabaseName, Lines, encode, read_json};

/// A response that dereferences to `T` and serializes as it was received, including a newer server's fields.
#[derive(Debug, Clone)]
pub struct Document<T> {
    parsed: T,
    json: serde_json::Value,
}

impl<T> Deref for Document<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.parsed
    }
}

impl<T> Serialize for Document<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.json.serialize(serializer)
    }
}

impl<'de, T: DeserializeOwned> Deserialize<'de> for Document<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let json = serde_json::Value::deserialize(deserializer)?;
        let parsed = T::deserialize(&json).map_err(D::Error::custom)?;
        Ok(Self { parsed, json })
    }
}

/// Overrides of the node's retention settings for one compaction.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CompactOptions {
    /// Keep history younger than this.
    pub min_age_seconds: Option<u32>,
    /// Keep at most this much history.
    pub max_bytes: Option<u64>,
    /// Also discard history that no other node has.
    pub alone: bool,
}

impl Client {
    /// Returns the node's addresses, open databases and peers.
    pub fn status(&self) -> Result<Document<api::Status>, ClientError> {
        self.get_json("/v1/status")
    }

    /// As [`Self::status`], with the number of conflicts in each database.
    pub fn full_status(&self) -> Result<Document<api::StatusResponse>, ClientError> {
        self.get_json("/v1/status")
    }

    /// Returns the node's health conditions and its lag with each peer.
    pub fn health(&self) -> Result<Document<api::Health>, ClientError> {
        self.get_json("/v1/health")
    }

    /// Lists the connected peers.
    pub fn peers(&self) -> Result<Document<api::Peers>, ClientError> {
        self.get_json("/v1/peers")
    }

    /// Connects the node to a multiaddr.
    pub fn dial(&self, address: &str) -> Result<api::Dialed, ClientError> {
        let address = address.to_owned();
        self.call_with(Method::POST, "/v1/peers", &api::DialRequest { address })
    }

    /// Lists all databases.
    pub fn databases(&self) -> Result<Vec<Document<api::DatabaseSummary>>, ClientError> {
        self.pages("/v1/databases")
    }

    /// Backs the node up to an absolute path on its machine. `progress` receives the copied and total bytes.
    pub fn backup(
        &self,
        to: &str,
        keep: Option<u32>,
        progress: impl FnMut(u64, u64),
    ) -> Result<api::BackedUp, ClientError> {
        self.backup_with_warnings(to, keep, progress, drop)
    }

    /// As [`Self::backup`]. `warn` receives the node's warning if the backup contains corrupt data.
    #[doc(hidden, alias = "internal")]
    pub fn backup_with_warnings(
        &self,
        to: &str,
        keep: Option<u32>,
        mut progress: impl FnMut(u64, u64),
        mut warn: impl FnMut(String),
    ) -> Result<api::BackedUp, ClientError> {
        #[derive(Deserialize)]
        #[serde(untagged)]
        enum Event {
            Line(BackupLine),
            Warning { warning: String },
        }
        let url = Url::new("/v1/backup").with("to", to).optional("keep", keep);
        follow(self.send(Method::POST, &url, "", &[])?, |line| match line {
            Event::Line(BackupLine::Copying { bytes, of }) => {
                progress(bytes, of);
                None
            }
            Event::Warning { warning } => {
                warn(warning);
                None
            }
            Event::Line(BackupLine::End(end)) => Some(Ok(end)),
            Event::Line(BackupLine::Error(problem)) => Some(Err(problem)),
        })
    }

    /// Lists the fleet's members.
    pub fn members(&self) -> Result<Document<api::Members>, ClientError> {
        self.get_json("/v1/fleet/members")
    }

    /// Adds a member to the fleet.
    pub fn add_member(&self, peer: &str) -> Result<api::MemberAdded, ClientError> {
        self.call(Method::PUT, &format!("/v1/fleet/members/{}", encode(peer)))
    }

    /// Checks whether a member, given by peer id or name, can stop now without costing a quorum.
    pub fn can_stop(&self, peer: &str) -> Result<Document<api::CanStop>, ClientError> {
        self.get_json(&format!("/v1/fleet/members/{}/can-stop", encode(peer)))
    }

    /// Removes a member and its claims permanently. A running member is drained first. If that takes over 10 s, the call fails
    /// with `no_answer` and the removal continues. Repeat it with the peer id; `no_member` then means that it is done.
    pub fn forget_member(&self, peer: &str) -> Result<api::MemberForgotten, ClientError> {
        let path = format!("/v1/fleet/members/{}/forget", encode(peer));
        self.call(Method::POST, &path)
    }

    /// Lists the fleet's edge replicas.
    pub fn replicas(&self) -> Result<Document<api::EdgeReplicas>, ClientError> {
        self.get_json("/v1/fleet/replicas")
    }

    /// Removes an edge replica permanently.
    pub fn remove_replica(&self, peer: &str) -> Result<api::ReplicaRemoved, ClientError> {
        let path = format!("/v1/fleet/replicas/{}", encode(peer));
        self.call(Method::DELETE, &path)
    }

    /// Starts or stops moving all databases off a member.
    pub fn drain(&self, request: &api::DrainRequest) -> Result<api::DrainState, ClientError> {
        self.call_with(Method::POST, "/v1/fleet/drain", request)
    }

    /// Returns the desired and actual holders of a database.
    pub fn placement(&self, name: &DatabaseName) -> Result<Document<api::Placement>, ClientError> {
        self.get_json(&format!("/v1/fleet/placement/{name}"))
    }

    /// Returns the desired and actual holders of all databases.
    pub fn placements(&self) -> Result<Vec<Document<api::Placement>>, ClientError> {
        self.pages("/v1/fleet/placement")
    }

    /// As [`Self::placement`], with the voters and the number of failures that the database survives.
    pub fn full_placement(
        &self,
        name: &DatabaseName,
    ) -> Result<Document<api::PlacementResponse>, ClientError> {
        self.get_json(&format!("/v1/fleet/placement/{name}"))
    }

    /// As [`Self::full_placement`], for all databases.
    pub fn full_placements(&self) -> Result<Vec<Document<api::PlacementResponse>>, ClientError> {
        self.pages("/v1/fleet/placement")
    }

    /// Lists all claims.
    pub fn claims(&self) -> Result<Vec<Document<api::Claim>>, ClientError> {
        self.pages("/v1/fleet/claims")
    }

    /// Plans the recovery from a lost quorum without changing anything.
    pub fn recovery_plan(&self) -> Result<api::RecoveryPlan, ClientError> {
        self.get_json("/v1/fleet/recovery")
    }

    /// Applies a plan from [`Self::recovery_plan`]. This cannot be undone.
    pub fn recover(&self, plan: api::RecoveryPlan) -> Result<api::RecoveryPlan, ClientError> {
        let request = api::RecoveryRequest {
            forget: plan.forget,
        };
        self.call_with(Method::POST, "/v1/fleet/recovery", &request)
    }

    /// As [`Self::recovery_plan`], but the databases and partitions without a copy would start again empty.
    pub fn recovery_plan_replacing_lost(&self) -> Result<api::RecoveryPlan, ClientError> {
        self.get_json("/v1/fleet/recovery?replace_lost=true")
    }

    /// Applies a plan from [`Self::recovery_plan_replacing_lost`]. This cannot be undone.
    pub fn recover_replacing_lost(
        &self,
        plan: api::RecoveryPlan,
    ) -> Result<api::RecoveryPlan, ClientError> {
        let request = api::RecoveryRequest {
            forget: plan.forget,
        };
        self.call_with(
            Method::POST,
            "/v1/fleet/recovery?replace_lost=true",
            &request,
        )
    }

    fn pages<T: DeserializeOwned>(&self, path: &str) -> Result<Vec<T>, ClientError> {
        #[derive(Deserialize)]
        struct Page<T> {
            #[serde(alias = "databases", alias = "claims")]
            items: Vec<T>,
            next: Option<String>,
        }
        let mut all = Vec::new();
        let mut after = None;
        loop {
            let page: Page<T> = self.get_json(&Url::new(path).optional("after", after))?;
            all.extend(page.items);
            after = page.next;
            if after.is_none() {
                return Ok(all);
            }
        }
    }
}

impl Database {
    /// Creates the database unless it exists. Also returns whether this call created it.
    pub fn create(
        &self,
        settings: &api::DatabaseSettings,
    ) -> Result<(api::DatabaseCreated, bool), ClientError> {
        // A standalone node accepts no settings.
        let response = if *settings == api::DatabaseSettings::default() {
            self.client().send(Method::PUT, &self.url(""), "", &[])?
        } else {
            self.client()
                .send_json(Method::PUT, &self.url(""), settings)?
        };
        let created = response.status() == StatusCode::CREATED;
        Ok((read_json(response, false)?, created))
    }

    /// Changes a fleet database's holders or default durability.
    pub fn configure(
        &self,
        settings: &api::DatabaseSettings,
    ) -> Result<api::DatabaseChanged, ClientError> {
        self.client()
            .call_with(Method::PATCH, &self.url(""), settings)
    }

    /// Deletes the database from the node, or from its whole fleet.
    pub fn drop_database(&self) -> Result<api::DatabaseDropped, ClientError> {
        self.client().call(Method::DELETE, &self.url(""))
    }

    /// Checks the node's replica and optionally compares it with a peer's. Raise [`Client::with_timeouts`] for large databases.
    pub fn verify(&self, peer: Option<&str>) -> Result<api::Verified, ClientError> {
        self.client()
            .get_json(&self.url("/verify").optional("from", peer))
    }

    /// Replaces the node's replica with a peer's. `lose` permits discarding writes that the peer lacks.
    pub fn repair(&self, peer: &str, lose: bool) -> Result<api::Repaired, ClientError> {
        let url = self.url("/repair").with("from", peer).with("lose", lose);
        self.client().call(Method::POST, &url)
    }

    /// Saves the readable values of a database that does not open in a salvage file, and replaces it with an empty one. Needs no peer.
    pub fn begin_anew(&self) -> Result<api::Repaired, ClientError> {
        let url = self.url("/repair").with("lose", true);
        self.client().call(Method::POST, &url)
    }

    /// Discards unneeded history. `progress` receives the discarded and total blocks.
    pub fn compact(
        &self,
        options: &CompactOptions,
        mut progress: impl FnMut(u64, u64),
    ) -> Result<api::Compacted, ClientError> {
        let url = self
            .url("/compact")
            .with("alone", options.alone)
            .optional("min_age_seconds", options.min_age_seconds)
            .optional("max_bytes", options.max_bytes);
        let response = self.client().send(Method::POST, &url, "", &[])?;
        follow(response, |line| match line {
            CompactLine::Dropping { blocks, of } => {
                progress(blocks, of);
                None
            }
            CompactLine::Rewriting(_) => None,
            CompactLine::End(end) => Some(Ok(end)),
            CompactLine::Error(problem) => Some(Err(problem)),
        })
    }

    /// Lists the blocks that cannot be merged.
    pub fn quarantine(&self) -> Result<Document<api::Quarantine>, ClientError> {
        self.client().get_json(&self.url("/quarantine"))
    }

    /// Discards one quarantined block.
    pub fn forget_block(&self, cid: &str) -> Result<api::BlocksForgotten, ClientError> {
        self.client()
            .call(Method::DELETE, &self.url("/quarantine").with("cid", cid))
    }

    /// Discards all quarantined blocks.
    pub fn clear_quarantine(&self) -> Result<api::BlocksForgotten, ClientError> {
        self.client()
            .call(Method::DELETE, &self.url("/quarantine").with("all", true))
    }

    /// Lists the peers that history is kept for.
    pub fn known_peers(&self) -> Result<Document<api::KnownPeers>, ClientError> {
        self.client().get_json(&self.url("/known-peers"))
    }

    /// Stops keeping history for a peer.
    pub fn forget_peer(&self, peer: &str) -> Result<api::PeerForgotten, ClientError> {
        self.client()
            .call(Method::DELETE, &self.url("/known-peers").with("peer", peer))
    }
}

/// Reads progress records until `step` returns the outcome.
fn follow<L: DeserializeOwned, T>(
    response: Response<Body>,
    mut step: impl FnMut(L) -> Option<Result<T, Problem>>,
) -> Result<T, ClientError> {
    let interrupted = |cause: &dyn std::fmt::Display| {
        ClientError::retry(format!("the response was interrupted ({cause}); try again"))
    };
    let mut lines = Lines::new(response.into_body().into_reader());
    while let Some(line) = lines.next().map_err(|error| interrupted(&error))? {
        // A newer server may send other kinds of progress.
        if let Some(outcome) = serde_json::from_slice(line).ok().and_then(&mut step) {
            return Ok(outcome?);
        }
    }
    Err(interrupted(&"no end record"))
}
