//! Drives an [`Election`]: resolves and polls the seeds, serves other nodes' polls, and persists the vote.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use hoarder_proto::Moment;
use hoarder_proto::join::{
    Election, JoinRefusal, Progress, Request, Response, Roster, Side, SignedResponse,
};
use kvdb::{Multiaddr, Node, PeerId};
use tokio::sync::{Mutex, mpsc};
use tokio::time::sleep;

use super::exchange::{self, RETRY_INTERVAL};
use super::{Formation, JoinError, Seed, files};
use crate::limits::MAX_MEMBERS;

const RESOLVE_INTERVAL: Duration = Duration::from_secs(1);
const OWN_ADDRESS_INTERVAL: Duration = Duration::from_secs(5);

struct Driver<'a> {
    node: &'a Node,
    config: &'a Formation,
    started: Instant,
    /// `None` once there is an outcome.
    election: Mutex<Option<Election>>,
    /// The current seed addresses.
    seeds: parking_lot::Mutex<BTreeSet<Multiaddr>>,
    outcome: mpsc::Sender<Result<Roster, JoinError>>,
}

/// Waits until this node is a founder or has been admitted.
pub(super) async fn form(node: &Node, config: &Formation) -> Result<Roster, JoinError> {
    if config.seeds.is_empty() || !(1..=MAX_MEMBERS).contains(&config.expect) {
        return Err(JoinError::Formation);
    }
    let vote = files::read_vote(node.data_dir())?;
    let election = Election::new(
        node.peer_id(),
        config.expect,
        vote,
        rand::random(),
        Moment::ZERO,
    );
    let (outcome, mut finished) = mpsc::channel(1);
    let driver = &Driver {
        node,
        config,
        started: crate::driver::now(),
        election: Mutex::new(Some(election)),
        seeds: parking_lot::Mutex::default(),
        outcome,
    };
    let incoming = exchange::accept(node)?;
    let serve = exchange::serve(node, incoming, |peer, request| driver.handle(peer, request));
    let roster = tokio::select! {
        Some(outcome) = finished.recv() => outcome?,
        () = serve => return Err(crate::FleetError::Closed.into()),
        never = driver.poll_seeds() => match never {},
    };
    tracing::info!(members = roster.len(), "joined or formed the fleet");
    Ok(roster)
}

impl Driver<'_> {
    /// Runs one step of the election, and returns its result only once any change of the vote is on disk.
    async fn step<T>(&self, step: impl FnOnce(&mut Election, Moment) -> T) -> Option<T> {
        let mut guard = self.election.lock().await;
        let mut election = guard.take()?;
        let before = election.vote().clone();
        let result = step(&mut election, self.started.elapsed());
        if *election.vote() != before
            && let Err(error) = files::write_vote(self.node.data_dir(), election.vote()).await
        {
            drop(self.outcome.try_send(Err(error)));
            return None;
        }
        match election.outcome() {
            Some(outcome) => drop(self.outcome.try_send(outcome.clone().map_err(Into::into))),
            None => *guard = Some(election),
        }
        Some(result)
    }

    async fn handle(&self, peer: PeerId, request: Request) -> Option<SignedResponse> {
        let me = self.node.peer_id();
        let secret = &self.config.secret;
        Some(match request {
            Request::Hello(proof, hello) if secret.verify(Side::Client, &peer, &me, &proof) => {
                let response = self.step(|election, now| election.on_hello(peer, *hello, now));
                SignedResponse {
                    proof: secret.prove(Side::Server, &me, &peer),
                    response: response.await?,
                }
            }
            Request::Hello(..) => Response::Refused(JoinRefusal::WrongSecret).into(),
            Request::Redeem(..) => Response::Refused(JoinRefusal::Unknown).into(),
        })
    }

    /// Polls each address independently, so that a silent one delays no other.
    async fn poll_seeds(&self) -> std::convert::Infallible {
        let mut polled = BTreeSet::new();
        let mut polls = FuturesUnordered::new();
        let mut resolving = Box::pin(self.resolve(Duration::ZERO));
        let mut logged = None;
        loop {
            tokio::select! {
                Some(removed) = polls.next() => {
                    polled.remove(&removed);
                }
                progress = &mut resolving => {
                    resolving.set(self.resolve(RESOLVE_INTERVAL));
                    for address in self.seeds.lock().iter() {
                        if polled.insert(address.clone()) {
                            polls.push(self.poll(address.clone()));
                        }
                    }
                    if std::mem::replace(&mut logged, progress) != progress
                        && let Some(Progress { nodes, seeds, seeds_needed }) = progress
                    {
                        let expect = self.config.expect;
                        tracing::info!(nodes, expect, seeds, seeds_needed, "waiting for the fleet to form");
                    }
                }
            }
        }
    }

    async fn resolve(&self, delay: Duration) -> Option<Progress> {
        sleep(delay).await;
        let resolved = join_all(self.config.seeds.iter().map(Seed::resolve)).await;
        let addresses = resolved.into_iter().flatten().collect();
        let update = |election: &mut Election, _| {
            election.set_seeds(&addresses);
            *self.seeds.lock() = addresses;
            election.progress()
        };
        self.step(update).await
    }

    /// Polls a seed address until it is no longer a seed, and then returns it.
    async fn poll(&self, seed: Multiaddr) -> Multiaddr {
        let mut peer = None;
        let mut logged = None;
        while self.seeds.lock().contains(&seed) {
            let outcome = self.contact(&seed, &mut peer).await;
            if let Err(cause) = &outcome {
                self.step(|election, now| election.on_failure(&seed, now))
                    .await;
                if logged.as_ref() != Some(cause) {
                    tracing::warn!(%seed, cause, "cannot join through a seed; retrying");
                }
            }
            logged = outcome.err();
            sleep(RETRY_INTERVAL).await;
        }
        seed
    }

    /// Sends one hello to a seed. `known` caches the peer id at this address for as long as that node responds.
    async fn contact(&self, seed: &Multiaddr, known: &mut Option<PeerId>) -> Result<(), String> {
        let me = self.node.peer_id();
        let secret = &self.config.secret;
        let peer = match known.take() {
            Some(peer) => peer,
            None => self
                .node
                .probe(seed.clone())
                .await
                .map_err(|error| error.to_string())?,
        };
        if peer == me {
            self.step(|election, now| election.on_own_address(seed, now))
                .await;
            // The address led to this node. If several nodes share it, it may lead to another next time, so retry, but less often.
            sleep(OWN_ADDRESS_INTERVAL).await;
            return Ok(());
        }
        let Some(hello) = self.step(|election, _| election.hello(seed.clone())).await else {
            return Ok(());
        };
        let request = Request::Hello(secret.prove(Side::Client, &me, &peer), Box::new(hello));
        let SignedResponse { proof, response } =
            exchange::request(self.node, peer, &request).await?;
        *known = Some(peer);
        if !secret.verify(Side::Server, &peer, &me, &proof) {
            return Err(JoinRefusal::WrongSecret.to_string());
        }
        let outcome = match &response {
            Response::Refused(refusal) => Err(refusal.to_string()),
            _ => Ok(()),
        };
        self.step(|election, now| election.on_response(seed, peer, response, now))
            .await;
        outcome
    }
}
