//! Serves the jobs of other members.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use futures::stream::{BoxStream, StreamExt as _};
use kvdb::net::Stream;
use kvdb::{DatabaseName, PeerId};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use super::link::MAX_QUEUED_FRAMES;
use super::message::{Body, Frame, Offered, Submit, exchange};
use super::pending_job::{Offer, Owner, Verdict};
use super::router::Router;
use super::sequencer::Entry;
use crate::redis::data::Keyspace;
use crate::redis::limits::COMMAND_COPIES;
use crate::redis::reply::Protocol;
use crate::service::Caller;
use crate::service::budget::{Charge, Resource};

/// How long a round waits for a member to accept an offer. A member that takes longer loses its stream.
const OFFER_TIMEOUT: Duration = Duration::from_millis(750);
const MEMBERSHIP_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Another member's stream.
struct Guest {
    frames: mpsc::Sender<Frame>,
    offers: Mutex<BTreeMap<u64, oneshot::Sender<bool>>>,
    closed: CancellationToken,
}

struct RemoteJob {
    guest: Arc<Guest>,
    job: u64,
    protocol: Protocol,
    _memory: Charge,
}

pub(super) async fn accept(
    router: Arc<Router>,
    mut incoming: BoxStream<'static, (PeerId, Stream)>,
) {
    let mut streams = BTreeMap::new();
    while let Some((peer, stream)) = incoming.next().await {
        if !router.service.role().has_member(peer).await {
            tracing::warn!(%peer, "rejecting Redis commands from a non-member");
            continue;
        }
        let closed = CancellationToken::new();
        // This closes the member's previous stream.
        streams.insert(peer, closed.clone().drop_guard());
        kvdb::task::spawn(serve(Arc::clone(&router), peer, stream, closed));
    }
}

async fn serve(router: Arc<Router>, peer: PeerId, stream: Stream, closed: CancellationToken) {
    let (frames, outgoing) = mpsc::channel(MAX_QUEUED_FRAMES);
    let guest = Arc::new(Guest {
        frames,
        offers: Mutex::default(),
        closed,
    });
    let (mut incoming, sending) = exchange(stream, outgoing);
    let receiving = async {
        while let Some(Frame { job, body }) = incoming.next().await {
            match body {
                Some(Body::Submit(submit)) => {
                    if guest.admit(&router, job, submit).await.is_none() {
                        guest.send(job, Body::Declined(()));
                    }
                }
                Some(Body::Accept(accepted)) => {
                    _ = guest.offers.lock().remove(&job).map(|it| it.send(accepted));
                }
                _ => return,
            }
        }
    };
    let removed = async {
        while router.service.role().has_member(peer).await {
            tokio::time::sleep(MEMBERSHIP_CHECK_INTERVAL).await;
        }
    };
    tokio::select! {
        () = sending => {}
        () = receiving => {}
        () = removed => {}
        () = guest.closed.cancelled() => {}
    }
    guest.closed.cancel();
}

impl Guest {
    fn send(&self, job: u64, body: Body) {
        if self.frames.try_send(Frame::new(job, body)).is_err() {
            self.closed.cancel();
        }
    }

    /// Queues a job, unless its own member is the better place for it.
    async fn admit(self: &Arc<Self>, router: &Router, number: u64, submit: Submit) -> Option<()> {
        let service = &router.service;
        let database = &DatabaseName::parse(&submit.database).ok()?;
        if submit.quota != service.quotas.limit(database)
            || router.decider(database).await.is_some()
        {
            return None;
        }
        let caller = Caller::vouched(service, submit.voucher.as_ref()?)?;
        let job = Arc::new(submit.into_job()?);
        let space = Keyspace {
            caller: &caller,
            database,
        };
        job.commands().try_for_each(|it| space.authorize(it)).ok()?;
        let mut memory = caller.charge(Resource::Bytes);
        memory.try_set(COMMAND_COPIES * job.size()).ok()?;
        let owner = Arc::new(RemoteJob {
            guest: Arc::clone(self),
            job: number,
            protocol: job.protocol,
            _memory: memory,
        });
        // A member that waits for its whole timeout closes the stream, which disturbs its other jobs.
        let end = Instant::now() + router.forward_timeout() * 2 / 3;
        let entry = Entry {
            job,
            caller,
            owner,
            end,
            slow: None,
        };
        router.sequencers.submit(service, database, entry);
        Some(())
    }
}

impl Owner for RemoteJob {
    fn is_waiting(&self) -> bool {
        !self.guest.closed.is_cancelled()
    }

    fn offer(&self, offer: Offer) -> BoxFuture<'static, bool> {
        let (sender, accepted) = oneshot::channel();
        let closed = self.guest.closed.clone();
        self.guest.offers.lock().insert(self.job, sender);
        self.guest
            .send(self.job, Body::Offer(Offered::new(&offer, self.protocol)));
        Box::pin(async move {
            let accepted =
                tokio::time::timeout(OFFER_TIMEOUT, closed.run_until_cancelled(accepted)).await;
            accepted.inspect_err(|_| closed.cancel()) == Ok(Some(Ok(true)))
        })
    }

    fn finish(&self, verdict: Verdict) {
        let body = match verdict {
            Verdict::Committed => Body::Committed(()),
            Verdict::Declined => Body::Declined(()),
            Verdict::Failed(problem) => {
                Body::Failed(serde_json::to_vec(&problem).unwrap_or_default())
            }
        };
        self.guest.send(self.job, body);
    }
}
