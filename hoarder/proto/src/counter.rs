//! The arithmetic and the ops of a counter, which is the sum of the subtotals below its key. The `hoarder` crate states the rule.

use crdt::internal::{Action, Lifetime, WriteOp};
use crdt::{Condition, Dot, Key, KeyError, ReplicaId, RequestId, VersionVector};
use kvdb_proto::internal::SUBTOTAL;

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

/// One snapshot of a counter.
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
    /// Counts the winner of a key below the counter; `None` if that is not a subtotal.
    pub fn include(&mut self, counter: &Key, key: &Key, dot: Dot, value: &[u8]) -> Option<()> {
        let writer = u64::from_str_radix(key.as_str().rsplit_once(SUBTOTAL)?.1, 16).ok()?;
        let total = std::str::from_utf8(value).ok()?.parse().ok()?;
        subtotal_key(counter, writer).ok().filter(|it| it == key)?;
        self.sum = self.sum.checked_add(total)?;
        self.subtotals.push(Subtotal { writer, dot, total });
        Some(())
    }

    /// The counter's value.
    pub fn sum(&self) -> i128 {
        self.sum
    }

    /// The writers under whose ids an add must [`lookup`] its request first. Members share one id, and a put finds a record under
    /// its own id by itself.
    pub fn searched(&self, writer: u64, is_local: bool, has_put: bool) -> Vec<u64> {
        let writers = self.subtotals.iter().map(|it| it.writer);
        let others = writers.filter(|it| is_local && *it != writer);
        others.chain((!has_put).then_some(writer)).collect()
    }

    /// The put that adds to a writer's subtotal; `None` on overflow. Disconnected writers can together leave the range, so an
    /// add toward it is always allowed.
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

    /// Its id, unless the copy lacks one of its writes. A repair or rebase can discard writes that another node has, and so ends a
    /// writer as a restore does.
    pub fn id_in(&self, merged: &VersionVector) -> Option<u64> {
        merged.dominates(&self.written).then_some(self.id)
    }

    /// Records the block of an add.
    pub fn wrote(&mut self, dot: Dot) {
        self.written.raise(dot.replica, dot.seq);
    }
}
