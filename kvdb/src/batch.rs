//! Builders for write operations and atomic batches.

use std::sync::OnceLock;

use bytes::Bytes;
use crdt::internal::{PlainAttempt, Write, WriteOp};
use crdt::{Durability, Key, LocalOp, RequestId};
#[doc(inline)]
pub use kvdb_proto::Op;
use kvdb_proto::internal::write_op_of;

use crate::clock::{since_epoch, wall_time};

/// Generates a request id from a timestamp and random bytes. The timestamp keeps concurrent requests adjacent in the store, which
/// avoids a random lookup for each.
#[doc(hidden, alias = "internal")]
pub fn new_request() -> RequestId {
    RequestId((since_epoch().as_micros() << 64 | u128::from(rand::random::<u64>())).to_be_bytes())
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
    /// Caches the result of [`Self::ops`].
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
        self.write.push(write_op_of(op));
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
    /// In a fleet, a batch with an id of yours goes through agreement, since it may be a retry.
    #[must_use]
    pub fn request(mut self, request: RequestId) -> Self {
        self.write.request = Some(request);
        self
    }

    /// As [`Self::request`], and says which attempt of the request a fleet may commit without agreement.
    #[must_use]
    #[doc(hidden, alias = "internal")]
    pub fn attempt_of(mut self, request: RequestId, plain: PlainAttempt) -> Self {
        self.write.plain = plain;
        self.request(request)
    }

    /// The ops, in order, with each TTL converted to an expiry at the time of the first call. The result shows neither that an op keeps the
    /// existing expiry nor an [`Op::if_expiry`] condition.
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

    /// A batch's contents.
    #[doc(hidden, alias = "internal")]
    pub fn as_write(&self) -> &Write {
        &self.write
    }

    /// The durability set with [`Self::durability`], if any.
    #[doc(hidden, alias = "internal")]
    pub fn requested_durability(&self) -> Option<Durability> {
        self.durability
    }

    /// Mutable access to a batch's ops.
    #[doc(hidden, alias = "internal")]
    pub fn ops_mut(&mut self) -> &mut [WriteOp] {
        self.local_ops.take();
        &mut self.write.ops
    }

    /// A batch with these contents.
    #[doc(hidden, alias = "internal")]
    pub fn from_write(write: Write) -> Self {
        Self {
            write,
            ..Self::new()
        }
    }
}

impl From<Op> for Batch {
    fn from(op: Op) -> Self {
        Self::new().op(op)
    }
}
