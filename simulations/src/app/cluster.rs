//! The test's view of a run: it starts the application, scripts faults and waits for convergence.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::rc::Rc;
use std::time::{Duration, SystemTime};

use crdt::{DatabaseId, DatabaseName, Prefix};
use futures::future::try_join_all;
use hoarder_proto::internal::Grant;

use super::executor::Executor;
use super::history::{History, names, seconds};
use super::traps::Traps;
use super::{Node, Result};
use crate::clock::NodeClock;
use crate::ids::ProcessId;
use crate::observe::{End, NodeId};
use crate::random::Random;
use crate::time::Time;
use crate::world::World;

const CHECK_INTERVAL: Time = Time::ms(250);
/// As for a scenario. Redialling after a long outage takes minutes.
const MAX_CONVERGENCE: Time = Time::secs(2_400);
/// How long a restart waits for a wiped member to learn of the database.
const MAX_REJOIN: Time = Time::secs(60);

/// The state of one run.
pub(super) struct Shared {
    pub(super) executor: Executor,
    pub(super) history: Rc<RefCell<History>>,
    pub(super) traps: RefCell<Traps>,
    /// How many faults cut each link, by its sender and receiver.
    pub(super) cuts: RefCell<BTreeMap<[NodeId; 2], usize>>,
    pub(super) name: DatabaseName,
    pub(super) database: DatabaseId,
    /// Where edge replicas may overwrite keys, if their grant is limited.
    pub(super) writable: Option<BTreeSet<Prefix>>,
    /// The application's own stream on each node, which no fault shifts.
    pub(super) randoms: Vec<RefCell<Random>>,
}

impl Shared {
    /// The node's process, if it accepts calls.
    pub(super) fn serving(&self, world: &World, id: NodeId) -> Option<ProcessId> {
        if world.fleet.members.contains(&id) {
            world.member(id)?;
        } else {
            world.process(id)?.engine.replica(&self.database)?;
        }
        Some(ProcessId::new(id, world.incarnation(id)))
    }
}

/// The nodes of one run, which share one database. They are numbered from 0, and edge replicas come last. Cloning is cheap.
///
/// The test itself runs outside all nodes, so no fault stops it, and its variables survive crashes. A method panics if it is given
/// the number of no node.
#[derive(Clone)]
pub struct Cluster(pub(super) Rc<Shared>);

impl fmt::Debug for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Cluster({} nodes)", self.size())
    }
}

impl Cluster {
    /// The number of nodes.
    pub fn size(&self) -> usize {
        self.0.randoms.len()
    }

    /// A node's database. While the node is down, its calls fail with [`ErrorKind::Closed`](super::ErrorKind::Closed).
    pub fn node(&self, id: usize) -> Node {
        self.check(id);
        Node::new(Rc::clone(&self.0), id)
    }

    /// Runs an application in a node's process. A crash drops it wherever it waits, and after the restart it is called again.
    ///
    /// # Errors
    /// The message of the application's error, with the node's number.
    pub async fn run_on<T>(&self, id: usize, app: impl AsyncFn(Node) -> Result<T>) -> Result<T> {
        let node = self.node(id);
        loop {
            let process = self.until_serving(id).await;
            let ended = self.0.executor.within(process, app(node.clone())).await;
            if let Some(result) = ended {
                return result.map_err(|error| node.blame(&*error));
            }
        }
    }

    /// As [`Self::run_on`], on all nodes at once. The results are in the order of the nodes.
    ///
    /// # Errors
    /// The first error.
    pub async fn run_on_all<T>(&self, app: impl AsyncFn(Node) -> Result<T>) -> Result<Vec<T>> {
        try_join_all((0..self.size()).map(|id| self.run_on(id, &app))).await
    }

    /// Ends all faults, starts all nodes, corrects their clocks, and waits until all copies are equal. No random fault follows.
    ///
    /// # Errors
    /// The copies never become equal.
    pub async fn settle(&self) -> Result {
        self.note(&[], "all faults end".to_owned());
        self.0.traps.borrow_mut().disarm();
        self.0.executor.world(|world| {
            world.heal();
            let right = NodeClock::new(0, 0).system(world.now).0;
            for node in &mut world.nodes {
                let error = right.wrapping_sub(node.clock.system(world.now).0);
                node.clock.step(world.now, error.cast_signed());
            }
        });
        self.converge(|_| true).await
    }

    /// The true time, which no fault of a node's clock changes.
    pub fn now(&self) -> SystemTime {
        let time = NodeClock::new(0, 0).system(self.0.executor.now());
        SystemTime::UNIX_EPOCH + Duration::from_millis(time.0)
    }

    /// Waits in virtual time, for at least a millisecond.
    pub async fn sleep(&self, duration: Duration) {
        let length = Time::from_duration(duration).max(Time::ms(1));
        self.0.executor.sleep(length).await;
    }

    /// Cuts the links between two groups of nodes. Nodes that still reach both groups relay between them.
    pub fn cut(&self, one: &[usize], other: &[usize]) {
        self.set_links(one, other, true, true);
    }

    /// Restores all links.
    pub fn heal(&self) {
        self.note(&[], "all links are restored".to_owned());
        self.0.cuts.borrow_mut().clear();
        self.0.executor.world(|world| {
            let all = 0..world.nodes.len();
            for from in all.clone() {
                all.clone().for_each(|to| world.cut_path(from, to, false));
            }
        });
    }

    /// Kills a node's process, with the application and its tasks. The node stays down until [`Self::restart`].
    pub fn crash(&self, id: usize) {
        self.check(id);
        self.0.executor.world(|it| it.end_process(id, End::Process));
    }

    /// As [`Self::crash`], and the node also loses its disk.
    pub fn wipe(&self, id: usize) {
        self.check(id);
        self.0.executor.world(|world| {
            world.end_process(id, End::Disk);
            world.wipe_edge(id);
        });
    }

    /// Starts a node that is down, and waits until it accepts calls. A wiped member gets a minute to rejoin its fleet.
    pub async fn restart(&self, id: usize) {
        self.check(id);
        self.0.executor.world(|it| it.boot(id));
        self.until_serving(id).await;
        let limit = self.0.executor.now() + MAX_REJOIN;
        let has_rejoined = |world: &mut World| {
            let member = world.controller(id);
            let knows = member
                .is_none_or(|controller| controller.registry().live(&self.0.database).is_some());
            (knows || world.now >= limit).then_some(())
        };
        self.0.executor.until(has_rejoined).await;
    }

    /// Stops a running node's process for a time, with the application and its tasks.
    pub fn pause(&self, id: usize, duration: Duration) {
        self.check(id);
        let length = Time::from_duration(duration);
        if self.0.executor.world(|it| it.pause(id, length)) {
            self.note(&[id], format!("pauses for {} s", seconds(length)));
        }
    }

    /// Steps a node's wall clock forwards or backwards.
    pub fn step_clock(&self, id: usize, milliseconds: i64) {
        self.check(id);
        self.note(&[id], format!("clock steps by {milliseconds:+} ms"));
        self.0.executor.world(|world| {
            if let Some(node) = world.nodes.get_mut(id) {
                node.clock.step(world.now, milliseconds);
            }
        });
    }

    pub(super) fn set_links(&self, from: &[NodeId], to: &[NodeId], is_mutual: bool, is_cut: bool) {
        from.iter().chain(to).for_each(|id| self.check(*id));
        let what = match (is_cut, is_mutual) {
            (true, true) => "cut off from",
            (true, false) => "unable to send to",
            (false, _) => "end of the cut from",
        };
        self.note(from, format!("{what} {}", names(to)));
        let mut cuts = self.0.cuts.borrow_mut();
        self.0.executor.world(|world| {
            let mut set = |from, to| {
                let count = cuts.entry([from, to]).or_default();
                *count = count.saturating_add_signed(if is_cut { 1 } else { -1 });
                world.cut_path(from, to, *count > 0);
            };
            for (one, other) in from.iter().flat_map(|a| to.iter().map(move |b| (*a, *b))) {
                set(one, other);
                if is_mutual {
                    set(other, one);
                }
            }
        });
    }

    /// Waits until the nodes are connected, a fleet has placed its database and agreed on the time, and replicas have their grant.
    pub(super) async fn form(&self, grant: &Grant) -> Result {
        let database = self.0.database;
        let size = self.size();
        let is_ready = |world: &mut World, id: NodeId| {
            if !world.fleet.is_enabled() {
                return Some(world.process(id)?.machine.durable(&database).len() == size);
            }
            if !world.is_edge(id) {
                let controller = world.controller(id)?;
                controller.registry().live(&database)?;
                return Some(controller.is_time_agreed());
            }
            world.controller(0)?.registry().live(&database)?;
            world.grant_replica(id, grant)?;
            let node = world.nodes.get(id)?;
            let policy = world.process(id)?.machine.access();
            Some(!policy.is_read_only() && node.clock.trusted(world.now).is_some())
        };
        self.converge(|world| (0..size).all(|id| is_ready(world, id) == Some(true)))
            .await
    }

    /// The wait does not count against the test's time limit.
    async fn converge(&self, is_ready: impl Fn(&mut World) -> bool) -> Result {
        let executor = &self.0.executor;
        let began = self.0.executor.now();
        let left = executor.time_limit.replace(Time(u64::MAX)).since(began);
        let is_done = |world: &mut World| {
            is_ready(world)
                && (0..self.size()).all(|id| self.0.serving(world, id).is_some())
                && world.all_equal()
        };
        while executor.now() < began + MAX_CONVERGENCE {
            executor.sleep(CHECK_INTERVAL).await;
            if executor.world(is_done) {
                executor.time_limit.set(executor.now() + left);
                return Ok(());
            }
        }
        let fleet = executor.world(|it| it.describe_fleet());
        let advice =
            "unless a task keeps writing, or too many disks were wiped, this is a bug in kvdb";
        Err(format!("the nodes did not converge; {advice}\n{fleet}")
            .trim_end()
            .into())
    }

    async fn until_serving(&self, id: NodeId) -> ProcessId {
        self.0.executor.until(|it| self.0.serving(it, id)).await
    }

    fn note(&self, nodes: &[NodeId], text: String) {
        let now = self.0.executor.now();
        let mut history = self.0.history.borrow_mut();
        history.add(now, nodes, Vec::new(), text);
    }

    fn check(&self, id: NodeId) {
        let size = self.size();
        assert!(id < size, "there is no node {id}; the cluster has {size}");
    }
}
