//! The `counters` directive: a caller at each node adds to one counter, and repeats recent adds, also those of other nodes. In the
//! end, the counter is the sum of the adds.
//!
//! Members repeat only the adds of members, and tills those of tills, since the two record a request under different ids.

use std::collections::BTreeMap;

use crdt::internal::{Write, WriteOp};
use crdt::{DatabaseId, Durability, Key, OpOutcome, RequestId, Store as _, WallTime, WriteRefusal};
use hoarder_proto::internal::{
    LocalWriter, Tally, add_marker, local_request, lookup, subtotal_key,
};
use hoarder_proto::wire::{Code, decode_outcomes};
use kvdb_proto::engine::types::WriteError;

use crate::fleet::listing::{self, Version};
use crate::fleet::{Asked, request};
use crate::observe::NodeId;
use crate::time::Time;
use crate::world::World;

const CHECK: &str = "an add counts once";
const COUNTER: &str = "/in/total";
/// The mean time between two attempts at a node.
const PAUSE: Time = Time::ms(400);
/// How many of the latest adds a caller may repeat.
const RECENT: usize = 30;

/// Whether a call lists the counter or adds to it.
pub(crate) fn is_counter_call(asked: &Asked) -> bool {
    let key = asked.read.as_ref().or(asked.ops.first().map(|op| &op.key));
    key.is_some_and(|key| key.as_str().starts_with(COUNTER))
}

#[derive(Debug, Clone, Copy)]
struct Add {
    /// Its position among all adds.
    number: usize,
    request: RequestId,
    /// Positive, so that a read has bounds.
    amount: i64,
    /// The node whose caller repeats it until it succeeds.
    origin: NodeId,
    is_done: bool,
}

/// A node, and the writer of its process if it is a member.
#[derive(Debug, Clone, Copy)]
struct CounterCaller {
    node: NodeId,
    member_writer: u64,
}

/// One write of a local add: the put of a writer's subtotal, or a lookup under a writer.
#[derive(Debug)]
struct AddStep {
    writer: u64,
    op: WriteOp,
    is_put: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Counters {
    adds: Vec<Add>,
    /// A writer ends with its process.
    writers: BTreeMap<NodeId, LocalWriter>,
}

impl Counters {
    /// Whether every add has succeeded.
    pub(crate) fn are_settled(&self) -> bool {
        self.adds.iter().all(|it| it.is_done)
    }

    fn sum(&self, counts: impl Fn(&Add) -> bool) -> i128 {
        let adds = self.adds.iter().filter(|it| counts(it));
        adds.map(|it| i128::from(it.amount)).sum()
    }
}

fn tally(mut versions: Vec<Version>) -> Option<Tally> {
    let counter = Key::parse(COUNTER).ok()?;
    let mut tally = Tally::default();
    versions.dedup_by(|a, b| a.key == b.key);
    for version in versions {
        tally.include(&counter, &version.key, version.dot, &version.value)?;
    }
    Some(tally)
}

fn key_of(writer: u64) -> Option<Key> {
    subtotal_key(&Key::parse(COUNTER).ok()?, writer).ok()
}

fn marker_of(add: Add) -> Option<RequestId> {
    Some(add_marker(add.request, &Key::parse(COUNTER).ok()?))
}

impl World {
    pub(crate) fn start_counters(&mut self, id: NodeId) {
        if self.fleet.directives.counters {
            self.fleet.counters.writers.remove(&id);
            let member_writer = self.random.next();
            self.add_later(CounterCaller {
                node: id,
                member_writer,
            });
        }
    }

    /// A node's adds take turns.
    fn add_later(&mut self, caller: CounterCaller) {
        let id = caller.node;
        let pause = Time(self.random.exponential(PAUSE.0));
        self.spawn(id, pause, move |world| {
            let has_begun = if world.fleet.members.contains(&id) {
                world.add_at_member(caller)
            } else {
                world.add_locally(caller)
            };
            if has_begun.is_none() {
                world.add_later(caller);
            }
        });
    }

    /// The node's own unfinished add, a recent one of any node, or a new one.
    fn draw_add(&mut self, id: NodeId) -> Option<Add> {
        let adds = &mut self.fleet.counters.adds;
        let members = &self.fleet.members;
        let pending = adds.iter().find(|add| add.origin == id && !add.is_done);
        if pending.is_some() || self.healed {
            return pending.copied();
        }
        let is_alike = |add: &&Add| members.contains(&add.origin) == members.contains(&id);
        let mut recent = adds.iter().rev().take(RECENT).filter(is_alike);
        let repeated = match self.random.below(6) {
            0 | 1 => recent.nth(self.random.index(RECENT / 2)),
            2 => recent.find(|it| !it.is_done),
            _ => None,
        };
        if repeated.is_some() {
            return repeated.copied();
        }
        adds.push(Add {
            number: adds.len(),
            request: RequestId(self.random.id()),
            amount: i64::try_from(self.random.between(1, 1_000_000)).ok()?,
            origin: id,
            is_done: false,
        });
        adds.last().copied()
    }

    fn counter_call(&mut self) -> Asked {
        let number = self.fleet.number();
        Asked {
            number,
            client: 0,
            request: request(number),
            name: 0,
            ops: Vec::new(),
            durability: None,
            conditional: false,
            read: None,
            stale: false,
        }
    }

    /// `CounterWriter::add` on a member: a listing with a quorum check, and a put that the holders agree on.
    fn add_at_member(&mut self, caller: CounterCaller) -> Option<()> {
        let id = caller.node;
        let add = self.draw_add(id)?;
        let is_confirmed = |add: &Add| add.is_done && self.fleet.members.contains(&add.origin);
        let least = self.fleet.counters.sum(is_confirmed);
        let mut listing = self.counter_call();
        listing.read = Key::parse(COUNTER).ok();
        self.call_then(id, listing, move |world, code, answer| {
            let is_read = matches!(code, Code::Done | Code::Absent);
            let found = is_read.then(|| tally(listing::decode(&answer.payload)?));
            let has_begun = found.flatten().and_then(|tally| {
                let sum = tally.sum();
                let most = world.fleet.counters.sum(|_| true);
                if !(least..=most).contains(&sum) {
                    let what = format!("n{id} reads {sum}, expected {least} to {most}");
                    world.note_violation(CHECK, Err(what));
                }
                world.put_at_member(caller, add, &tally)
            });
            if has_begun.is_none() {
                world.add_later(caller);
            }
        })
    }

    fn put_at_member(&mut self, caller: CounterCaller, add: Add, tally: &Tally) -> Option<()> {
        let id = caller.node;
        let writer = tally.writer_for(caller.member_writer, add.amount);
        let op = tally.add(key_of(writer)?, writer, add.amount)?;
        let put = Asked {
            request: add.request,
            ops: vec![op.to_local(WallTime(0))],
            conditional: true,
            ..self.counter_call()
        };
        self.call_then(id, put, move |world, code, answer| {
            if code == Code::Done {
                let outcomes = decode_outcomes(answer.payload).unwrap_or_default();
                world.added(id, add, &outcomes, "adds_repeated");
            }
            world.add_later(caller);
        })
    }

    fn local_tally(&self, id: NodeId) -> Option<(DatabaseId, Tally)> {
        let database = if self.is_edge(id) {
            self.till_database(id)?
        } else if self.fleet.is_enabled() {
            DatabaseId::of(self.fleet.names.first()?, 0)
        } else {
            *self.databases.first()?
        };
        let versions = self.versions(id, &database, &Key::parse(COUNTER).ok()?)?;
        Some((database, tally(versions)?))
    }

    /// `CounterWriter::add` on other nodes: looks for a request that has a marker under every other writer, and then replaces this
    /// writer's subtotal. An add that began elsewhere is only looked for.
    fn add_locally(&mut self, caller: CounterCaller) -> Option<()> {
        let id = caller.node;
        let (database, tally) = self.local_tally(id)?;
        let merged = self.stored(id, &database)?;
        let add = self.draw_add(id)?;
        let writers = &mut self.fleet.counters.writers;
        let current = writers.get(&id).and_then(|it| it.id_in(&merged));
        let writer = current.unwrap_or_else(|| self.random.next());
        if current.is_none() {
            writers.insert(id, LocalWriter::new(writer));
        }
        let writer = tally.writer_for(writer, add.amount);
        let put = tally.add(key_of(writer)?, writer, add.amount);
        let put = put.filter(|_| add.origin == id);
        let process = self.process(id)?;
        let view = process.engine.store().view(&database).ok()?;
        let policy = process.machine.access();
        // All subtotals are small here.
        let is_retry = policy
            .has_record(&database, marker_of(add)?, None, &view)
            .ok()?;
        let others = tally.others(writer).into_iter().filter(|_| is_retry);
        let searched = others.chain(put.is_none().then_some(writer));
        let mut steps = Vec::from_iter(put.map(|op| AddStep {
            writer,
            op,
            is_put: true,
        }));
        for other in searched {
            steps.push(AddStep {
                writer: other,
                op: lookup(key_of(other)?),
                is_put: false,
            });
        }
        self.continue_add(caller, database, add, steps);
        Some(())
    }

    /// Commits the steps from the last to the first, until one succeeds.
    fn continue_add(
        &mut self,
        caller: CounterCaller,
        database: DatabaseId,
        add: Add,
        mut steps: Vec<AddStep>,
    ) {
        let id = caller.node;
        let Some(AddStep { writer, op, is_put }) = steps.pop() else {
            if add.origin != id {
                self.count("adds_unknown_elsewhere");
            }
            return self.add_later(caller);
        };
        let write = Write {
            request: Some(local_request(add.request, writer)),
            ops: vec![op],
            marker: marker_of(add),
            ..Write::default()
        };
        self.write_locally(
            id,
            database,
            write,
            Durability::Sync,
            move |world, result| {
                match result {
                    Ok(written) if is_put => {
                        if let Some((own, dot)) =
                            world.fleet.counters.writers.get_mut(&id).zip(written.dot)
                        {
                            own.wrote(dot);
                        }
                        world.added(id, add, &written.ops, "adds_repeated");
                    }
                    Ok(written) => {
                        world.added(id, add, &written.ops, "adds_found_under_earlier_writer");
                    }
                    Err(WriteError::Refused(WriteRefusal::Condition { .. })) => {
                        return world.continue_add(caller, database, add, steps);
                    }
                    Err(_) => {}
                }
                world.add_later(caller);
            },
        );
    }

    /// An attempt has succeeded. `add` is as it was when the attempt began, and `mark` counts the retries at its origin.
    fn added(&mut self, id: NodeId, add: Add, outcomes: &[OpOutcome], mark: &'static str) {
        if let Some(it) = self.fleet.counters.adds.get_mut(add.number) {
            it.is_done = true;
        }
        match (outcomes.contains(&OpOutcome::Repeated), add.origin == id) {
            (true, true) => self.count(mark),
            (true, false) => self.count("adds_found_elsewhere"),
            (false, _) if add.is_done => {
                let what = format!("n{id} applies the add {:?} again", add.request);
                self.note_violation(CHECK, Err(what));
            }
            (false, true) => {}
            (false, false) => self.count("adds_applied_elsewhere"),
        }
    }

    /// Once all copies are equal, compares one with the adds.
    pub(crate) fn check_counters(&mut self) {
        if !self.fleet.directives.counters {
            return;
        }
        let expected = self.fleet.counters.sum(|_| true);
        let copy = (0..self.nodes.len()).find_map(|id| self.local_tally(id));
        let found = copy.map(|(_, tally)| tally.sum());
        if found != Some(expected) {
            let what = format!("the counter is {found:?}, but the adds sum to {expected}");
            self.note_violation(CHECK, Err(what));
        }
    }
}
