//! The `counters` directive: each till, or each node without a fleet, adds to one counter and repeats some of its adds. In the
//! end, the counter is the sum of the adds.

use std::collections::BTreeMap;

use crdt::internal::{Write, WriteOp};
use crdt::{DatabaseId, Durability, Key, OpOutcome, RequestId};
use hoarder_proto::internal::{LocalWriter, Tally, local_request, lookup, subtotal_key};
use kvdb_proto::engine::types::{WriteError, Written};

use crate::observe::NodeId;
use crate::time::Time;
use crate::world::World;

const CHECK: &str = "an add counts once";
const COUNTER: &str = "/in/total";
/// The mean time between two attempts at a node.
const PAUSE: Time = Time::ms(400);
/// How many of a node's latest adds its caller may repeat.
const RECENT: usize = 20;

/// Whether a call lists the counter or adds to it.
pub(crate) fn is_counter_call(asked: &crate::fleet::Asked) -> bool {
    let key = asked.read.as_ref().or(asked.ops.first().map(|op| &op.key));
    key.is_some_and(|it| it.as_str().starts_with(COUNTER))
}

#[derive(Debug, Clone, Copy)]
struct Add {
    request: RequestId,
    amount: i64,
}

/// A node's caller, which outlives the node's processes.
#[derive(Debug, Default)]
struct Caller {
    done: Vec<Add>,
    /// It is repeated until it succeeds.
    pending: Option<Add>,
    /// It ends with the process.
    writer: Option<LocalWriter>,
}

#[derive(Debug, Default)]
pub(crate) struct Counters(BTreeMap<NodeId, Caller>);

impl Counters {
    /// Whether every add has succeeded.
    pub(crate) fn are_settled(&self) -> bool {
        self.0.values().all(|it| it.pending.is_none())
    }
}

impl World {
    pub(crate) fn start_counters(&mut self, id: NodeId) {
        if self.fleet.directives.counters && (self.is_edge(id) || !self.fleet.is_enabled()) {
            self.fleet.counters.0.entry(id).or_default().writer = None;
            self.add_later(id);
        }
    }

    /// A node's adds take turns.
    fn add_later(&mut self, id: NodeId) {
        let pause = Time(self.random.exponential(PAUSE.0));
        self.spawn(id, pause, move |world| {
            if world.begin_add(id).is_none() {
                world.add_later(id);
            }
        });
    }

    fn counter_at(&self, id: NodeId) -> Option<(DatabaseId, Key, Tally)> {
        let database = if self.fleet.is_enabled() {
            self.till_database(id)?
        } else {
            *self.databases.first()?
        };
        let (counter, mut tally) = (Key::parse(COUNTER).ok()?, Tally::default());
        let mut versions = self.versions(id, &database, &counter)?;
        versions.dedup_by(|a, b| a.key == b.key);
        for it in versions {
            tally.include(&counter, &it.key, it.dot, &it.value)?;
        }
        Some((database, counter, tally))
    }

    /// `CounterWriter::add`: looks for the request under every other writer, and then replaces this writer's subtotal.
    fn begin_add(&mut self, id: NodeId) -> Option<()> {
        let (database, counter, tally) = self.counter_at(id)?;
        let merged = self.stored(id, &database)?;
        let (caller, random) = (self.fleet.counters.0.get_mut(&id)?, &mut self.random);
        let recent = caller.done.iter().rev().nth(random.index(RECENT));
        let add = match (caller.pending, recent) {
            (Some(add), _) => add,
            _ if self.healed => return None,
            (_, Some(add)) if random.below(3) == 0 => *add,
            _ => *caller.pending.insert(Add {
                request: RequestId(random.id()),
                amount: i64::try_from(random.between(1, 1_000_000)).ok()?,
            }),
        };
        let current = caller.writer.as_ref().and_then(|it| it.id_in(&merged));
        let writer = current.unwrap_or_else(|| random.next());
        if current.is_none() {
            caller.writer = Some(LocalWriter::new(writer));
        }
        let key_of = |writer| subtotal_key(&counter, writer).ok();
        let mut steps = vec![(writer, tally.add(key_of(writer)?, writer, add.amount)?)];
        for other in tally.writers().filter(|it| *it != writer) {
            steps.push((other, lookup(key_of(other)?)));
        }
        self.continue_add((id, database), add, steps);
        Some(())
    }

    /// Commits the steps from the last to the first, until one succeeds.
    fn continue_add(&mut self, at: (NodeId, DatabaseId), add: Add, mut steps: Vec<(u64, WriteOp)>) {
        let Some((writer, op)) = steps.pop() else {
            return self.add_later(at.0);
        };
        let write = Write {
            request: Some(local_request(add.request, writer)),
            ops: vec![op],
            ..Write::default()
        };
        self.write_locally(
            at,
            write,
            Durability::Sync,
            move |world, result| match result {
                Ok(written) => {
                    world.added(at.0, add, &written, steps.is_empty());
                    world.add_later(at.0);
                }
                Err(WriteError::Refused(crdt::WriteRefusal::Condition { .. })) => {
                    world.continue_add(at, add, steps);
                }
                Err(_) => world.add_later(at.0),
            },
        );
    }

    fn added(&mut self, id: NodeId, add: Add, written: &Written, is_own: bool) -> Option<()> {
        let caller = self.fleet.counters.0.get_mut(&id)?;
        if let Some((writer, dot)) = caller.writer.as_mut().zip(written.dot).filter(|_| is_own) {
            writer.wrote(dot);
        }
        let first = caller.pending.take_if(|it| it.request == add.request);
        caller.done.extend(first);
        if written.ops.contains(&OpOutcome::Repeated) {
            self.count(if is_own {
                "adds_repeated"
            } else {
                "adds_found_under_earlier_writer"
            });
        } else if first.is_none() {
            let what = format!("n{id} applies the add {:?} again", add.request);
            self.note_violation(CHECK, Err(what));
        }
        Some(())
    }

    /// Once all copies are equal, compares one with the adds.
    pub(crate) fn check_counters(&mut self) {
        let callers = &self.fleet.counters.0;
        let Some(id) = callers.keys().next() else {
            return;
        };
        let adds = callers.values().flat_map(|it| &it.done);
        let expected: i128 = adds.map(|it| i128::from(it.amount)).sum();
        let found = self.counter_at(*id).map(|(.., tally)| tally.sum());
        if found != Some(expected) {
            let what = format!("the counter is {found:?}, but the adds sum to {expected}");
            self.note_violation(CHECK, Err(what));
        }
    }
}
