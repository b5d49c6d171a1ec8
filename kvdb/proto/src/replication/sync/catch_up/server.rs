//! The sender's side: views for the receivers' passes, and the queue of their reads.
//!
//! A receiver occupies no read slot while its link carries a response, so a slow receiver delays no other. A view expires after a time that
//! depends only on the database's size, which bounds the disk space that it pins. Its receivers then start a pass over a new view.

use std::collections::{BTreeMap, VecDeque};

use crdt::internal::mirror::{Request, Response};
use crdt::{DatabaseId, SnapshotHead, SnapshotId, VersionVector};

use super::Action;
use crate::limits::replication::{
    MAX_CATCH_UP_READS, MAX_LEASES, MAX_LEASES_PER_PEER, MAX_RESPONSE_BYTES, MAX_VIEWS,
    MAX_VIEWS_PER_DATABASE, VIEW_IDLE_TIMEOUT, VIEW_LIFETIME, VIEW_LIFETIME_PER_KEY,
};
use crate::replication::sync::{OpenedView, Output};
use crate::replication::{Moment, PeerReplica};
use crate::wire::catch_up::{CatchUpFrame, Refusal};

#[derive(Debug)]
struct Served {
    database: DatabaseId,
    /// Set once the store has opened the view.
    opened: Option<OpenedView>,
    /// The store's view was closed for being idle. The entry remains to pin the later history for the receivers that are applying its rows.
    is_closed: bool,
    began: Moment,
    used_at: Moment,
}

impl Served {
    fn expires_at(&self) -> Moment {
        let keys = self.opened.as_ref().map_or(0, |it| it.head.keys);
        let more = VIEW_LIFETIME_PER_KEY.saturating_mul(u32::try_from(keys).unwrap_or(u32::MAX));
        self.began + VIEW_LIFETIME + more
    }

    fn closes_at(&self) -> Option<Moment> {
        (!self.is_closed && self.opened.is_some()).then_some(self.used_at + VIEW_IDLE_TIMEOUT)
    }
}

/// A client's use of a view. A *client* is the receiver of one database.
#[derive(Debug)]
struct Lease {
    view: SnapshotId,
    /// The client counts as a copy, so it has priority over edge replicas.
    is_copy: bool,
    used_at: Moment,
    waiting: Option<PendingRequest>,
}

/// A client's request that the server cannot serve yet.
#[derive(Debug)]
enum PendingRequest {
    /// Waits for the view to open.
    Open { number: u64 },
    /// Waits for a read slot.
    Ask(AskRequest),
}

impl PendingRequest {
    fn number(&self) -> u64 {
        match self {
            Self::Open { number } => *number,
            Self::Ask(ask) => ask.number,
        }
    }
}

/// A client's request for a view.
pub(super) struct OpenRequest<'a> {
    pub(super) number: u64,
    /// The client counts as a copy.
    pub(super) is_copy: bool,
    /// The client's version vector.
    pub(super) theirs: &'a VersionVector,
    /// The blocks that a newcomer's view must include. An older view may have values that were deleted before it joined.
    pub(super) first_copy: Option<&'a VersionVector>,
    /// The local copy's current revision.
    pub(super) revision: u64,
    /// The id for a new view, if one is needed.
    pub(super) fresh: SnapshotId,
}

/// A client's request to read from its view.
#[derive(Debug)]
pub(super) struct AskRequest {
    pub(super) number: u64,
    pub(super) request: Request,
    /// The response's size limit in bytes.
    pub(super) budget: usize,
}

/// The request that a running read responds to.
#[derive(Debug)]
struct ReplyTo {
    client: PeerReplica,
    number: u64,
}

/// The queues to which the server appends outputs and actions for the driver.
pub(super) struct Effects<'a> {
    pub(super) outputs: &'a mut Vec<Output>,
    pub(super) actions: &'a mut Vec<Action>,
    pub(super) now: Moment,
}

impl Effects<'_> {
    fn send(&mut self, PeerReplica { peer, database }: PeerReplica, frame: CatchUpFrame) {
        self.actions.push(Action::Send(peer, database, frame));
    }
}

#[derive(Debug, Default)]
pub(super) struct Server {
    views: BTreeMap<SnapshotId, Served>,
    leases: BTreeMap<PeerReplica, Lease>,
    /// The clients whose reads wait, in the order of their requests.
    queue: VecDeque<PeerReplica>,
    /// The running reads by ticket, each with its client and request number unless that session has ended.
    reads: BTreeMap<u64, Option<ReplyTo>>,
    tickets: u64,
}

impl Server {
    pub(super) fn has_view(&self, id: &SnapshotId) -> bool {
        self.views.contains_key(id)
    }

    pub(super) fn serves(&self, client: &PeerReplica) -> bool {
        self.leases.contains_key(client)
    }

    pub(super) fn views_of(&self, database: DatabaseId) -> impl Iterator<Item = &OpenedView> {
        let all = (self.views.values()).filter(move |it| it.database == database);
        all.filter_map(|it| it.opened.as_ref())
    }

    pub(super) fn wake(&self) -> Option<Moment> {
        let times = |served: &Served| served.closes_at().into_iter().chain([served.expires_at()]);
        self.views.values().flat_map(times).min()
    }

    /// Gives a client a view of the copy at `revision`. If there are too many views, an edge replica gets an older view instead, provided
    /// that it has blocks beyond `theirs`, the client's version vector. A new view gets the id `fresh`.
    pub(super) fn open(
        &mut self,
        client: PeerReplica,
        request: &OpenRequest<'_>,
        effects: &mut Effects<'_>,
    ) {
        let PeerReplica { peer, database } = client;
        let OpenRequest {
            number, is_copy, ..
        } = *request;
        self.release(client, effects);
        let own = self.leases.iter().filter(|(owner, _)| owner.peer == peer);
        if own.clone().count() >= MAX_LEASES_PER_PEER
            && let Some((&oldest, _)) = own.min_by_key(|(_, it)| it.used_at)
        {
            self.release(oldest, effects);
        }
        // On an open node every new identity counts as a copy, so copies cannot be exempt from the limit.
        if is_copy
            && self.leases.len() >= MAX_LEASES
            && let Some((&oldest, _)) = self
                .leases
                .iter()
                .min_by_key(|(_, lease)| (lease.is_copy, lease.used_at))
        {
            self.release(oldest, effects);
        }
        let has_room = self.leases.len() < MAX_LEASES;
        let view = has_room.then(|| self.choose(database, request, effects));
        let Some(view) = view.flatten() else {
            return effects.send(client, CatchUpFrame::Refused(number, Refusal::Busy));
        };
        let head = self.views.get_mut(&view).and_then(|served| {
            served.used_at = effects.now;
            served.opened.as_ref().map(|it| it.head)
        });
        let lease = Lease {
            view,
            is_copy,
            used_at: effects.now,
            waiting: head.is_none().then_some(PendingRequest::Open { number }),
        };
        self.leases.insert(client, lease);
        if let Some(head) = head {
            effects.send(client, CatchUpFrame::Opened(number, head));
        }
    }

    fn choose(
        &mut self,
        database: DatabaseId,
        request: &OpenRequest<'_>,
        effects: &mut Effects<'_>,
    ) -> Option<SnapshotId> {
        let OpenRequest {
            is_copy,
            theirs,
            first_copy,
            revision,
            fresh,
            ..
        } = *request;
        let open = || self.views.iter().filter(|(_, it)| !it.is_closed);
        let own = || open().filter(|(_, it)| it.database == database);
        let is_full = open().count() >= MAX_VIEWS;
        if let Some((id, newest)) = own().next_back() {
            let is_current = (newest.opened.as_ref()).is_none_or(|it| it.revision == revision)
                && effects.now < newest.began + VIEW_LIFETIME / 2;
            let is_crowded = is_full || own().count() >= MAX_VIEWS_PER_DATABASE;
            let is_useful = (newest.opened.as_ref()).is_some_and(|view| {
                !theirs.dominates(&view.vv) && first_copy.is_none_or(|it| view.vv.dominates(it))
            });
            if is_current || (is_crowded && !is_copy) {
                return (is_current || is_useful).then_some(*id);
            }
        }
        if is_full {
            let serves_copy =
                |id| (self.leases.values()).any(|lease| lease.is_copy && lease.view == id);
            let others = open().filter(|(id, _)| is_copy && !serves_copy(**id));
            let (&oldest, _) = others.min_by_key(|(_, it)| it.used_at)?;
            self.end(oldest, Refusal::Expired, effects);
        }
        let served = Served {
            database,
            opened: None,
            is_closed: false,
            began: effects.now,
            used_at: effects.now,
        };
        self.views.insert(fresh, served);
        let id = fresh;
        effects.outputs.push(Output::OpenView { id, database });
        Some(id)
    }

    pub(super) fn opened(
        &mut self,
        id: SnapshotId,
        opened: Option<OpenedView>,
        effects: &mut Effects<'_>,
    ) {
        let head = opened.as_ref().map(|it| it.head);
        if let Some(served) = self.views.get_mut(&id) {
            served.opened = opened;
        }
        // Refuse if the head exceeds the protocol's limits, because the receiver would treat it as a protocol violation.
        let Some(head) = head.filter(|head| SnapshotHead::decode(head.encode()).is_ok()) else {
            return self.end(id, Refusal::Unable, effects);
        };
        for (client, lease) in self.leases.iter_mut().filter(|(_, it)| it.view == id) {
            if let Some(pending) = lease.waiting.take() {
                effects.send(*client, CatchUpFrame::Opened(pending.number(), head));
            }
        }
    }

    pub(super) fn ask(
        &mut self,
        client: PeerReplica,
        view: SnapshotId,
        mut ask: AskRequest,
        effects: &mut Effects<'_>,
    ) {
        let lease = self.leases.get_mut(&client).filter(|it| it.view == view);
        let served = (self.views.get_mut(&view)).filter(|served| served.closes_at().is_some());
        let Some((lease, served)) = lease.zip(served) else {
            return effects.send(client, CatchUpFrame::Refused(ask.number, Refusal::Expired));
        };
        lease.used_at = effects.now;
        served.used_at = effects.now;
        ask.budget = ask.budget.min(MAX_RESPONSE_BYTES);
        if lease.waiting.replace(PendingRequest::Ask(ask)).is_none() {
            self.queue.push_back(client);
        }
        self.read(effects);
    }

    /// Starts queued reads. Edge replicas never get the last slot, so they cannot keep a receiver that counts as a copy waiting.
    fn read(&mut self, effects: &mut Effects<'_>) {
        while self.reads.len() < MAX_CATCH_UP_READS {
            let is_copy =
                |client: &PeerReplica| self.leases.get(client).is_some_and(|it| it.is_copy);
            let any = (self.reads.len() + 1 < MAX_CATCH_UP_READS).then_some(0);
            let next = self.queue.iter().position(is_copy).or(any);
            let Some(client) = next.and_then(|at| self.queue.remove(at)) else {
                return;
            };
            if let Some(lease) = self.leases.get_mut(&client)
                && let Some(PendingRequest::Ask(ask)) = lease.waiting.take()
            {
                let AskRequest {
                    number,
                    request,
                    budget,
                } = ask;
                self.tickets += 1;
                self.reads
                    .insert(self.tickets, Some(ReplyTo { client, number }));
                effects.actions.push(Action::Respond {
                    ticket: self.tickets,
                    view: lease.view,
                    request,
                    budget,
                });
            }
        }
    }

    /// Sends the result of a read. Returns the client if the store failed to read for it.
    pub(super) fn responded(
        &mut self,
        ticket: u64,
        frames: Option<Vec<Response>>,
        effects: &mut Effects<'_>,
    ) -> Option<PeerReplica> {
        let asked = self.reads.remove(&ticket).flatten();
        self.read(effects);
        let ReplyTo { client, number } = asked?;
        let Some(frames) = frames else {
            let has_failed = self.leases.contains_key(&client);
            let reason = if has_failed {
                Refusal::Unable
            } else {
                Refusal::Expired
            };
            effects.send(client, CatchUpFrame::Refused(number, reason));
            self.release(client, effects);
            return has_failed.then_some(client);
        };
        let count = frames.len();
        for (sent, frame) in (1..).zip(frames) {
            effects.send(client, CatchUpFrame::Data(number, frame, sent == count));
        }
        None
    }

    /// Forgets the requests of an ended session. Its lease stays, so that the client can go on in the next one.
    pub(super) fn session_ended(&mut self, client: PeerReplica) {
        if let Some(lease) = self.leases.get_mut(&client) {
            lease.waiting = None;
            self.queue.retain(|it| *it != client);
        }
        for read in self.reads.values_mut() {
            read.take_if(|it| it.client == client);
        }
    }

    pub(super) fn release_view(
        &mut self,
        client: PeerReplica,
        id: SnapshotId,
        effects: &mut Effects<'_>,
    ) {
        if self.leases.get(&client).is_some_and(|it| it.view == id) {
            self.release(client, effects);
        }
    }

    fn release(&mut self, client: PeerReplica, effects: &mut Effects<'_>) {
        if let Some(view) = self.remove_lease(client, Refusal::Expired, effects)
            && self.leases.values().all(|it| it.view != view)
        {
            self.end(view, Refusal::Expired, effects);
        }
    }

    fn remove_lease(
        &mut self,
        client: PeerReplica,
        reason: Refusal,
        effects: &mut Effects<'_>,
    ) -> Option<SnapshotId> {
        let lease = self.leases.remove(&client)?;
        if let Some(pending) = lease.waiting {
            self.queue.retain(|it| *it != client);
            effects.send(client, CatchUpFrame::Refused(pending.number(), reason));
        }
        Some(lease.view)
    }

    /// Ends a view and its leases. A view that is still opening is closed later, when the store reports that it is open.
    fn end(&mut self, id: SnapshotId, reason: Refusal, effects: &mut Effects<'_>) {
        if (self.views.remove(&id)).is_some_and(|served| served.closes_at().is_some()) {
            effects.outputs.push(Output::CloseView(id));
        }
        let leases = self.leases.iter().filter(|(_, it)| it.view == id);
        for client in leases.map(|(client, _)| *client).collect::<Vec<_>>() {
            self.remove_lease(client, reason, effects);
        }
    }

    /// Ends the views of one database, or of all.
    pub(super) fn end_views(&mut self, database: Option<DatabaseId>, effects: &mut Effects<'_>) {
        self.end_where(
            |served| database.is_none_or(|id| id == served.database),
            effects,
        );
    }

    fn end_where(&mut self, is_over: impl Fn(&Served) -> bool, effects: &mut Effects<'_>) {
        let over = self.views.iter().filter(|(_, it)| is_over(it));
        for id in over.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.end(id, Refusal::Expired, effects);
        }
    }

    pub(super) fn tick(&mut self, effects: &mut Effects<'_>) {
        let now = effects.now;
        self.end_where(|it| it.expires_at() <= now, effects);
        for (id, served) in &mut self.views {
            if served.closes_at().is_some_and(|at| at <= now) {
                served.is_closed = true;
                effects.outputs.push(Output::CloseView(*id));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::PeerId;

    /// Gives a new client a lease, at a later time than all earlier clients.
    fn open(server: &mut Server, is_copy: bool, now: &mut Moment) -> PeerReplica {
        *now += Moment::from_millis(1);
        let client = PeerReplica {
            peer: PeerId::random(),
            database: DatabaseId([1; 32]),
        };
        let request = OpenRequest {
            number: 1,
            is_copy,
            theirs: &VersionVector::default(),
            first_copy: None,
            revision: 1,
            fresh: SnapshotId { boot: 1, view: 1 },
        };
        let effects = &mut Effects {
            outputs: &mut Vec::new(),
            actions: &mut Vec::new(),
            now: *now,
        };
        server.open(client, &request, effects);
        client
    }

    #[test]
    fn copy_beyond_the_limit_evicts_a_replica_or_else_the_oldest_copy() {
        let mut server = Server::default();
        let now = &mut Moment::default();
        let oldest = open(&mut server, true, now);
        let replica = open(&mut server, false, now);
        for _ in 2..=MAX_LEASES {
            open(&mut server, true, now);
        }
        assert!(server.serves(&oldest) && !server.serves(&replica));
        let newest = open(&mut server, true, now);
        assert!(server.serves(&newest) && !server.serves(&oldest));
        assert_eq!(server.leases.len(), MAX_LEASES);
    }
}
