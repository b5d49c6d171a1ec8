//! The stream on which a member sends jobs to one decider.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use futures::StreamExt as _;
use hoarder::limits::LINK_PROBE_INTERVAL;
use kvdb::PeerId;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::message::{Body, Frame, PROTOCOL, Submit, exchange};
use super::pending_job::{Owner as _, PendingJob, Verdict};
use crate::limits::MAX_CONNECTIONS;
use crate::service::Service;

/// Each connection has one job at a time, with up to two frames waiting.
pub(super) const MAX_QUEUED_FRAMES: usize = 2 * MAX_CONNECTIONS;
/// The probe intervals without a job after which a link closes.
const IDLE_INTERVALS: u32 = 600;

pub(super) struct Link {
    pub(super) closed: CancellationToken,
    frames: mpsc::Sender<Frame>,
    jobs: Mutex<BTreeMap<u64, Arc<PendingJob>>>,
    next: AtomicU64,
}

impl Link {
    pub(super) fn new(closed: CancellationToken) -> (Arc<Self>, mpsc::Receiver<Frame>) {
        let (frames, outgoing) = mpsc::channel(MAX_QUEUED_FRAMES);
        (
            Self {
                closed,
                frames,
                jobs: Mutex::default(),
                next: AtomicU64::new(0),
            }
            .into(),
            outgoing,
        )
    }

    pub(super) fn submit(&self, job: Submit, pending: Arc<PendingJob>) {
        let number = self.next.fetch_add(1, Relaxed);
        self.jobs.lock().insert(number, pending);
        if self
            .frames
            .try_send(Frame::new(number, Body::Submit(job)))
            .is_err()
        {
            self.closed.cancel();
        }
    }

    pub(super) async fn run(
        &self,
        service: &Service,
        peer: PeerId,
        outgoing: mpsc::Receiver<Frame>,
    ) {
        let converse = async {
            let stream = service
                .role()
                .member_streams()?
                .open_concurrently(peer, PROTOCOL)
                .await?;
            let (mut incoming, sending) = exchange(stream, outgoing);
            let receiving = async {
                while incoming
                    .next()
                    .await
                    .and_then(|it| self.receive(it))
                    .is_some()
                {}
            };
            tokio::select! {
                () = sending => Some(()),
                () = receiving => Some(()),
            }
        };
        tokio::select! {
            _ = converse => {}
            () = self.supervise(service, peer) => {}
            () = self.closed.cancelled() => {}
        }
        self.closed.cancel();
    }

    fn receive(&self, Frame { job, body }: Frame) -> Option<()> {
        let verdict = match body? {
            Body::Offer(offer) => {
                let accepted = self.jobs.lock().get(&job)?.accept(offer.into_offer()?);
                return self
                    .frames
                    .try_send(Frame::new(job, Body::Accept(accepted)))
                    .ok();
            }
            Body::Committed(()) => Verdict::Committed,
            Body::Declined(()) => Verdict::Declined,
            Body::Failed(problem) => Verdict::Failed(serde_json::from_slice(&problem).ok()?),
            Body::Submit(_) | Body::Accept(_) => return None,
        };
        self.jobs.lock().remove(&job)?.finish(verdict);
        Some(())
    }

    /// Resolves once the link is idle, or a job waits for a decider that does not respond to probes.
    async fn supervise(&self, service: &Service, peer: PeerId) {
        let mut idle = 0;
        let mut waiting = None;
        while idle < IDLE_INTERVALS {
            let before = self.next.load(Relaxed);
            tokio::time::sleep(LINK_PROBE_INTERVAL).await;
            let oldest = self.jobs.lock().keys().next().copied();
            // A busy decider can be late with probes while it finishes jobs.
            if oldest.is_some() && !service.role().member_responds(peer).await && oldest == waiting
            {
                return;
            }
            waiting = oldest;
            idle = if before == self.next.load(Relaxed) {
                idle + 1
            } else {
                0
            };
        }
    }
}
