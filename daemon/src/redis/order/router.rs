//! Takes a job to the decider's sequencer, or else to this node's. The choice affects only speed.
//!
//! A member runs the rounds for its own clients if the decider is unreachable, has no Redis front end, or knows another quota or
//! not the token.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hoarder::internal::Resolution;
use hoarder::limits::FORWARD_PATIENCE;
use kvdb::{DatabaseName, PeerId, WriteError};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout, timeout_at};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::host;
use super::link::Link;
use super::message::{PROTOCOL, Submit};
use super::pending_job::{PendingJob, Verdict};
use super::sequencer::{Entry, Sequencers};
use crate::problem::{Code, Problem};
use crate::redis::command::Command;
use crate::redis::job::{Job, Replies};
use crate::redis::slow::SlowLane;
use crate::service::transaction::Transaction;
use crate::service::{Caller, Service, Voucher};

/// How long the fleet's choice of a decider is cached.
const DECIDER_CACHE: Duration = Duration::from_millis(50);
/// How long jobs run here after a link has closed.
const RECONNECT_DELAY: Duration = Duration::from_millis(200);
/// How long after the deadline a round may still report that it wrote nothing.
const VERDICT_GRACE: Duration = Duration::from_secs(1);

pub(crate) struct Router {
    pub(in crate::redis) service: Arc<Service>,
    pub(in crate::redis) lane: Arc<SlowLane>,
    pub(super) sequencers: Sequencers,
    deciders: Mutex<BTreeMap<DatabaseName, CachedDecider>>,
    links: Mutex<BTreeMap<PeerId, Arc<Link>>>,
    stop: CancellationToken,
}

struct CachedDecider {
    at: Instant,
    /// `None` unless another member decides.
    decider: Option<PeerId>,
}

impl Router {
    /// Also serves the other members, until the guard is dropped.
    pub(crate) fn start(service: Arc<Service>) -> (Arc<Self>, DropGuard) {
        let incoming = service
            .role()
            .member_streams()
            .and_then(|it| it.accept_queued(PROTOCOL));
        let stop = CancellationToken::new();
        let lane = Arc::new(SlowLane::new());
        let router = Arc::new(Self {
            service,
            sequencers: Sequencers::new(Arc::clone(&lane)),
            lane,
            deciders: Mutex::default(),
            links: Mutex::default(),
            stop: stop.clone(),
        });
        if let Some(incoming) = incoming {
            kvdb::task::spawn(
                stop.clone()
                    .run_until_cancelled_owned(host::accept(Arc::clone(&router), incoming)),
            );
        }
        (router, stop.drop_guard())
    }

    /// The decider, if it is another member.
    pub(super) async fn decider(&self, database: &DatabaseName) -> Option<PeerId> {
        self.service.member_id()?;
        if let Some(CachedDecider { at, decider }) = self.deciders.lock().get(database)
            && at.elapsed() < DECIDER_CACHE
        {
            return *decider;
        }
        let decider = timeout(
            self.forward_timeout(),
            self.service.role().remote_decider(database),
        )
        .await
        .ok()?;
        let mut deciders = self.deciders.lock();
        deciders.retain(|_, it| it.at.elapsed() < DECIDER_CACHE);
        let at = Instant::now();
        deciders.insert(database.clone(), CachedDecider { at, decider });
        decider
    }

    pub(super) fn forward_timeout(&self) -> Duration {
        FORWARD_PATIENCE.min(self.service.deadline / 3)
    }

    fn link(self: &Arc<Self>, peer: PeerId) -> Option<Arc<Link>> {
        let open = || {
            let (link, outgoing) = Link::new(self.stop.child_token());
            let router = Arc::clone(self);
            let running = Arc::clone(&link);
            kvdb::task::spawn(async move {
                running.run(&router.service, peer, outgoing).await;
                router
                    .stop
                    .run_until_cancelled(sleep(RECONNECT_DELAY))
                    .await;
                // Jobs must not wait for a frozen member again.
                if !router.service.role().member_responds(peer).await {
                    router
                        .stop
                        .run_until_cancelled(sleep(2 * RECONNECT_DELAY))
                        .await;
                }
                router.links.lock().remove(&peer);
            });
            link
        };
        Some(Arc::clone(
            self.links.lock().entry(peer).or_insert_with(open),
        ))
        .filter(|it| !it.closed.is_cancelled())
    }

    /// Runs an authorized job at most once.
    pub(in crate::redis) async fn run(
        self: &Arc<Self>,
        client: Transaction<'_>,
        voucher: Option<&Voucher>,
        job: &Arc<Job>,
        end: Instant,
    ) -> Result<Replies, Problem> {
        // Each partition has its own decider and sequencer.
        let keys = job
            .commands()
            .flat_map(Command::keys)
            .chain(job.watched.keys());
        let database = &self.service.route(client.database, keys)?;
        let caller = &client
            .caller
            .clone()
            .for_change(Instant::now(), None, None, None);
        let client = Transaction { caller, database };
        client.check_token().await?;
        if let Some(link) = self.decider(database).await.and_then(|it| self.link(it)) {
            let submit = Submit::new(
                job,
                voucher.cloned(),
                database.to_string(),
                self.service.quotas.limit(database),
            );
            if let Some(done) = self.forward(&link, client, submit, end).await? {
                return Ok(done);
            }
        }
        loop {
            let (pending, verdict) = PendingJob::new(client.caller);
            let entry = Entry {
                job: Arc::clone(job),
                caller: client.caller.clone(),
                owner: pending.clone(),
                end,
                slow: None,
            };
            self.sequencers.submit(&self.service, database, entry);
            let verdict = timeout_at((end + VERDICT_GRACE).into(), verdict).await;
            let verdict = verdict.ok().and_then(Result::ok);
            let late = || {
                let detail = "the write did not finish before the deadline; see `kvdb status`";
                Problem::new(Code::NotReady, detail)
            };
            // There is no other member to try, and no time to settle a write.
            match (pending.close(verdict.clone()), verdict) {
                (Resolution::Reply(replies), _) => return Ok(replies),
                (_, Some(Verdict::Failed(problem))) => return Err(problem),
                (_, Some(Verdict::Declined)) if Instant::now() < end => {
                    let wait = end.saturating_duration_since(Instant::now()) / 2;
                    Box::pin(client.time(wait))
                        .await
                        .ok_or(WriteError::TimeUnknown)?;
                }
                (Resolution::Settle(..), _) => return Err(late().maybe_written()),
                _ => return Err(late()),
            }
        }
    }

    /// `None` if the job has had no effect at the decider, and never will.
    async fn forward(
        &self,
        link: &Link,
        client: Transaction<'_>,
        job: Submit,
        end: Instant,
    ) -> Result<Option<Replies>, Problem> {
        let (pending, verdict) = PendingJob::new(client.caller);
        link.submit(job, Arc::clone(&pending));
        let verdict = timeout(
            self.forward_timeout(),
            link.closed.run_until_cancelled(verdict),
        )
        .await;
        let verdict = verdict.inspect_err(|_| link.closed.cancel());
        match pending.close(verdict.ok().flatten().and_then(Result::ok)) {
            Resolution::Reply(replies) => Ok(Some(replies)),
            Resolution::Again => Ok(None),
            Resolution::Fail(problem) => Err(problem),
            Resolution::Settle(request, replies) => {
                let caller = &Caller::agent(&self.service, []);
                let agent = Transaction { caller, ..client };
                let committed = Box::pin(agent.settle(request, end)).await?;
                tracing::debug!(committed, "settled a write whose decider did not respond");
                Ok(committed.then_some(replies))
            }
        }
    }
}
