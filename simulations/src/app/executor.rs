//! A single-threaded executor that alternates between one event of the world and polling all tasks, in the order of their creation.
//!
//! The only way to wait is [`Executor::until`], whose condition is checked after every event. So if no task has reached it, nothing
//! that the simulator does can make the tasks continue.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, ThreadId};

use futures::future::{FutureExt as _, LocalBoxFuture};

use super::Result;
use crate::ids::ProcessId;
use crate::observe::NodeId;
use crate::time::Time;
use crate::world::World;

/// Conditions are checked at least this often, since some depend on a clock.
const MAX_STEP: Time = Time::ms(25);
/// How often tasks may wake each other at one instant.
const MAX_ROUNDS: u32 = 100_000;

/// Why the tasks did not finish.
#[derive(Debug)]
pub(super) enum Halt {
    /// A task returned this error.
    Error(String),
    /// A task waits for something outside the simulation, or the tasks wait for each other.
    Foreign,
    /// Tasks keep waking themselves.
    Spinning,
    TimeLimit,
    /// The world has found a fault of its own.
    Violation(String),
}

struct Signal {
    thread: ThreadId,
    is_woken: AtomicBool,
    is_foreign: AtomicBool,
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        if thread::current().id() == self.thread {
            self.is_woken.store(true, Ordering::Relaxed);
        } else {
            self.is_foreign.store(true, Ordering::Relaxed);
        }
    }
}

pub(super) struct Executor {
    world: RefCell<World>,
    spawned: RefCell<Vec<LocalBoxFuture<'static, Result>>>,
    /// Woken after the next event. Combinators may poll only the futures that were woken.
    wakers: RefCell<Vec<Waker>>,
    /// Whether a task has waited for the world since the last event.
    is_awaited: Cell<bool>,
    /// The earliest end of a sleep.
    wake_at: Cell<Time>,
    /// The node whose task is being polled.
    pub(super) current: Cell<Option<NodeId>>,
    pub(super) time_limit: Cell<Time>,
}

impl Executor {
    pub(super) fn new(world: World) -> Self {
        Self {
            world: world.into(),
            spawned: RefCell::default(),
            wakers: RefCell::default(),
            is_awaited: Cell::new(false),
            wake_at: Cell::new(MAX_STEP),
            current: Cell::new(None),
            time_limit: Cell::new(Time(u64::MAX)),
        }
    }

    /// Tasks run between events, so the world is free.
    pub(super) fn world<T>(&self, call: impl FnOnce(&mut World) -> T) -> T {
        call(&mut self.world.borrow_mut())
    }

    pub(super) fn now(&self) -> Time {
        self.world(|it| it.now)
    }

    pub(super) fn spawn(&self, task: impl Future<Output = Result> + 'static) {
        self.spawned.borrow_mut().push(task.boxed_local());
    }

    /// Drops the tasks that have not started, which keep the executor alive.
    pub(super) fn clear(&self) {
        while !self.spawned.take().is_empty() {}
    }

    pub(super) async fn until<T>(&self, mut condition: impl FnMut(&mut World) -> Option<T>) -> T {
        poll_fn(|context| {
            let Some(value) = self.world(&mut condition) else {
                self.is_awaited.set(true);
                self.wakers.borrow_mut().push(context.waker().clone());
                return Poll::Pending;
            };
            Poll::Ready(value)
        })
        .await
    }

    pub(super) async fn sleep_until(&self, end: Time) {
        let is_over = |world: &mut World| {
            if world.now < end {
                self.wake_at.set(self.wake_at.get().min(end));
            }
            (world.now >= end).then_some(())
        };
        self.until(is_over).await;
    }

    pub(super) async fn sleep(&self, length: Time) {
        self.sleep_until(self.now() + length).await;
    }

    /// Runs a future as a part of a process: a pause delays it, and a crash drops it and gives `None`.
    pub(super) async fn within<T>(
        &self,
        process: ProcessId,
        future: impl Future<Output = T>,
    ) -> Option<T> {
        let id = process.node;
        let mut future = pin!(future);
        poll_fn(|context| {
            if !self.world(|it| it.lives(id, process.incarnation)) {
                return Poll::Ready(None);
            }
            self.wakers.borrow_mut().push(context.waker().clone());
            if self.world(|world| {
                world
                    .nodes
                    .get(id)
                    .is_some_and(|node| node.frozen.is_some())
            }) {
                self.is_awaited.set(true);
                return Poll::Pending;
            }
            let outer = self.current.replace(Some(id));
            let polled = future.as_mut().poll(context);
            self.current.set(outer);
            polled.map(Some)
        })
        .await
    }

    /// Runs until `main` has finished, or any task has failed.
    pub(super) fn run(&self, main: impl Future<Output = Result>) -> Result<(), Halt> {
        let signal = Arc::new(Signal {
            thread: thread::current().id(),
            is_woken: AtomicBool::new(true),
            is_foreign: AtomicBool::new(false),
        });
        let waker = Waker::from(Arc::clone(&signal));
        let context = &mut Context::from_waker(&waker);
        let failed = |error: Box<dyn std::error::Error>| Halt::Error(error.to_string());
        let mut main = pin!(main);
        let mut tasks = Vec::new();
        let mut rounds = 0;
        loop {
            signal.is_woken.store(false, Ordering::Relaxed);
            if let Poll::Ready(result) = main.as_mut().poll(context) {
                return result.map_err(failed);
            }
            tasks.append(&mut self.spawned.take());
            let mut result = Ok(());
            tasks.retain_mut(|task| {
                if result.is_ok()
                    && let Poll::Ready(ended) = task.poll_unpin(context)
                {
                    result = ended;
                    return false;
                }
                true
            });
            result.map_err(failed)?;
            if signal.is_woken.load(Ordering::Relaxed) || !self.spawned.borrow().is_empty() {
                rounds += 1;
                if rounds > MAX_ROUNDS {
                    return Err(Halt::Spinning);
                }
            } else if !self.is_awaited.take() || signal.is_foreign.load(Ordering::Relaxed) {
                return Err(Halt::Foreign);
            } else {
                rounds = 0;
                self.step()?;
            }
        }
    }

    fn step(&self) -> Result<(), Halt> {
        let mut world = self.world.borrow_mut();
        let until = self.wake_at.get();
        if !world.step(until) {
            world.rest_until(until);
        }
        if let Some(found) = world.violation() {
            let what = format!("{}: {}", found.checker, found.what);
            return Err(Halt::Violation(what));
        }
        if world.now > self.time_limit.get() {
            return Err(Halt::TimeLimit);
        }
        self.wake_at.set(world.now + MAX_STEP);
        self.wakers.borrow_mut().drain(..).for_each(Waker::wake);
        Ok(())
    }
}
