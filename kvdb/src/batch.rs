//! Builders for write operations and atomic batches.

use std::sync::OnceLock;
use std::time::Duration;

use bytes::Bytes;
use crdt::internal::{Action, IfExpiry, Lifetime, Write, WriteOp};
use crdt::{Condition, Dot, Durability, Expiry, Key, LocalOp, RequestId};

use crate::clock::wall_time;

/// A put, delete or touch of one key, with optional preconditions. Add it to a [`Batch`] or convert it into one:
///
/// ```
/// use kvdb::{Batch, Key, Op};
/// let key = Key::parse("/lock")?;
/// let batch = Batch::from(Op::put(key, "mine").if_absent());
/// # Ok::<(), kvdb::KeyError>(())
/// ```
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
    /// get no event. The outcome is [`crate::OpOutcome::Replaced`], or [`crate::OpOutcome::Absent`] if the key has no value.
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

    /// Requires that the key has no value; otherwise the whole batch fails with [`crate::WriteRefusal::Condition`]. Overrides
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
    /// survive. With no dots, a put adds a sibling. A delete that matches none returns [`crate::OpOutcome::Absent`]. A touch
    /// ignores this.
    #[must_use]
    pub fn seen(mut self, dots: impl IntoIterator<Item = Dot>) -> Self {
        if !matches!(self.0.action, Action::Touch(_)) {
            // No block has seq 0.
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

/// Writes that become visible atomically on every node. Building a batch takes time linear in its ops.
///
/// ```
/// use kvdb::{Batch, Key};
/// let batch = Batch::new().put(Key::parse("/a")?, "1").delete(Key::parse("/b")?);
/// # Ok::<(), kvdb::KeyError>(())
/// ```
#[derive(Debug, Clone, Default)]
pub struct Batch {
    pub(crate) write: Write,
    pub(crate) durability: Option<Durability>,
    /// The result of [`Self::ops`].
    local_ops: OnceLock<Vec<LocalOp>>,
}

impl Batch {
    /// An empty batch.
    pub fn new() -> Self {
        Self::default()
    }

    /// Puts a value. The last op on a key wins.
    #[must_use]
    pub fn put(self, key: Key, value: impl Into<Bytes>) -> Self {
        self.op(Op::put(key, value))
    }

    /// Deletes a key. The last op on a key wins.
    #[must_use]
    pub fn delete(self, key: Key) -> Self {
        self.op(Op::delete(key))
    }

    /// Adds an op. All preconditions must hold in the state before the batch; ops do not see each other's effects.
    #[must_use]
    pub fn op(mut self, op: Op) -> Self {
        self.write.push(op.0);
        self.local_ops.take();
        self
    }

    /// Overrides the node's default durability.
    #[must_use]
    pub fn durability(mut self, durability: Durability) -> Self {
        self.durability = Some(durability);
        self
    }

    /// Sets an idempotency key. A retry with the same id returns the original outcome without writing again, even if a
    /// precondition no longer holds. The id replicates with the block, so any node that has the block recognizes the retry.
    ///
    /// A batch that was rejected or had nothing to write leaves no record, so its retry is evaluated again.
    #[must_use]
    pub fn request(mut self, request: RequestId) -> Self {
        self.write.request = Some(request);
        self
    }

    /// The ops, in order, with times to live counted from the first call. They show neither a kept expiry nor [`Op::if_expiry`].
    #[must_use]
    pub fn ops(&self) -> &[LocalOp] {
        let convert = |op: &WriteOp| op.to_local(wall_time());
        self.local_ops
            .get_or_init(|| self.write.ops.iter().map(convert).collect())
    }

    /// The id given by [`Batch::request`].
    #[must_use]
    pub fn request_id(&self) -> Option<RequestId> {
        self.write.request
    }

    /// The number of ops.
    pub fn len(&self) -> usize {
        self.write.ops.len()
    }

    /// Whether there is no op.
    pub fn is_empty(&self) -> bool {
        self.write.ops.is_empty()
    }
}

impl From<LocalOp> for Op {
    fn from(op: LocalOp) -> Self {
        Self(op.into())
    }
}

impl From<Op> for Batch {
    fn from(op: Op) -> Self {
        Self::new().op(op)
    }
}

pub(crate) mod internal {
    use super::{Batch, Durability, Op, Write, WriteOp};

    /// A batch's contents.
    pub fn write_of(batch: &Batch) -> &Write {
        &batch.write
    }

    /// The result of [`Batch::durability`].
    pub fn durability_of(batch: &Batch) -> Option<Durability> {
        batch.durability
    }

    /// A batch's ops, to change them.
    pub fn ops_mut(batch: &mut Batch) -> &mut [WriteOp] {
        batch.local_ops.take();
        &mut batch.write.ops
    }

    /// A batch with these contents.
    pub fn batch_of(write: Write) -> Batch {
        Batch {
            write,
            ..Batch::new()
        }
    }

    /// An op with these contents.
    pub fn op_of(op: WriteOp) -> Op {
        Op(op)
    }
}
