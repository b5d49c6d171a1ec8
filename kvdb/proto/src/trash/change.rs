//! The id that the values of one loss share.

use std::fmt;
use std::str::FromStr;

use crdt::WallTime;

use super::TrashedValue;

/// The hex digits of each part. A fixed width makes the texts sort as the ids do.
const DIGITS: usize = 12;

/// Identifies the batch in which a node lost some values. Writes that a node committed together are one change.
///
/// An id is valid only on that node. A later change has a greater id, by the node's clock, and also a greater text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ChangeId {
    pub(super) lost_at: WallTime,
    pub(super) revision: u64,
}

impl fmt::Display for ChangeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:0DIGITS$x}-{:0DIGITS$x}",
            self.lost_at.0, self.revision
        )
    }
}

impl FromStr for ChangeId {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let number = |part: &str| {
            let is_whole = part.len() >= DIGITS && part.bytes().all(|it| it.is_ascii_hexdigit());
            u64::from_str_radix(part, 16).ok().filter(|_| is_whole)
        };
        let id = text.split_once('-').and_then(|(time, revision)| {
            Some(Self {
                lost_at: WallTime(number(time)?),
                revision: number(revision)?,
            })
        });
        id.ok_or("expected the whole `change` of an entry in this node's trash")
    }
}

impl TrashedValue {
    /// The change in which it was lost.
    pub fn change(&self) -> ChangeId {
        ChangeId {
            lost_at: self.lost_at,
            revision: self.revision,
        }
    }
}
