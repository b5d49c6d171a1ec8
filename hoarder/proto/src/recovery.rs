//! Disaster recovery: how a fleet comes to trust copies that no read quorum vouches for.
//!
//! A holder normally becomes ready by syncing with a read quorum. Three situations have no such quorum:
//!
//! | situation | copies are trusted |
//! | --- | --- |
//! | every holder was restored from a backup | automatically, once all of them are present |
//! | a standalone node brings a database that the fleet lacks | automatically |
//! | holders, their disks, or a majority of the members are lost | when an operator applies a [`Plan`] |
//!
//! All three end in the same registry change. Each trusted copy gets a joining claim that counts as once ready, all other such
//! claims are removed, `least` drops to 1, and the agreed configuration is voided. The read quorum is then *every* trusted copy, so
//! each holder merges all of them before it serves. The members record that configuration, and change it as usual.
//!
//! A member announces a restored or standalone copy with an [`Offer`]. While the database has ready holders, an offered copy counts in no
//! quorum: the offer only keeps the copy from being deleted until those holders have merged it.

mod adoption;

mod plan;
mod survey;
mod trust;

use crdt::{DatabaseId, VersionVector};
use kvdb_proto::PeerId;

use crate::StoreId;

use crate::membership::Membership;
use crate::registry::{Entries, NewSettings, Registry};

pub use crate::registry::{Offer, Origin, offer_key};
pub(crate) use adoption::Adoption;
pub use plan::{CopyKind, DatabasePlan, Plan, RecoveryError, Risk, TrustedCopy};
pub(crate) use survey::RecoverySurvey;

/// No further database is added to a registry block that has this many changes.
pub const MAX_BLOCK_CHANGES: usize = 2_048;
/// Most unanswered requests of a survey. Well below [`crate::limits::MAX_WAITING_FRAMES`].
pub const MAX_SURVEY_REQUESTS: usize = 256;
/// A recovery fails after this long without progress, in addition to the time it takes to declare a member dead.
pub const STALL_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(10);

/// The controller's view of the fleet, as far as recovery needs it.
pub(crate) trait FleetView {
    fn me(&self) -> PeerId;
    fn store(&self) -> StoreId;
    fn registry(&self) -> &Registry;
    fn membership(&self) -> &Membership;
    /// This node's durable version vector of a database; `None` if it has no copy.
    fn copy(&self, database: &DatabaseId) -> Option<VersionVector>;
    /// Whether every quorum read of the database includes these writes.
    fn is_replicated(&self, database: &DatabaseId, writes: &VersionVector) -> bool;
    /// The settings of an imported database; `None` while the fleet's default may still change.
    fn import_settings(&self) -> Option<NewSettings>;
}
