//! The application's view of a run: its node's database, clock, tasks and randomness.

use std::error::Error;
use std::fmt;
use std::rc::Rc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use crdt::internal::Write;
use crdt::{Prefix, WallTime};
use futures::stream::LocalBoxStream;
use hoarder_proto::limits::{DEFAULT_DEADLINE, MAX_DEADLINE};
use kvdb_db::internal::{resolve, update, write_op_of};

use super::cluster::Shared;
use super::coverage::Coverage;
use super::history::{History, MAX_LINES};
use super::{
    Change, Cluster, Db, DbError, Durability, Entry, ErrorKind, Op, Result, Update, Written,
    counters,
};
use crate::ids::ProcessId;
use crate::observe::NodeId;
use crate::time::Time;
use crate::world::World;

/// The least and the most microseconds before a call reaches its node. A loop of calls thus advances the time.
const CALL_DELAY: (u64, u64) = (20, 200);

/// A call as the history shows it.
pub(super) struct Label {
    pub(super) paths: Vec<String>,
    pub(super) text: String,
    pub(super) is_read: bool,
}

/// The database on one simulated node; [`Db`] has its calls. Cloning is cheap.
#[derive(Clone)]
pub struct Node {
    pub(super) shared: Rc<Shared>,
    pub(super) id: NodeId,
    pub(super) durability: Option<Durability>,
    pub(super) deadline: Duration,
    pub(super) confirms_reads: bool,
    /// The handle serves a compare-and-swap loop. Its writes have request ids, and its pauses take none of the application's
    /// random numbers.
    pub(super) is_swapping: bool,
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Node({})", self.id)
    }
}

impl Node {
    pub(super) fn new(shared: Rc<Shared>, id: NodeId) -> Self {
        Self {
            shared,
            id,
            durability: None,
            deadline: DEFAULT_DEADLINE,
            confirms_reads: false,
            is_swapping: false,
        }
    }

    /// The node's number.
    pub fn id(&self) -> usize {
        self.id
    }

    /// The node's wall clock, in place of [`SystemTime::now`].
    pub fn now(&self) -> SystemTime {
        let time = self.world(|world| Some(world.nodes.get(self.id)?.clock.system(world.now)));
        SystemTime::UNIX_EPOCH + Duration::from_millis(time.map_or(0, |WallTime(ms)| ms))
    }

    /// A number below `end` that depends only on the seed. A restart does not repeat the sequence.
    pub fn random(&self, end: u64) -> u64 {
        let random = self.shared.randoms.get(self.id);
        random.map_or(0, |random| random.borrow_mut().below(end))
    }

    /// Sleeps for a random time, which spreads an application's calls over the faults.
    pub async fn sleep_up_to(&self, most: Duration) {
        let length = Time(self.random(Time::from_duration(most).0));
        self.sleep(length.duration()).await;
    }

    /// Runs a task in the node's current process, until it ends, the node crashes or the test ends. Its error fails the test.
    pub fn spawn(&self, task: impl Future<Output = Result> + 'static) {
        let node = self.clone();
        let incarnation = self.world(|it| it.incarnation(self.id));
        self.shared.executor.spawn(async move {
            let task = node
                .shared
                .executor
                .within(ProcessId::new(node.id, incarnation), task);
            (task.await.unwrap_or(Ok(()))).map_err(|error| node.blame(&*error))
        });
    }

    fn swapping(&self) -> Self {
        Self {
            is_swapping: true,
            ..self.clone()
        }
    }

    pub(super) fn blame(&self, error: &dyn Error) -> Box<dyn Error> {
        format!("on n{}: {error}", self.id).into()
    }

    pub(super) fn world<T>(&self, call: impl FnOnce(&mut World) -> T) -> T {
        self.shared.executor.world(call)
    }

    pub(super) fn is_member(&self) -> bool {
        self.world(|it| it.fleet.members.contains(&self.id))
    }

    /// Runs a call in the node's process, and records it.
    pub(super) async fn call<T>(
        &self,
        Label {
            paths,
            text,
            is_read,
        }: Label,
        call: impl Future<Output = Result<T, DbError>>,
        show: impl FnOnce(&mut History, &T) -> String,
    ) -> Result<T, DbError> {
        let executor = &self.shared.executor;
        let history = &self.shared.history;
        let delay = self.world(|it| it.random.between(CALL_DELAY.0, CALL_DELAY.1));
        executor.sleep(Time(delay)).await;
        let line = (history.borrow_mut()).begin(executor.now(), self.id, paths, &text);
        assert!(
            line < MAX_LINES,
            "the run has more than {MAX_LINES} calls and merges; let loops sleep, or make the test shorter"
        );
        let lost = if is_read {
            self.count(|it| it.reads += 1);
            ErrorKind::Closed
        } else {
            self.count(|it| it.writes += 1);
            ErrorKind::MaybeWritten
        };
        let result = match self.world(|it| self.shared.serving(it, self.id)) {
            Some(process) => (executor.within(process, call).await)
                .unwrap_or_else(|| Err(DbError::new(lost, "the node crashed during the call"))),
            None => Err(DbError::new(ErrorKind::Closed, "the node is down")),
        };
        let shown = match &result {
            Ok(value) => show(&mut history.borrow_mut(), value),
            Err(error) => format!("{:?}", error.kind()),
        };
        history
            .borrow_mut()
            .end(executor.now(), line, &text, &shown);
        match &result {
            Ok(_) => self.pause_past_lease(None).await,
            // The failure of a retry can change its kind.
            Err(_) if !is_read => {}
            Err(error) => self.count(|coverage| coverage.failed(error.kind())),
        }
        result
    }

    /// If a trap says so, the process pauses before the write `next`, or before the application sees a call's result.
    pub(super) async fn pause_past_lease(&self, next: Option<&Write>) {
        let executor = &self.shared.executor;
        let pause = self
            .shared
            .traps
            .borrow_mut()
            .pause(executor.now(), self.id, next);
        if let Some(length) = pause {
            self.count(|it| it.outlasted_leases += 1);
            self.cluster().pause(self.id, length.duration());
            let process = ProcessId::new(self.id, self.world(|it| it.incarnation(self.id)));
            executor.within(process, async {}).await;
        }
    }

    pub(super) fn count(&self, count: impl FnOnce(&mut Coverage)) {
        count(&mut self.shared.history.borrow_mut().coverage);
    }

    pub(super) fn cluster(&self) -> Cluster {
        Cluster(Rc::clone(&self.shared))
    }
}

impl Db for Node {
    type Watch = LocalBoxStream<'static, Result<Change, DbError>>;

    async fn get(&self, key: &str) -> Result<Option<Entry>, DbError> {
        Ok(self.read_key("get", key.parse()?, 1).await?.pop())
    }

    async fn siblings(&self, key: &str) -> Result<Vec<Entry>, DbError> {
        self.read_key("siblings", key.parse()?, usize::MAX).await
    }

    async fn list(&self, prefix: &str) -> Result<Vec<Entry>, DbError> {
        self.read_prefix(Prefix::parse(prefix)?).await
    }

    async fn watch(&self, prefix: &str) -> Result<Self::Watch, DbError> {
        self.open_watch(Prefix::parse(prefix)?).await
    }

    async fn batch(&self, ops: impl IntoIterator<Item = Op>) -> Result<Written, DbError> {
        let mut write = Write::default();
        for op in ops {
            write.push(write_op_of(op));
        }
        self.commit(write).await
    }

    async fn try_update<E: From<DbError>>(
        &self,
        key: &str,
        change: impl FnMut(Option<&Entry>) -> Result<Update, E>,
    ) -> Result<Option<Bytes>, E> {
        update(&self.swapping(), key, change).await
    }

    async fn try_resolve<E: From<DbError>>(
        &self,
        key: &str,
        merge: impl FnMut(&[Entry]) -> Result<Update, E>,
    ) -> Result<Option<Bytes>, E> {
        resolve(&self.swapping(), key, merge).await
    }

    async fn counter(&self, key: &str) -> Result<i64, DbError> {
        counters::read(self, &key.parse()?).await
    }

    async fn add(&self, key: &str, amount: i64) -> Result<Written, DbError> {
        counters::add(self, &key.parse()?, amount).await
    }

    async fn retry(&self, error: &DbError) -> Result<Written, DbError> {
        self.repeat(error).await
    }

    fn with_durability(&self, durability: Durability) -> Self {
        Self {
            durability: Some(durability),
            ..self.clone()
        }
    }

    fn with_deadline(&self, deadline: Duration) -> Self {
        Self {
            deadline: deadline.min(MAX_DEADLINE),
            ..self.clone()
        }
    }

    fn with_confirmed_reads(&self) -> Self {
        Self {
            confirms_reads: true,
            ..self.clone()
        }
    }

    fn now(&self) -> SystemTime {
        self.now()
    }

    fn random(&self, end: u64) -> u64 {
        if self.is_swapping {
            return self.world(|it| it.random.below(end));
        }
        self.random(end)
    }

    async fn sleep(&self, duration: Duration) {
        self.cluster().sleep(duration).await;
    }
}
