//! Member options and their validation.

use std::collections::BTreeSet;
use std::time::Duration;

use kvdb_proto::PeerId;
use kvdb_proto::limits::MAX_OPEN_DATABASES;
use thiserror::Error;

use crate::claims::ClaimOptions;
use crate::limits::{
    BEAT_INTERVAL, MAX_CAPACITY, MAX_JOINING, MAX_LEAVING, MAX_MEMBERS, MAX_OPEN, MAX_OPTION_TIME,
    RESERVE_BYTES,
};
use crate::membership::MembershipOptions;

/// The configuration of a fleet member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Options {
    /// The initial members, including this node.
    pub members: BTreeSet<PeerId>,
    /// This node's weight in placement.
    pub capacity: u64,
    /// Timeouts of the failure detector.
    pub membership: MembershipOptions,
    /// Timeouts of the claim protocol.
    pub claims: ClaimOptions,
    /// Time between heartbeats.
    pub beat_interval: Duration,
    /// Maximum number of databases that a node joins concurrently.
    pub max_joining: usize,
    /// Maximum number of databases that a node hands off concurrently.
    pub max_leaving: usize,
    /// Maximum number of open databases, excluding the registry. Idle databases are closed to stay within it.
    pub max_open_databases: usize,
    /// Free disk space, in bytes, below which a node declines databases that it has never held.
    pub reserve: u64,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            members: BTreeSet::new(),
            capacity: 100,
            membership: MembershipOptions::default(),
            claims: ClaimOptions::default(),
            beat_interval: BEAT_INTERVAL,
            max_joining: MAX_JOINING,
            max_leaving: MAX_LEAVING,
            max_open_databases: MAX_OPEN,
            reserve: RESERVE_BYTES,
        }
    }
}

/// Why the options are invalid. Nothing was started.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum OptionsError {
    /// This node is not among the members.
    #[error("this node ({me}) is not among the {members} members; add it to the member list")]
    NoMember {
        /// This node.
        me: PeerId,
        /// The number of configured members.
        members: usize,
    },
    /// Too many members.
    #[error("{members} members, the limit is {MAX_MEMBERS}")]
    TooManyMembers {
        /// The number of configured members.
        members: usize,
    },
    /// A duration is out of range.
    #[error("{name} is {value:?}, it must be {least:?} to {most:?}")]
    Time {
        /// The option's name.
        name: &'static str,
        /// The configured value.
        value: Duration,
        /// The minimum, given the other options.
        least: Duration,
        /// The maximum.
        most: Duration,
    },
    /// A number is out of range.
    #[error("{name} is {value}, it must be {least} to {most}")]
    Number {
        /// The option's name.
        name: &'static str,
        /// The configured value.
        value: u64,
        /// The minimum.
        least: u64,
        /// The maximum.
        most: u64,
    },
}

impl Options {
    /// Validates the options for the member `me`.
    ///
    /// # Errors
    /// The first invalid option, with its value.
    pub fn check(&self, me: PeerId) -> Result<(), OptionsError> {
        let members = self.members.len();
        if members > MAX_MEMBERS {
            return Err(OptionsError::TooManyMembers { members });
        }
        if !self.members.contains(&me) {
            return Err(OptionsError::NoMember { me, members });
        }
        let detector = &self.membership;
        let claims = &self.claims;
        let instant = Duration::from_millis(1);
        // The timeouts must increase, and one late heartbeat must not cause suspicion.
        for (name, value, least) in [
            ("beat_interval", self.beat_interval, instant),
            (
                "suspect_after",
                detector.suspect_after,
                self.beat_interval + instant,
            ),
            (
                "dead_after",
                detector.dead_after,
                detector.suspect_after.saturating_add(instant),
            ),
            ("settle_window", detector.settle_window, Duration::ZERO),
            ("quiet_time", claims.quiet_time, Duration::ZERO),
            ("leave_attempt", claims.leave_attempt, instant),
            ("ask_again", claims.ask_again, instant),
            ("dead_claim_grace", claims.dead_claim_grace, instant),
        ] {
            within(name, value, least, MAX_OPTION_TIME)?;
        }
        within(
            "indirect_after",
            detector.indirect_after,
            detector.suspect_after,
            detector.dead_after,
        )?;
        let many = u64::from(u32::MAX);
        for (name, value, most) in [
            ("capacity", self.capacity, MAX_CAPACITY),
            ("max_joining", number(self.max_joining), many),
            ("max_leaving", number(self.max_leaving), many),
            // The registry takes one of the open slots.
            (
                "max_open_databases",
                number(self.max_open_databases),
                number(MAX_OPEN_DATABASES - 1),
            ),
        ] {
            if !(1..=most).contains(&value) {
                return Err(OptionsError::Number {
                    name,
                    value,
                    least: 1,
                    most,
                });
            }
        }
        Ok(())
    }
}

fn within(
    name: &'static str,
    value: Duration,
    least: Duration,
    most: Duration,
) -> Result<(), OptionsError> {
    if (least..=most).contains(&value) {
        Ok(())
    } else {
        Err(OptionsError::Time {
            name,
            value,
            least,
            most,
        })
    }
}

fn number(value: usize) -> u64 {
    u64::try_from(value).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::member as peer;

    #[test]
    fn absurd_options_are_refused_with_their_number() {
        let me = peer(1);
        let good = Options {
            members: BTreeSet::from([me, peer(2)]),
            ..Options::default()
        };
        assert_eq!(good.check(me), Ok(()));
        let refused = |change: fn(&mut Options), says: &str| {
            let mut options = good.clone();
            change(&mut options);
            let error = options.check(me).unwrap_err();
            assert!(error.to_string().contains(says), "{error}");
        };
        refused(|options| options.members.clear(), "not among the 0 members");
        let all = |options: &mut Options| options.members.extend((0..=u8::MAX).map(peer));
        let mut most = good.clone();
        all(&mut most);
        assert_eq!((most.members.len(), most.check(me)), (MAX_MEMBERS, Ok(())));
        most.members.insert(PeerId::random());
        assert!(
            most.check(me)
                .unwrap_err()
                .to_string()
                .contains("257 members, the limit is 256")
        );
        refused(
            |options| options.beat_interval = Duration::ZERO,
            "beat_interval is 0ns",
        );
        refused(
            |options| options.membership.suspect_after = Duration::from_secs(1),
            "suspect_after is 1s, it must be 1.001s",
        );
        refused(
            |options| options.membership.dead_after = options.membership.suspect_after,
            "dead_after is 3s",
        );
        refused(
            |options| options.membership.indirect_after = Duration::from_secs(7),
            "indirect_after is 7s, it must be 3s to 6s",
        );
        refused(
            |options| options.membership.settle_window = Duration::MAX,
            "settle_window",
        );
        refused(
            |options| options.claims.leave_attempt = Duration::ZERO,
            "leave_attempt is 0ns",
        );
        refused(
            |options| options.claims.ask_again = Duration::ZERO,
            "ask_again is 0ns",
        );
        refused(
            |options| options.claims.dead_claim_grace = Duration::ZERO,
            "dead_claim_grace is 0ns",
        );
        refused(
            |options| options.capacity = 0,
            "capacity is 0, it must be 1 to",
        );
        refused(
            |options| options.capacity = MAX_CAPACITY + 1,
            "capacity is 1048577",
        );
        refused(|options| options.max_joining = 0, "max_joining is 0");
        refused(|options| options.max_leaving = 0, "max_leaving is 0");
        refused(
            |options| options.max_open_databases = 0,
            "max_open_databases is 0",
        );
        refused(
            |options| options.max_open_databases = 1_024,
            "max_open_databases is 1024, it must be 1 to 1023",
        );
    }
}
