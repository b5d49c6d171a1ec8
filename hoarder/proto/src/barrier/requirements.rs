//! Which holders must acknowledge a write: a write quorum of the voters, and the holders of read leases.

use kvdb_proto::PeerId;

use crate::Moment;

/// The conditions for confirming a write, in addition to its number of acknowledgements.
pub(crate) struct Requirements<'a> {
    /// This node may confirm writes.
    pub(crate) is_ready: bool,
    /// The holders of read leases, which must all acknowledge.
    pub(crate) leased: &'a [PeerId],
    pub(crate) quorum: Option<Quorum<'a>>,
}

/// A set of members, as a predicate.
pub(crate) type Members<'a> = &'a dyn Fn(&PeerId) -> bool;

/// The quorum rule for writes that ask for at least W copies: they need a write quorum of the configuration that was in force when their
/// acknowledgements arrived.
pub(crate) struct Quorum<'a> {
    /// The lowest W of the configuration.
    pub(crate) write: u8,
    pub(crate) is_met: &'a dyn Fn(Members<'_>) -> bool,
    pub(crate) now: Moment,
    /// Whether this node knows of every change of voters that took effect before a time.
    pub(crate) is_current: &'a dyn Fn(Moment) -> bool,
}

impl Quorum<'_> {
    pub(super) fn confirms(
        &self,
        needed: u8,
        acknowledged: &mut Option<Moment>,
        has: impl Fn(&PeerId) -> bool,
    ) -> bool {
        if needed < self.write {
            return true;
        }
        *acknowledged = (self.is_met)(&has).then(|| acknowledged.unwrap_or(self.now));
        acknowledged.is_some_and(self.is_current)
    }
}
