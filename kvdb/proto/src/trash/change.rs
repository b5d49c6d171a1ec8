//! The id that the values of one loss share.

use std::fmt;
use std::str::FromStr;

use crdt::WallTime;

use super::TrashedValue;
use super::link::Link;

/// Identifies the batch or the prefix deletion in which a node lost some values. Concurrent writes without request ids can be one change.
///
/// An id is valid only on that node. A later change has a greater id, by the node's clock, and also a greater text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ChangeId {
    pub(super) lost_at: WallTime,
    pub(super) revision: u64,
    pub(super) request: u16,
    /// Set if the change has several batches. The other fields are those of the first to arrive.
    pub(super) link: Option<Link>,
}

/// How far the change that removed a value reaches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Extent {
    /// It is the one batch that removed the value.
    Batch,
    /// It is this prefix deletion, which has several batches.
    Linked(ChangeId),
    /// It may have further batches, or be several changes.
    Unknown,
}

impl ChangeId {
    /// The link of the change's batches, if it has several.
    pub fn link(&self) -> Option<Link> {
        self.link
    }

    /// Whether this change removed the value. Each disk numbers a linked change by itself, so only the links are compared.
    pub(super) fn includes(&self, lost: &TrashedValue) -> bool {
        let other = lost.change();
        other == *self || (self.link.is_some() && other.link == self.link)
    }
}

impl fmt::Display for ChangeId {
    /// The fixed widths make the texts sort as the ids do.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:011x}-{:010x}-{:04x}",
            self.lost_at.0, self.revision, self.request
        )?;
        self.link
            .map_or(Ok(()), |link| write!(f, "-{}", hex::encode(link.0)))
    }
}

impl FromStr for ChangeId {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut parts = text.split('-');
        let number = |part: &str| u64::from_str_radix(part, 16).ok();
        let link = |part: &str| hex::FromHex::from_hex(part).ok().map(Link);
        let mut parse = || {
            Some(Self {
                lost_at: WallTime(number(parts.next()?)?),
                revision: number(parts.next()?)?,
                request: number(parts.next()?)?.try_into().ok()?,
                link: parts.next().and_then(link),
            })
        };
        // A text that was cut short must not name another change.
        let id = parse().filter(|id| id.to_string() == text);
        id.ok_or("expected the whole `change` of an entry in this node's trash")
    }
}

impl TrashedValue {
    /// The change in which it was lost.
    pub fn change(&self) -> ChangeId {
        match self.extent {
            Extent::Linked(change) => change,
            Extent::Batch | Extent::Unknown => ChangeId {
                lost_at: self.lost_at,
                revision: self.revision,
                request: self.request,
                link: None,
            },
        }
    }
}
