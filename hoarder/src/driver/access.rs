//! Keeps a member's access rules current, responds to replicas' polls, and detects the member's own removal.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use hoarder_proto::Moment;
use hoarder_proto::internal::{HOLD_PROTOCOL, LastVitals, LongPoll, Request, Response};
use hoarder_proto::replicas::{POLL_INTERVAL, PROTOCOL, Standing};
use kvdb::{Access, AccessRules, Multiaddr, Node, PeerId};
use tokio::sync::{mpsc, oneshot};
use tokio::task::{AbortHandle, JoinSet};

use super::{Driver, Event, polls};

/// Time between checks for members that refuse to sync with this one.
const REMOVAL_CHECK: Duration = Duration::from_secs(1);

/// The driver's access state. Dropping it ends its tasks.
#[derive(Default)]
pub(super) struct AccessState {
    applied: AccessRules,
    /// Cached, because listing the peers copies the status of all their databases.
    addresses: BTreeMap<PeerId, Vec<Multiaddr>>,
    addresses_expire: Moment,
    tasks: JoinSet<()>,
}

impl AccessState {
    pub(super) async fn apply(&mut self, node: &Node, rules: AccessRules) {
        if rules == self.applied {
            return;
        }
        node.set_access(rules.clone()).await;
        for (peer, _) in rules.peers.iter().filter(|(_, it)| !it.replicates()) {
            node.release_peer(*peer).await;
        }
        self.applied = rules;
    }
}

impl Driver {
    pub(super) fn spawn_access_tasks(&mut self) {
        let node = self.node.clone();
        let events = self.events.clone();
        self.access.tasks.spawn(async move {
            tokio::join!(serve(&node, &events), detect_removal(&node, &events));
        });
    }

    /// Builds the response to an edge replica's poll. `is_new` is `false` when a pending long poll is evaluated again.
    pub(super) fn polled(&mut self, peer: PeerId, request: &Request, is_new: bool) -> Response {
        let standing = self.member.replica_polled(&peer, &request.poll);
        let controller = self.member.controller_mut();
        let time = is_new.then(|| self.node.time().0);
        let mut response = controller.respond_to_poll(peer, request.report, standing, time);
        let Standing::Replica(assignment) = &mut response.standing else {
            return response;
        };
        let me = self.node.peer_id();
        let now = self.now();
        if now >= self.access.addresses_expire {
            let peers = self
                .node
                .peers()
                .into_iter()
                .map(|status| (status.peer, status.addresses));
            let own = (me, self.node.dialable_addresses());
            self.access.addresses = peers.chain([own]).collect();
            self.access.addresses_expire = now + POLL_INTERVAL / 2;
        }
        let site = response.terms.iter_mut().flat_map(|it| &mut it.site);
        for (member, addresses) in assignment.members.iter_mut().chain(site) {
            addresses.extend(
                self.access
                    .addresses
                    .get(member)
                    .into_iter()
                    .flatten()
                    .cloned(),
            );
        }
        response
    }
}

/// Serves each peer's newest poll, so that no peer can delay another.
async fn serve(node: &Node, events: &mpsc::Sender<Event>) {
    let accept = |protocol| node.streams()?.accept_queued(protocol);
    let Some((plain, long)) = accept(PROTOCOL).zip(accept(HOLD_PROTOCOL)) else {
        tracing::error!("{PROTOCOL} is already registered; this member cannot serve replicas");
        return;
    };
    let mut incoming =
        futures::stream::select(plain.map(|it| (it, false)), long.map(|it| (it, true)));
    let mut running = BTreeMap::<PeerId, AbortHandle>::new();
    let mut tasks = JoinSet::new();
    while let Some(((peer, stream), is_long)) = incoming.next().await {
        let node = node.clone();
        let events = events.clone();
        let exchange = if is_long {
            polls::LONG_POLL
        } else {
            polls::POLL
        };
        let task = exchange.respond(peer, stream, move |peer, poll| async move {
            if is_long {
                return hold(&node, &events, peer, LongPoll::decode(&poll).ok()?).await;
            }
            Some(
                ask(&events, peer, Request::decode(&poll).ok()?, true)
                    .await?
                    .without_add_only()
                    .encode(),
            )
        });
        while tasks.try_join_next().is_some() {}
        running.retain(|_, task| !task.is_finished());
        if let Some(earlier) = running.insert(peer, tasks.spawn(task)) {
            earlier.abort();
        }
    }
}

async fn ask(
    events: &mpsc::Sender<Event>,
    peer: PeerId,
    request: Request,
    is_new: bool,
) -> Option<Response> {
    let (reply, response) = oneshot::channel();
    events
        .send(Event::Polled(peer, request, is_new, reply))
        .await
        .ok()?;
    response.await.ok()
}

/// Keeps a long poll pending until there is a reply; `None` if the replica disconnects first.
async fn hold(
    node: &Node,
    events: &mpsc::Sender<Event>,
    peer: PeerId,
    mut poll: LongPoll,
) -> Option<Bytes> {
    let began = super::now();
    let mut is_new = true;
    events
        .send(Event::Copies(peer, poll.copies.clone()))
        .await
        .ok()?;
    while is_new || node.is_connected(&peer) {
        let response = ask(events, peer, poll.request.clone(), is_new).await?;
        if let Some(vitals) = poll.vitals.take() {
            let seen_ms = node.time().0;
            let report = Event::Vitals(peer, LastVitals { seen_ms, vitals });
            events.send(report).await.ok()?;
        }
        match poll.reply(response, node.clock().offset(), began.elapsed()) {
            Ok(reply) => return Some(reply.encode()),
            Err(pause) => tokio::time::sleep(pause).await,
        }
        is_new = false;
    }
    None
}

/// Detects that this node was forgotten, by polling the members that are connected but do not sync with it.
async fn detect_removal(node: &Node, events: &mpsc::Sender<Event>) {
    loop {
        tokio::time::sleep(REMOVAL_CHECK).await;
        for status in node.peers() {
            if !status.syncing
                && node.access(&status.peer) == Access::Member
                && polls::poll(node, status.peer, &Request::default())
                    .await
                    .is_some_and(|it| it.standing == Standing::Removed)
            {
                // Fails only if the driver has stopped.
                let _ = events.send(Event::RemovedBy(status.peer)).await;
                break;
            }
        }
    }
}
