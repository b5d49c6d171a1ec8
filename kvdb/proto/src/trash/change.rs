//! The id that the values of one loss share.

use std::fmt;
use std::str::FromStr;

use crdt::WallTime;

use super::TrashedValue;

/// Identifies the batch in which a node lost some values. Concurrent writes without request ids can be one change.
///
/// An id is valid only on that node. A later change has a greater id, by the node's clock, and also a greater text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ChangeId {
    pub(super) lost_at: WallTime,
    revision: u64,
    request: u16,
}

impl fmt::Display for ChangeId {
    /// The fixed widths make the texts sort as the ids do.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:011x}-{:010x}-{:04x}",
            self.lost_at.0, self.revision, self.request
        )
    }
}

impl FromStr for ChangeId {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut parts = text.split('-');
        let mut number = || u64::from_str_radix(parts.next()?, 16).ok();
        let mut parse = || {
            Some(Self {
                lost_at: WallTime(number()?),
                revision: number()?,
                request: number()?.try_into().ok()?,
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
        ChangeId {
            lost_at: self.lost_at,
            revision: self.revision,
            request: self.request,
        }
    }
}
