//! The builder of one write operation.

use std::time::Duration;

use bytes::Bytes;
use crdt::internal::{Action, IfExpiry, Lifetime, WriteOp};
use crdt::{Condition, Dot, Expiry, Key, LocalOp};

/// A put, delete or touch of one key, with optional preconditions, such as `Op::put(key, "mine").if_absent()`. Add it to a batch,
/// or convert it into one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Op(WriteOp);

impl Op {
    /// Puts a value.
    #[must_use]
    pub fn put(key: Key, value: impl Into<Bytes>) -> Self {
        Self::new(key, Action::Put(value.into(), Lifetime::Forever))
    }

    /// Puts a value with an expiry time. It is hidden from that time on, and deleted later.
    #[must_use]
    pub fn put_until(key: Key, value: impl Into<Bytes>, expiry: Expiry) -> Self {
        Self::new(key, Action::Put(value.into(), Lifetime::Until(expiry)))
    }

    /// Like [`Op::put_until`], with a time to live in whole milliseconds from when a node accepts the write. Zero expires
    /// immediately. The expiry saturates at 2^63 ms after the Unix epoch.
    #[must_use]
    pub fn put_for(key: Key, value: impl Into<Bytes>, ttl: Duration) -> Self {
        Self::new(key, Action::Put(value.into(), lifetime(ttl)))
    }

    /// Puts a value that keeps the current expiry: the latest among the unexpired values that it replaces. If there are none, it does
    /// not expire.
    #[must_use]
    pub fn put_keeping_expiry(key: Key, value: impl Into<Bytes>) -> Self {
        Self::new(key, Action::Update(value.into()))
    }

    /// Sets the expiry of the key's values, or removes it with `None`, without rewriting them. They keep their dots, and watchers
    /// get no event. The outcome is [`crdt::OpOutcome::Replaced`], or [`crdt::OpOutcome::Absent`] if the key has no value.
    #[must_use]
    pub fn touch_until(key: Key, expiry: Option<Expiry>) -> Self {
        Self::new(key, Action::Touch(expiry.into()))
    }

    /// Like [`Op::touch_until`], with a time to live as in [`Op::put_for`].
    #[must_use]
    pub fn touch(key: Key, ttl: Option<Duration>) -> Self {
        Self::new(key, Action::Touch(ttl.map_or(Lifetime::Forever, lifetime)))
    }

    /// Deletes the key.
    #[must_use]
    pub fn delete(key: Key) -> Self {
        Self::new(key, Action::Delete)
    }

    /// Requires that the key has no value; otherwise the whole batch fails with [`crdt::WriteRefusal::Condition`]. Overrides
    /// [`Op::if_match`].
    ///
    /// In a fleet, the holders agree on the outcome. A standalone node or edge replica checks its own copy, so a node that has not
    /// received this write may accept the same precondition.
    #[must_use]
    pub fn if_absent(self) -> Self {
        self.condition(Condition::IfAbsent)
    }

    /// Requires that the current value has this dot. Overrides [`Op::if_absent`] and has the same guarantees.
    #[must_use]
    pub fn if_match(self, dot: Dot) -> Self {
        self.condition(Condition::IfMatch(dot))
    }

    /// Requires that the key has a value with this expiry, or with none. Together with [`Op::if_match`], this also detects a touch.
    #[must_use]
    pub fn if_expiry(mut self, expiry: Option<Expiry>) -> Self {
        self.0.if_expiry = Some(IfExpiry(expiry));
        self
    }

    /// Replaces only the siblings with these dots (at most 4,096), so that values written since an earlier or remote read
    /// survive. With no dots, a put adds a sibling. A delete that matches none returns [`crdt::OpOutcome::Absent`]. A touch
    /// ignores this.
    #[must_use]
    pub fn seen(mut self, dots: impl IntoIterator<Item = Dot>) -> Self {
        if !matches!(self.0.action, Action::Touch(_)) {
            // A dot with seq 0 matches no block, and `LocalOp` uses such a dot to encode a touch.
            self.0.seen = Some(dots.into_iter().filter(|dot| dot.seq > 0).collect());
        }
        self
    }

    fn new(key: Key, action: Action) -> Self {
        Self(WriteOp::new(key, action))
    }

    fn condition(mut self, condition: Condition) -> Self {
        self.0.condition = Some(condition);
        self
    }
}

fn lifetime(ttl: Duration) -> Lifetime {
    Lifetime::For(u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX))
}

impl From<LocalOp> for Op {
    fn from(op: LocalOp) -> Self {
        Self(op.into())
    }
}

/// Wraps an internal `WriteOp`.
pub fn op_of(op: WriteOp) -> Op {
    Op(op)
}

/// Unwraps the internal `WriteOp`.
pub fn write_op_of(op: Op) -> WriteOp {
    op.0
}
