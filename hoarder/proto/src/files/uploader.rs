//! Which uploads a call may treat as its own, and whether its writes can have conditions.

use super::{Owner, UploadId};

/// The node at which a call runs, and whether that call has a fleet's quorum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Uploader {
    /// A standalone peer or an edge replica.
    Node(Owner),
    /// A member, for a call whose reads see all confirmed writes, and whose writes need a quorum.
    Quorum(Owner),
    /// A member, for a call whose writes need no quorum. Other members may lack those, and it may lack theirs.
    NoQuorum {
        /// The member.
        member: Owner,
        /// The call's reads do without a quorum too.
        reads_stale: bool,
    },
}

impl Uploader {
    /// Whether the call's reads must not wait for a quorum.
    pub fn reads_stale(self) -> bool {
        matches!(
            self,
            Self::NoQuorum {
                reads_stale: true,
                ..
            }
        )
    }

    /// The owner of the uploads that the call begins or resumes.
    pub(super) fn owner(self) -> Owner {
        match self {
            Self::Node(owner) | Self::NoQuorum { member: owner, .. } => owner,
            Self::Quorum(_) => Owner::FLEET,
        }
    }

    /// Whether the call would see the upload's head if there were one.
    pub(super) fn owns(self, id: UploadId) -> bool {
        id.owner == self.owner() || self == Self::Quorum(id.owner)
    }

    /// A fleet checks conditions only with a quorum.
    pub(super) fn has_conditions(self) -> bool {
        !matches!(self, Self::NoQuorum { .. })
    }
}
