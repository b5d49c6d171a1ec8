//! The counters of a [`Node`]. Each process has its own subtotal, which it replaces by compare-and-swap.

use crdt::internal::encloses;
use crdt::{Key, Prefix};
use hoarder_proto::internal::{Tally, subtotal_key};
use kvdb_db::internal::op_of;

use super::{Db as _, DbError, Durability, ErrorKind, Node, Written};

fn invalid(cause: String) -> DbError {
    DbError::new(ErrorKind::Invalid, cause)
}

async fn tally(node: &Node, counter: &Key) -> Result<Tally, DbError> {
    let mut tally = Tally::default();
    for entry in node.list(counter.as_str()).await? {
        let key = entry.key;
        let included = tally.include(counter, &key, entry.dot, &entry.value);
        included.ok_or_else(|| {
            invalid(format!(
                "{counter} is not a counter: {key} is not one of its subtotals"
            ))
        })?;
    }
    Ok(tally)
}

pub(super) async fn read(node: &Node, counter: &Key) -> Result<i64, DbError> {
    let sum = tally(node, counter).await?.sum();
    i64::try_from(sum).map_err(|_| invalid(format!("counter {counter} has overflowed to {sum}")))
}

pub(super) async fn add(node: &Node, counter: &Key, amount: i64) -> Result<Written, DbError> {
    check_add(node, counter)?;
    loop {
        let tally = tally(node, counter).await?;
        let run = (node.id as u64) << 32 | node.world(|it| it.incarnation(node.id));
        let writer = tally.writer_for(run, amount);
        let put = tally.add(subtotal_key(counter, writer)?, writer, amount);
        let put =
            put.ok_or_else(|| invalid(format!("the add would overflow counter {counter}")))?;
        match node.batch([op_of(put)]).await {
            // Another add of this process came first.
            Err(error) if error.kind() == ErrorKind::ConditionFailed => {}
            result => return result,
        }
    }
}

/// A member's add needs the write quorum, and an edge replica's the right to overwrite its subtotal.
fn check_add(node: &Node, counter: &Key) -> Result<(), DbError> {
    let database = &node.shared.database;
    let below = Prefix::parse(counter.as_str())?;
    if let Some(writable) = &node.shared.writable
        && node.world(|it| it.is_edge(node.id))
        && !encloses(writable, &below)
    {
        return Err(invalid(format!(
            "this replica may not change counter {counter}; grant it with `Simulation::writable`"
        )));
    }
    let quorum = node.world(|world| Some(world.controller(node.id)?.write_quorum(database)));
    match node.durability.zip(quorum) {
        Some((Durability::Require(needed), quorum)) if needed >= quorum => Ok(()),
        Some((_, quorum)) => Err(invalid(format!(
            "an add needs the write quorum of {quorum}; use require({quorum}) or the default durability"
        ))),
        None => Ok(()),
    }
}
