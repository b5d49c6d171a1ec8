//! Runs a database's jobs in rounds. A round reads once, evaluates its jobs in order, and commits one conditional batch.
//!
//! Jobs are isolated from each other:
//!
//! | Cause | Effect |
//! | --- | --- |
//! | A member takes over 750 ms to accept | The round starts again without its jobs, which then run at that member |
//! | An HTTP write conflicts four times, or the batch exceeds a limit | The round is halved until the job that caused it is alone |
//! | A job needs over a fiftieth of the script limits | It is read and evaluated again in the [`SlowLane`], while rounds continue. It then commits in a round of its own |
//! | Such a job's keys changed meanwhile | It is evaluated again within its round, so that it cannot starve. Such rounds alternate with the others |

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use hoarder::internal::{Fault, Sequel};
use kvdb::DatabaseName;
use parking_lot::Mutex;
use tokio::time::timeout_at;

use super::pending_job::{Offer, Owner, Verdict, fault};
use crate::problem::{Code, Problem};
use crate::redis::command;
use crate::redis::job::{Job, Output};
use crate::redis::limits::{MAX_JOB_CPU, MAX_REPLY_BYTES, MAX_RUN_BYTES};
use crate::redis::meter::{Abort, Allowance};
use crate::redis::slow::{self, Place, SlowLane, Turn};
use crate::service::budget::Charge;
use crate::service::transaction::Transaction;
use crate::service::workspace::Workspace;
use crate::service::{Caller, Service, blocking, node};

/// Most new jobs that wait for one database.
const MAX_WAITING: usize = 16_384;
/// How long a round waits for the fleet's time. Jobs that need it then wait on their own.
const TIME_WAIT: Duration = Duration::from_millis(5);

pub(super) struct Entry {
    pub(super) job: Arc<Job>,
    pub(super) caller: Caller,
    pub(super) owner: Arc<dyn Owner>,
    /// The job fails if it is still in the slow lane at this time. Another member then runs it for its own client.
    pub(super) end: Instant,
    pub(super) slow: Option<Box<Slow>>,
}

/// A job that has passed the slow lane.
pub(super) struct Slow {
    /// The first commit attempt takes it. A retry evaluates the job again.
    draft: Option<Draft>,
    _place: Option<Place>,
}

/// A round that is evaluated, but neither offered nor committed.
struct Draft {
    results: Vec<Evaluated>,
    space: Workspace,
    memory: Charge,
}

/// The new jobs of each database whose sequencer is running.
#[derive(Clone)]
pub(super) struct Sequencers {
    queues: Arc<Mutex<BTreeMap<DatabaseName, VecDeque<Entry>>>>,
    lane: Arc<SlowLane>,
}

impl Sequencers {
    pub(super) fn new(lane: Arc<SlowLane>) -> Self {
        Self {
            queues: Arc::default(),
            lane,
        }
    }

    pub(super) fn submit(&self, service: &Arc<Service>, database: &DatabaseName, entry: Entry) {
        let mut queues = self.queues.lock();
        match queues.get_mut(database) {
            Some(queue) if queue.len() < MAX_WAITING => queue.push_back(entry),
            Some(_) => {
                let detail =
                    format!("{MAX_WAITING} writes are waiting for {database}; retry later");
                entry
                    .owner
                    .finish(Verdict::Failed(Problem::new(Code::QueueFull, detail)));
            }
            None => {
                queues.insert(database.clone(), [entry].into());
                let sequencer = Sequencer {
                    service: Arc::clone(service),
                    database: database.clone(),
                    all: self.clone(),
                    again: VecDeque::new(),
                    slow: VecDeque::new(),
                };
                kvdb::task::spawn(sequencer.run());
            }
        }
    }

    /// The jobs for one round. `None` ends an idle sequencer.
    fn take(&self, database: &DatabaseName, is_idle: bool) -> Option<Vec<Entry>> {
        let mut queues = self.queues.lock();
        let queue = queues.get_mut(database)?;
        if is_idle && queue.is_empty() {
            queues.remove(database);
            return None;
        }
        let mut size = 0;
        let fits = |(at, entry): &(usize, &Entry)| {
            size += entry.job.size();
            *at == 0 || size <= MAX_RUN_BYTES
        };
        let count = queue.iter().enumerate().take_while(fits).count();
        Some(queue.drain(..count).collect())
    }
}

/// Orders the jobs so that tokens take turns. A round postpones its later scripts, which must be those of the token that has the most.
fn in_turns<T, K: Ord>(jobs: Vec<T>, token: impl Fn(&T) -> K) -> Vec<T> {
    let mut counts = BTreeMap::<K, usize>::new();
    let number = |job| {
        let count = counts.entry(token(&job)).or_default();
        *count += 1;
        (*count, job)
    };
    let mut numbered: Vec<_> = jobs.into_iter().map(number).collect();
    numbered.sort_by_key(|(turn, _)| *turn);
    numbered.into_iter().map(|(_, job)| job).collect()
}

type Round = hoarder::internal::Round<Entry>;

enum Evaluated {
    Done(Output),
    Aborted(Abort),
    /// The round has taken too much time or memory.
    Postponed,
    NeedsTime,
}

/// New jobs, repeated rounds and slow jobs take turns, so that none of them starves the others.
struct Sequencer {
    service: Arc<Service>,
    database: DatabaseName,
    all: Sequencers,
    again: VecDeque<Round>,
    /// One job each.
    slow: VecDeque<Round>,
}

impl Sequencer {
    async fn run(mut self) {
        while let Some(entries) = self.all.take(
            &self.database,
            self.again.is_empty() && self.slow.is_empty(),
        ) {
            let (slow, mut new): (Vec<_>, _) =
                entries.into_iter().partition(|it| it.slow.is_some());
            self.slow
                .extend(slow.into_iter().map(|entry| Round::new(vec![entry])));
            if new.iter().any(|it| it.job.is_costly()) {
                new = in_turns(new, |it| it.job.token.clone());
            }
            self.play(Round::new(new), Allowance::Shared).await;
            if let Some(round) = self.again.pop_front() {
                self.play(round, Allowance::Shared).await;
            }
            if let Some(round) = self.slow.pop_front() {
                self.play(round, Allowance::Full).await;
            }
        }
    }

    fn queue(&mut self, round: Round, allowance: Allowance) {
        match allowance {
            _ if round.jobs.is_empty() => {}
            Allowance::Shared => self.again.push_back(round),
            Allowance::Full => self.slow.push_back(round),
        }
    }

    /// Evaluates a job in the slow lane, and submits it again with the result.
    fn set_aside(&self, mut entry: Entry) {
        let all = self.all.clone();
        let service = Arc::clone(&self.service);
        let database = self.database.clone();
        kvdb::task::spawn(async move {
            let evaluated = async {
                let (turn, place) = all.lane.turn(&entry.job, Some(&database)).await?;
                let caller = &Caller::agent(&service, [entry.caller.clone()]);
                let transaction = Transaction {
                    caller,
                    database: &database,
                };
                let jobs = vec![Arc::clone(&entry.job)];
                let mut draft = Draft::new(transaction, jobs, Allowance::Full, Some(turn)).await?;
                draft.memory.try_set(draft.size())?;
                Ok(Box::new(Slow {
                    draft: Some(draft),
                    _place: place,
                }))
            };
            match timeout_at(entry.end.into(), evaluated).await {
                Ok(Ok(slow)) => {
                    entry.slow = Some(slow);
                    all.submit(&service, &database, entry);
                }
                Ok(Err(problem)) => entry.owner.finish(Verdict::Failed(problem)),
                Err(_) => entry.owner.finish(Verdict::Failed(slow::timed_out())),
            }
        });
    }

    async fn play(&mut self, mut round: Round, allowance: Allowance) {
        round.jobs.retain(|entry| {
            let valid = entry
                .caller
                .check_valid()
                .map_err(|problem| entry.owner.finish(Verdict::Failed(problem)));
            valid.is_ok() && entry.owner.is_waiting()
        });
        if round.jobs.is_empty() {
            return;
        }
        let agent = Caller::agent(&self.service, round.jobs.iter().map(|it| it.caller.clone()));
        let (jobs, verdict) = match self.attempt(&agent, &mut round, allowance).await {
            Ok(true) => (round.jobs, Verdict::Committed),
            Ok(false) => return self.queue(round, allowance),
            Err(problem) if fault(&problem) != Fault::Unknown && agent.check_valid().is_err() => {
                return self.queue(round, allowance);
            }
            Err(problem) => match round.failed(fault(&problem)) {
                Sequel::Again(rounds) => {
                    return rounds.into_iter().for_each(|it| self.queue(it, allowance));
                }
                Sequel::Fail(jobs) => (jobs, Verdict::Failed(problem)),
            },
        };
        for entry in jobs {
            entry.owner.finish(verdict.clone());
        }
    }

    /// Leaves in the round the jobs that the result applies to. Returns `false` if an offer was refused, and nothing written.
    async fn attempt(
        &mut self,
        caller: &Caller,
        round: &mut Round,
        allowance: Allowance,
    ) -> Result<bool, Problem> {
        let transaction = Transaction {
            caller,
            database: &self.database.clone(),
        };
        let slow = round.jobs.first_mut().and_then(|it| it.slow.as_mut());
        let Draft {
            results,
            space,
            memory: _memory,
        } = if let Some(draft) = slow.and_then(|it| it.draft.take()) {
            draft
        } else {
            let jobs = round.jobs.iter().map(|it| Arc::clone(&it.job)).collect();
            Draft::new(transaction, jobs, allowance, None).await?
        };

        let id = hoarder::new_request();
        let request = space.has_effect().then_some(id);
        let mut votes = Vec::new();
        let mut postponed = Vec::new();
        for (entry, result) in std::mem::take(&mut round.jobs).into_iter().zip(results) {
            match result {
                Evaluated::Done(output) => {
                    votes.push(entry.owner.offer(Offer { request, output }));
                    round.jobs.push(entry);
                }
                Evaluated::Aborted(Abort::Exhausted) if allowance == Allowance::Shared => {
                    self.set_aside(entry);
                }
                Evaluated::Aborted(abort) => entry.owner.finish(Verdict::Failed(abort.into())),
                Evaluated::Postponed => postponed.push(entry),
                Evaluated::NeedsTime => entry.owner.finish(Verdict::Declined),
            }
        }
        self.queue(Round::new(postponed), allowance);
        if let Err(declined) = round.count_votes(join_all(votes).await) {
            for entry in declined {
                entry.owner.finish(Verdict::Declined);
            }
            return Ok(false);
        }
        transaction.commit(space, id).await.map(|()| true)
    }
}

impl Draft {
    async fn new(
        transaction: Transaction<'_>,
        jobs: Vec<Arc<Job>>,
        allowance: Allowance,
        turn: Option<Turn>,
    ) -> Result<Self, Problem> {
        let keys: BTreeSet<_> = jobs.iter().flat_map(|it| it.reads()).collect();
        let keys: Vec<_> = keys.into_iter().cloned().collect();
        let values = command::values(jobs.iter().flat_map(|it| it.commands()));
        let found = transaction.read(&keys, values).await?;
        let time = transaction.time(TIME_WAIT).await;
        let mut space = Workspace::new(
            keys.iter().zip(&found.entries),
            time.unwrap_or_else(|| node::time(transaction.caller)),
            node::offset(transaction.caller),
        );
        let is_costly = jobs.iter().any(|it| it.is_costly());
        let memory = found.memory;
        let work = move || Self {
            results: evaluate(&jobs, &mut space, allowance, time.is_some()),
            space,
            memory,
        };
        match turn {
            Some(turn) => turn.run(work, Self::is_stopped).await,
            None if is_costly => blocking(|| Ok(work())).await,
            None => Ok(work()),
        }
    }

    fn is_stopped(&self) -> bool {
        matches!(self.results[..], [Evaluated::Aborted(_)])
    }

    /// The values that were read and put, and the replies.
    fn size(&self) -> usize {
        let replies = self.results.iter().map(|result| match result {
            Evaluated::Done(output) => output.size(),
            _ => 0,
        });
        self.memory.amount() + self.space.bytes_put + replies.sum::<usize>()
    }
}

/// Leaves in the workspace the changes of the jobs that are done.
fn evaluate(
    jobs: &[Arc<Job>],
    space: &mut Workspace,
    allowance: Allowance,
    has_time: bool,
) -> Vec<Evaluated> {
    let began = Instant::now();
    let mut replies = 0;
    let run = |job: &Arc<Job>| {
        if replies + space.bytes_put > MAX_REPLY_BYTES
            || (job.is_costly() && began.elapsed() > MAX_JOB_CPU)
        {
            return Evaluated::Postponed;
        }
        let savepoint = space.save(job.commands().flat_map(command::Command::keys));
        space.time_used = false;
        let failure = match job.run(space, allowance) {
            _ if space.time_used && !has_time => Evaluated::NeedsTime,
            Err(abort) => Evaluated::Aborted(abort),
            Ok(output) => {
                replies += output.size();
                return Evaluated::Done(output);
            }
        };
        space.roll_back(savepoint);
        failure
    };
    jobs.iter().map(run).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn tokens_take_turns_and_keep_their_own_order() {
        let jobs = vec!["a1", "a2", "a3", "b1", "a4", "c1", "b2"];
        let ordered = super::in_turns(jobs, |job| job.chars().next());
        assert_eq!(ordered, ["a1", "b1", "c1", "a2", "b2", "a3", "a4"]);
    }
}
