//! The arithmetic and the ops of a counter, which is the sum of the subtotals below its key. The `hoarder` crate states the rule.

use crdt::internal::{Action, Lifetime, WriteOp};
use crdt::{Condition, Dot, Key, KeyError, ReplicaId, RequestId, VersionVector};
use kvdb_proto::internal::SUBTOTAL;
use sha2::{Digest as _, Sha256};

/// The highest writer id with a *small* subtotal, which is bounded so that an add need not read it to rule out an overflow. The keys of
/// small subtotals sort first.
pub const LAST_SMALL_WRITER: u64 = (1 << 48) - 1;
/// The largest magnitude of a small subtotal.
const MAX_SMALL: u128 = 1 << 40;
/// The largest magnitude of the sum of all small subtotals. Each run of a node also uses a replication writer id, of which a database can
/// have 2^22, so there are at most that many small subtotals.
const MAX_SMALL_SUM: u128 = MAX_SMALL << 22;

/// The writer id for the small subtotals of one run of a node.
pub fn small_writer(run: u64) -> u64 {
    run & LAST_SMALL_WRITER
}

#[derive(Debug)]
struct Subtotal {
    writer: u64,
    dot: Dot,
    total: i128,
}

/// The key of a writer's subtotal.
///
/// # Errors
/// It would be too long.
pub fn subtotal_key(counter: &Key, writer: u64) -> Result<Key, KeyError> {
    Key::parse(&format!("{}/{SUBTOTAL}{writer:016x}", counter.as_str()))
}

/// The subtotals that were read from a counter.
#[derive(Debug, Default)]
pub struct Tally {
    subtotals: Vec<Subtotal>,
    sum: i128,
}

fn put_if(key: Key, value: String, condition: Condition) -> WriteOp {
    WriteOp {
        condition: Some(condition),
        ..WriteOp::new(key, Action::Put(value.into(), Lifetime::Forever))
    }
}

impl Tally {
    /// Adds the winning value of a key below the counter to the tally; `None` if the key or the value is not a subtotal.
    pub fn include(&mut self, counter: &Key, key: &Key, dot: Dot, value: &[u8]) -> Option<()> {
        let writer = u64::from_str_radix(key.as_str().rsplit_once(SUBTOTAL)?.1, 16).ok()?;
        let total = std::str::from_utf8(value).ok()?.parse().ok()?;
        subtotal_key(counter, writer).ok().filter(|it| it == key)?;
        self.sum = self.sum.checked_add(total)?;
        self.subtotals.push(Subtotal { writer, dot, total });
        Some(())
    }

    /// The number of subtotals.
    pub fn count(&self) -> usize {
        self.subtotals.len()
    }

    /// Their sum.
    pub fn sum(&self) -> i128 {
        self.sum
    }

    /// Whether an add stays in range, even if this tally omits small subtotals.
    pub fn is_far_from_overflow(&self, amount: i64) -> bool {
        self.sum.saturating_add(amount.into()).unsigned_abs() < MAX_SMALL_SUM
    }

    /// The writer id for a run's next add: the run's small writer, unless that subtotal would exceed `MAX_SMALL`.
    pub fn writer_for(&self, run: u64, amount: i64) -> u64 {
        let small = small_writer(run);
        let own = self.subtotals.iter().find(|it| it.writer == small);
        let total = own.map_or(0, |it| it.total).saturating_add(amount.into());
        if total.unsigned_abs() <= MAX_SMALL {
            small
        } else {
            run | (1 << 63)
        }
    }

    /// The ids of the other writers. Outside a fleet, an add must first [`lookup`] its request under each of those ids.
    pub fn others(&self, writer: u64) -> Vec<u64> {
        let writers = self.subtotals.iter().map(|it| it.writer);
        writers.filter(|it| *it != writer).collect()
    }

    /// The put that adds to a writer's subtotal; `None` on overflow. Disconnected writers can together push the sum out of the range of
    /// `i64`, so an add that moves the sum back toward that range is allowed.
    pub fn add(&self, key: Key, writer: u64, amount: i64) -> Option<WriteOp> {
        let sum = self.sum.checked_add(amount.into())?;
        if i64::try_from(sum).is_err() && (sum < 0) == (amount < 0) {
            return None;
        }
        let own = self.subtotals.iter().find(|it| it.writer == writer);
        let total = own.map_or(0, |it| it.total).checked_add(amount.into())?;
        let condition = own.map_or(Condition::IfAbsent, |it| Condition::IfMatch(it.dot));
        Some(put_if(key, total.to_string(), condition))
    }
}

/// A put whose condition never holds, so it succeeds only as the retry of a recorded request.
pub fn lookup(key: Key) -> WriteOp {
    let replica = ReplicaId([0; 16]);
    let never = Condition::IfMatch(Dot { replica, seq: 1 });
    put_if(key, String::new(), never)
}

/// The id under which a node outside a fleet records a writer's attempt. Ids begin with the time, which keeps them cheap to index.
pub fn local_request(RequestId(id): RequestId, writer: u64) -> RequestId {
    RequestId((u128::from_be_bytes(id) ^ u128::from(writer)).to_be_bytes())
}

/// The request id of the marker that every attempt of an add records outside a fleet. It keeps the time prefix of the original id. The rest
/// is a hash, so that a caller cannot choose the id of another caller's write.
pub fn add_marker(RequestId(mut id): RequestId, counter: &Key) -> RequestId {
    let hash = Sha256::new_with_prefix(b"kvdb/add/1").chain_update(id);
    let hash = hash.chain_update(counter.as_bytes()).finalize();
    for (byte, hashed) in id.iter_mut().skip(6).zip(hash) {
        *byte = hashed;
    }
    RequestId(id)
}

/// A writer of a local copy, and the blocks that it has written there.
#[derive(Debug)]
pub struct LocalWriter {
    id: u64,
    written: VersionVector,
}

impl LocalWriter {
    /// The id must be random.
    pub fn new(id: u64) -> Self {
        let written = VersionVector::default();
        Self { id, written }
    }

    /// The writer's id, unless the copy lacks one of the writer's blocks. A repair or a rebase can discard writes that another node still
    /// has, so it ends the writer, as a restore does.
    pub fn id_in(&self, merged: &VersionVector) -> Option<u64> {
        merged.dominates(&self.written).then_some(self.id)
    }

    /// Records the block of an add.
    pub fn wrote(&mut self, dot: Dot) {
        self.written.raise(dot.replica, dot.seq);
    }
}
