//! The writes of a [`Node`]: through the fleet on a member, and otherwise to the local copy, with a barrier.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use crdt::internal::{Action, PlainAttempt, Write};
use crdt::{RequestId, VersionVector, WallTime};
use hoarder_proto::internal::{Ordering, Outcome, WriteMode, kind_of_write, submit_write};
use hoarder_proto::limits::{ANSWER_GRACE, DEFAULT_DEADLINE, MAX_HOLDERS};
use hoarder_proto::wire::{Code, Refusal, decode_outcomes};
use kvdb_proto::internal::needs_time;

use super::faults::cut_off;
use super::node::Label;
use super::{Db as _, DbError, Durability, ErrorKind, Node, Written};
use crate::fleet::CallReply;
use crate::time::Time;
use crate::world::World;

/// How long an edge replica waits to learn the time.
const TIME_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a write waits after it has lost its connection, or if its node knows that it is cut off.
const EARLY_FAILURE: Duration = Duration::from_millis(250);

/// A write that may exist.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
struct Unsettled {
    message: String,
    write: Write,
    durability: Option<Durability>,
    deadline: Duration,
}

fn unknown() -> DbError {
    let message = "no response; the write may or may not exist";
    DbError::new(ErrorKind::MaybeWritten, message)
}

fn unconfirmed() -> DbError {
    DbError::new(ErrorKind::MaybeWritten, "written, but not confirmed")
}

fn not_ready() -> DbError {
    let message = "no ready holder was reached; nothing was written";
    DbError::new(ErrorKind::Unavailable, message)
}

fn refused(refusal: Refusal) -> DbError {
    DbError::new(refusal.error_kind(), refusal)
}

/// Ends a member's call, also if its future is dropped.
struct Call<'a> {
    node: &'a Node,
    token: u64,
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        self.node.world(|it| it.end_call(self.node.id, self.token));
    }
}

impl Node {
    pub(super) async fn commit(&self, mut write: Write) -> Result<Written, DbError> {
        let waits = self.durability.is_some_and(|it| it != Durability::Local);
        if waits || self.is_member() || self.is_swapping || self.deadline != DEFAULT_DEADLINE {
            write.request = Some(self.new_request());
        }
        self.pause_past_lease(Some(&write)).await;
        self.send(write, false).await
    }

    pub(super) async fn repeat(&self, error: &DbError) -> Result<Written, DbError> {
        let Some(it) = error.downcast_ref::<Unsettled>() else {
            let cause = format!("no write can be retried after: {error}");
            return Err(DbError::new(ErrorKind::Invalid, cause));
        };
        let original = Self {
            durability: it.durability,
            deadline: it.deadline,
            ..self.clone()
        };
        original.send(it.write.clone(), true).await
    }

    fn new_request(&self) -> RequestId {
        RequestId(self.world(|it| it.random.id()))
    }

    async fn send(&self, write: Write, is_retry: bool) -> Result<Written, DbError> {
        let Self {
            durability,
            deadline,
            ..
        } = *self;
        if deadline.is_zero() {
            return Err(DbError::new(
                ErrorKind::Invalid,
                "the deadline must be longer than zero",
            ));
        }
        if let Some(needed) = durability.map(Durability::needed)
            && !(1..=MAX_HOLDERS).contains(&needed)
        {
            let cause = format!("a write must wait for 1 to {MAX_HOLDERS} holders, not {needed}");
            return Err(DbError::new(ErrorKind::Invalid, cause));
        }
        let paths = write.ops.iter().map(|op| op.key.to_string()).collect();
        let ops = self.shared.history.borrow_mut().ops(&write.ops);
        let text = format!("{}{ops}", if is_retry { "retry: " } else { "" });
        let attempt = self.attempt(&write, is_retry);
        let label = Label {
            paths,
            text,
            is_read: false,
        };
        let result = self.call(label, attempt, |history, written: &Written| {
            written.dot.map_or("no change".into(), |it| history.dot(it))
        });
        let result = result.await.map_err(|error| {
            let message = match error.kind() {
                ErrorKind::MaybeWritten if write.request.is_some() => error.to_string(),
                kind if !is_retry || kind == ErrorKind::ConditionFailed => return error,
                _ => format!("the write may exist, and its retry failed: {error}"),
            };
            let unsettled = Unsettled {
                message,
                write,
                durability,
                deadline,
            };
            DbError::new(ErrorKind::MaybeWritten, unsettled)
        });
        result.inspect_err(|error| {
            let is_unsettled = is_retry && error.kind() == ErrorKind::MaybeWritten;
            self.count(|it| it.unsettled_retries += u64::from(is_unsettled));
            self.count(|coverage| coverage.failed(error.kind()));
        })
    }

    /// One attempt, under the traps that it triggers.
    async fn attempt(&self, write: &Write, is_retry: bool) -> Result<Written, DbError> {
        let traps = &self.shared.traps;
        let now = self.shared.executor.now();
        let durability = self.durability;
        let is_member = self.is_member();
        let waits = durability.map_or(is_member, |it| it.needed() > 1) && self.cluster().size() > 1;
        if waits && let Some(cut) = traps.borrow_mut().cut(now, self.id) {
            cut_off(&self.cluster(), self.id, cut);
        }
        let can_time_out = self.deadline != DEFAULT_DEADLINE
            || (waits && !matches!(durability, Some(Durability::Prefer(_))));
        let request = write.request.filter(|_| can_time_out);
        let loss = request.and_then(|request| traps.borrow_mut().loss(now, request));
        let result = match loss {
            Some(loss) if !loss.is_applied => Err(unknown()),
            _ if is_member => self.write_in_fleet(write, durability, is_retry).await,
            _ => self.write_locally(write.clone(), durability).await,
        };
        if result.is_ok() {
            let (now, wall) =
                self.world(|world| (world.now, world.view().wall(self.id, world.now)));
            traps.borrow_mut().wrote(now, wall, self.id, write);
        }
        if loss.is_none() || matches!(&result, Err(error) if error.kind() == ErrorKind::Invalid) {
            return result;
        }
        self.sleep(EARLY_FAILURE.min(self.time_left(now))).await;
        Err(unknown())
    }

    async fn write_in_fleet(
        &self,
        write: &Write,
        durability: Option<Durability>,
        is_retry: bool,
    ) -> Result<Written, DbError> {
        let name = &self.shared.name;
        let began = self.shared.executor.now();
        if needs_time(write) && self.world(|it| self.trusted_time(it)).is_none() {
            let ask = |world: &mut World, token| {
                world.await_time(self.id, token, name, durability, self.deadline / 2);
            };
            let reply = self.ask_member(ask).await;
            if reply.is_none_or(|it| it.code != Code::Done) {
                return Err(not_ready());
            }
        }
        let has_touch = (write.ops.iter()).any(|op| matches!(op.action, Action::Touch(_)));
        let is_synced = |world: &mut World| Some(world.controller(self.id)?.has_synced_registry());
        if has_touch && self.world(is_synced) != Some(true) {
            return Err(not_ready());
        }
        let mode = WriteMode {
            durability,
            ordering: Ordering::Default,
            attempt: false,
            stale: true,
        };
        let request = write.request.unwrap_or_else(|| self.new_request());
        let now = self.world(|world| world.view().wall(self.id, world.now));
        let mut call =
            submit_write(name, request, write, mode, now).map_err(|error| refused(error.into()))?;
        call.plain = if is_retry {
            PlainAttempt::Another
        } else {
            PlainAttempt::This
        };
        let left = self.time_left(began);
        let reply = self.ask_member(|world, token| world.submit_call(self.id, token, call, left));
        let CallReply { code, answer } = reply.await.ok_or_else(unknown)?;
        match (Outcome::of(code, &answer), code) {
            (Outcome::Confirmed, _) => Ok(Written {
                dot: answer.dot,
                ops: decode_outcomes(answer.payload).map_err(|_| unknown())?,
            }),
            (Outcome::Unconfirmed, _) => Err(unconfirmed()),
            (Outcome::Unknown, _) => Err(unknown()),
            (outcome, Code::Refused | Code::NotEnoughHolders) => {
                let error = Refusal::decode(answer.payload).map_or_else(|_| unknown(), refused);
                // After an attempt that may have been written, a failed condition counts only if it is final.
                let is_open = is_retry && outcome == Outcome::NotWritten;
                match error.kind() {
                    ErrorKind::ConditionFailed if is_open => Err(unknown()),
                    _ => Err(error),
                }
            }
            _ => Err(not_ready()),
        }
    }

    async fn ask_member(&self, submit: impl FnOnce(&mut World, u64)) -> Option<CallReply> {
        let (then, reply) = self.callback();
        let call = Call {
            node: self,
            token: self.world(|it| it.begin_call(then)),
        };
        self.world(|it| submit(it, call.token));
        self.timeout(self.deadline + ANSWER_GRACE, reply).await
    }

    async fn write_locally(
        &self,
        write: Write,
        durability: Option<Durability>,
    ) -> Result<Written, DbError> {
        let executor = &self.shared.executor;
        let database = self.shared.database;
        let began = executor.now();
        if needs_time(&write) && self.world(|it| it.is_edge(self.id)) {
            let time = executor.until(|it| self.trusted_time(it));
            self.timeout(TIME_TIMEOUT, time).await;
        }
        let (then, reply) = self.callback();
        self.world(|world| {
            let sync = crdt::Durability::Sync;
            world.write_locally(self.id, database, write, sync, move |_, result| {
                then(result);
            });
        });
        let written = reply.await;
        let written = written.map_err(|error| DbError::new(kind_of_write(&error), error))?;
        let Some(durability) = durability.filter(|it| it.needed() > 1) else {
            return Ok(written);
        };
        let blocks = match written.dot {
            Some(dot) => VersionVector::from_iter([(dot.replica, dot.seq)]),
            None => (self.world(|it| it.stored(self.id, &database))).unwrap_or_default(),
        };
        self.world(|it| it.hurry(self.id, database, &blocks));
        // How long to wait for further acknowledgements before the next check; `None` ends the wait.
        let next_check = |world: &mut World| {
            let Some(process) = world.process(self.id) else {
                return Some(self.deadline);
            };
            let machine = &process.machine;
            let copies = machine.durable(&database);
            let holders = machine.access().confirming(&database, &copies, &blocks);
            let now = process.uptime(world.now).duration();
            match durability {
                _ if holders.len() >= durability.needed().into() => None,
                Durability::Prefer(_) => machine.awaits_writers(&database, &holders, now),
                _ => Some(self.deadline),
            }
        };
        let held = async {
            while let Some(pause) = self.world(next_check) {
                let ended = executor.until(|world| next_check(world).is_none().then_some(()));
                self.timeout(pause, ended).await;
            }
        };
        let mut left = self.time_left(began);
        let early = executor.now() + Time::from_duration(EARLY_FAILURE);
        if self.shared.traps.borrow().is_cut_noticed(early, self.id) {
            left = left.min(EARLY_FAILURE);
        }
        match (self.timeout(left, held).await, durability) {
            (None, Durability::Require(_)) => Err(unconfirmed()),
            _ => Ok(written),
        }
    }

    /// A callback for the world, and the future of its argument.
    fn callback<T: 'static>(&self) -> (impl FnOnce(T) + use<T>, impl Future<Output = T>) {
        let slot = Rc::new(Cell::new(None));
        let filled = Rc::clone(&slot);
        let argument = self.shared.executor.until(move |_| filled.take());
        (move |value| slot.set(Some(value)), argument)
    }

    fn trusted_time(&self, world: &World) -> Option<WallTime> {
        world.nodes.get(self.id)?.clock.trusted(world.now)
    }

    fn time_left(&self, began: Time) -> Duration {
        self.deadline
            .saturating_sub(self.shared.executor.now().since(began).duration())
    }
}
