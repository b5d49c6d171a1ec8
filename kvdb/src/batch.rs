//! Builders for write operations and atomic batches.

use std::time::Duration;

use bytes::Bytes;
use crdt::limits::MAX_UINT;
use crdt::{Change, Condition, Dot, Durability, Expiry, Key, LocalOp, RequestId, Terms};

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
pub struct Op(LocalOp);

impl Op {
    /// Puts a value.
    #[must_use]
    pub fn put(key: Key, value: impl Into<Bytes>) -> Self {
        Self::expiring(key, value.into(), None)
    }

    /// Puts a value with an expiry time. Each reader hides it from that time by its own clock; it is deleted later.
    #[must_use]
    pub fn put_until(key: Key, value: impl Into<Bytes>, expiry: Expiry) -> Self {
        Self::expiring(key, value.into(), Some(expiry))
    }

    /// Like [`Op::put_until`], with a time to live in whole milliseconds on the local clock. Zero expires immediately. The
    /// expiry saturates at 2^63 ms after the Unix epoch.
    #[must_use]
    pub fn put_for(key: Key, value: impl Into<Bytes>, ttl: Duration) -> Self {
        Self::expiring(key, value.into(), expiry_after(ttl))
    }

    /// Sets the expiry of the key's values, or removes it with `None`, without rewriting them. They keep their dots, and watchers
    /// get no event. The outcome is [`crate::OpOutcome::Replaced`], or [`crate::OpOutcome::Absent`] if the key has no value.
    #[must_use]
    pub fn touch_until(key: Key, expiry: Option<Expiry>) -> Self {
        Self(LocalOp::touch(key, expiry))
    }

    /// Like [`Op::touch_until`], with a time to live as in [`Op::put_for`].
    #[must_use]
    pub fn touch(key: Key, ttl: Option<Duration>) -> Self {
        Self::touch_until(key, ttl.and_then(expiry_after))
    }

    /// Deletes the key.
    #[must_use]
    pub fn delete(key: Key) -> Self {
        Self(LocalOp::new(key, Change::Tombstone))
    }

    /// Requires that [`crate::Database::get`] finds no value on this node before the write; otherwise the whole batch fails
    /// with [`crate::WriteRefusal::Condition`]. Overrides [`Op::if_match`].
    ///
    /// The check covers local and already replicated writes. It is not a distributed lock: a node that has not received this
    /// write may accept the same precondition.
    #[must_use]
    pub fn if_absent(self) -> Self {
        self.condition(Condition::IfAbsent)
    }

    /// Requires that the current value has this dot. Overrides [`Op::if_absent`] and has the same guarantees.
    #[must_use]
    pub fn if_match(self, dot: Dot) -> Self {
        self.condition(Condition::IfMatch(dot))
    }

    /// Replaces only the siblings with these dots (at most 4,096), so that values written since an earlier or remote read
    /// survive. With no dots, a put adds a sibling. A delete that matches none returns [`crate::OpOutcome::Absent`]. A touch
    /// ignores this.
    #[must_use]
    pub fn seen(mut self, dots: impl IntoIterator<Item = Dot>) -> Self {
        if self.0.touches().is_none() {
            // No block has seq 0.
            self.terms().seen = Some(dots.into_iter().filter(|dot| dot.seq > 0).collect());
        }
        self
    }

    fn expiring(key: Key, value: Bytes, expiry: Option<Expiry>) -> Self {
        Self(LocalOp::new(key, Change::Put { value, expiry }))
    }

    fn condition(mut self, condition: Condition) -> Self {
        self.terms().condition = Some(condition);
        self
    }

    fn terms(&mut self) -> &mut Terms {
        self.0.terms.get_or_insert_default()
    }
}

fn expiry_after(ttl: Duration) -> Option<Expiry> {
    let ttl = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
    Expiry::at_unix_ms(wall_time().0.saturating_add(ttl).clamp(1, MAX_UINT))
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
    pub(crate) ops: Vec<LocalOp>,
    pub(crate) durability: Option<Durability>,
    pub(crate) request: Option<RequestId>,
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
        self.ops.push(op.0);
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
        self.request = Some(request);
        self
    }

    /// The ops, in order.
    #[must_use]
    pub fn ops(&self) -> &[LocalOp] {
        &self.ops
    }

    /// The id given by [`Batch::request`].
    #[must_use]
    pub fn request_id(&self) -> Option<RequestId> {
        self.request
    }

    /// The number of ops.
    pub fn len(&self) -> usize {
        self.ops.len()
    }

    /// Whether there is no op.
    pub fn is_empty(&self) -> bool {
        self.ops.is_empty()
    }
}

impl From<LocalOp> for Op {
    fn from(op: LocalOp) -> Self {
        Self(op)
    }
}

impl From<Op> for Batch {
    fn from(op: Op) -> Self {
        Self::new().op(op)
    }
}
