//! Tickets, subscriptions and subscribers of a standalone peer.

use std::collections::BTreeMap;
use std::time::Duration;

pub(crate) use hoarder::group::Right;
use hoarder::group::{
    GroupError, Groups, Link, ShareOptions, SubscribeOptions, Subscriber, Subscription,
    SubscriptionState, TicketRefusal,
};
use hoarder::internal::{Subscribed, TicketReach};
use kvdb::internal::find_lookup_failure;
pub(crate) use kvdb::internal::sharing::Recipients;
use kvdb::{DatabaseName, DialFailure, Multiaddr, PeerId};
use kvdb_client::api;
use serde::Serialize;

use super::auth::Caller;
use super::backend::Service;
use super::budget::Resource;
use super::grant::Target;
use super::monitor::Finding;
use super::strings;
use crate::config::Scope;
use crate::problem::{Code, Problem};

/// A shorter part of a peer id could match by accident, as when it is meant as a name.
const MIN_ID_CHARS: usize = 4;

/// Whether a text has the start of a ticket, and so must stay out of logs and errors.
pub(crate) fn has_ticket(text: &str) -> bool {
    text.to_ascii_lowercase().contains("kvdbticket")
}

/// The refusal of a change by a node that the group does not let write.
pub(super) fn not_writer(detail: String) -> Problem {
    titled(
        Code::Forbidden,
        "This node may not write the database",
        detail,
    )
}

/// The refusal of a change that only the group's owner may make.
pub(super) fn not_owner(detail: String) -> Problem {
    titled(Code::Forbidden, "This node does not own the group", detail)
}

fn titled(code: Code, title: &str, detail: String) -> Problem {
    let mut problem = Problem::new(code, detail);
    problem.title = title.into();
    problem
}

impl From<GroupError> for Problem {
    fn from(error: GroupError) -> Self {
        let detail = error.to_string();
        match error {
            GroupError::NotPeer => titled(Code::NoNetwork, "Not a standalone peer", detail),
            GroupError::NotFound(_) => Self::new(Code::DatabaseNotFound, detail),
            GroupError::NoSubscriber(_) => no_subscriber(detail),
            GroupError::NotWriter(_) | GroupError::Removed(_) => not_writer(detail),
            GroupError::NotOwner { .. } => not_owner(detail),
            GroupError::ExtraWrites { .. } | GroupError::UnrelatedGroup(_) => {
                titled(Code::WouldLose, "The new group lacks some writes", detail)
            }
            GroupError::OwnerLeaves(_) => {
                titled(Code::WouldLose, "The group would lose its owner", detail)
            }
            GroupError::HasData(_)
            | GroupError::ReaderHasData(_)
            | GroupError::OtherGroup(_)
            | GroupError::TakesDefault => Self::new(Code::DatabaseExists, detail),
            GroupError::Unsent { .. } | GroupError::Unannounced(_) => {
                titled(Code::WouldLose, "Unsubscribing would lose writes", detail)
            }
            GroupError::Refused(_) => titled(Code::BadRequest, "Not admitted", detail),
            GroupError::Unreachable { .. } => Self::new(Code::DialFailed, detail),
            GroupError::Failed { .. } => Self::new(Code::Internal, detail).maybe_written(),
            _ => Self::bad_request(detail),
        }
    }
}

/// A failed change of a subscription or a group.
#[derive(Serialize)]
pub(crate) struct GroupProblem {
    #[serde(flatten)]
    pub(crate) problem: Box<Problem>,
    /// Distinguishes the refusals that share a code, so that an application can word its own advice.
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<&'static str>,
}

impl From<Problem> for GroupProblem {
    fn from(problem: Problem) -> Self {
        Self {
            problem: Box::new(problem),
            reason: None,
        }
    }
}

impl From<GroupError> for GroupProblem {
    fn from(error: GroupError) -> Self {
        Self {
            reason: reason(&error),
            problem: Box::new(error.into()),
        }
    }
}

fn reason(error: &GroupError) -> Option<&'static str> {
    Some(match error {
        GroupError::Ticket => "malformed_ticket",
        GroupError::OwnTicket => "own_ticket",
        GroupError::Refused(TicketRefusal::Unknown) => "unknown_ticket",
        GroupError::Refused(TicketRefusal::Expired) => "expired_ticket",
        GroupError::Refused(TicketRefusal::Revoked) => "revoked_ticket",
        GroupError::Refused(TicketRefusal::Used) => "used_ticket",
        GroupError::Refused(TicketRefusal::Full) => "group_full",
        GroupError::OtherBearer(_) => "other_bearer",
        GroupError::HasData(_) | GroupError::ReaderHasData(_) => "has_data",
        GroupError::TakesDefault => "default_database",
        GroupError::OtherGroup(_) => "other_group",
        GroupError::ExtraWrites { .. } => "extra_writes",
        GroupError::UnrelatedGroup(_) => "unrelated_group",
        GroupError::Unsent { .. } => "unsent_writes",
        GroupError::NotOwner { .. } => "not_owner",
        GroupError::NotWriter(_) => "not_writer",
        GroupError::Removed(_) => "removed",
        _ => return None,
    })
}

/// The groups of a standalone peer, or the reason why this kind of node has none.
fn groups_of(service: &Service) -> Result<&Groups, Problem> {
    service.kvdb.groups().map_err(|error| {
        let detail = if service.member_id().is_some() {
            "this node is a fleet member, so it has no tickets or subscriptions; admit another node with `kvdb invite`"
        } else if service.edge().is_some() {
            "this node is an edge replica, so it has no tickets or subscriptions; change its databases with `kvdb replicas grant` on a member"
        } else {
            "this node has no network, so it has no tickets or subscriptions; start it with `kvdb peer`, and leave p2p.enabled on"
        };
        let mut problem = Problem::from(error);
        detail.clone_into(&mut problem.detail);
        problem
    })
}

fn no_subscriber(detail: String) -> Problem {
    titled(Code::NoMember, "No such subscriber", detail)
}

/// Runs a change to its end. It keeps its slot even if the client leaves, which bounds the changes that wait for their turn.
async fn change<T: Send + 'static, F: Future<Output = Result<T, GroupProblem>> + Send + 'static>(
    caller: &Caller,
    service: &Service,
    change: impl FnOnce(Groups) -> F,
) -> Result<T, GroupProblem> {
    let change = change(groups_of(service)?.clone());
    let slot = caller.slot(Resource::Waits).await?;
    let task = tokio::spawn(async move {
        let _slot = slot;
        change.await
    });
    let failed = |error: tokio::task::JoinError| Problem::new(Code::Internal, error.to_string());
    task.await.map_err(|error| failed(error).maybe_written())?
}

/// The node that a ticket admits at once.
struct Bearer {
    peer: PeerId,
    address: Option<Multiaddr>,
}

impl Bearer {
    /// Reads a peer id, or an address that ends with one.
    fn parse(text: &str) -> Result<Self, Problem> {
        let invalid = || {
            Problem::bad_request(
                "invalid peer id; give the whole one that `kvdb status` shows on that node, or that node's address with it, as in /ip4/203.0.113.7/tcp/7071/p2p/PEER_ID",
            )
        };
        let (address, id) = match text.rsplit_once("/p2p/") {
            Some((address, id)) => (Some(address.parse().map_err(|_| invalid())?), id),
            None => (None, text),
        };
        let peer = id.parse().map_err(|_| invalid())?;
        Ok(Self { peer, address })
    }
}

/// Needs a token without limits, because a subscriber outlasts the token.
pub(crate) async fn share(
    caller: &Caller,
    request: api::ShareRequest,
) -> Result<api::Shared, GroupProblem> {
    let service = caller.authorize(Scope::Admin)?;
    let name = DatabaseName::parse(&request.database).map_err(Problem::from)?;
    let mut options = ShareOptions::default();
    options.ttl = request.ttl_ms.map_or(options.ttl, Duration::from_millis);
    options.read_only = request.read_only;
    options.leave_peers = request.leave_peers;
    options.new_group = request.new_group;
    options.uses = request.uses.unwrap_or(options.uses);
    if let Some(text) = &request.peer_id {
        let bearer = Bearer::parse(text)?;
        options.peer = Some(bearer.peer);
        options.peer_address = bearer.address;
    }
    if options.peer.is_some() && request.ttl_ms.is_some() {
        return Err(Problem::bad_request(
            "a ticket for one node admits it at once, and does not expire; omit the TTL",
        )
        .into());
    }
    let share = |groups: Groups| async move { Ok(groups.share(&name, options).await?) };
    let ticket = change(caller, service, share).await?;
    // Without its text, the ticket admits nobody.
    caller.check_valid()?;
    let mut shared = api::Shared::default();
    shared.database = request.database;
    shared.ticket = ticket.reveal();
    shared.notes = TicketReach::of(&ticket)
        .iter()
        .flat_map(TicketReach::notes)
        .collect();
    Ok(shared)
}

pub(crate) async fn tickets(caller: &Caller, name: &DatabaseName) -> Result<api::Tickets, Problem> {
    let service = caller.authorize_in(Scope::Admin, name, Target::Database)?;
    let mut document = api::Tickets::default();
    document.database = name.to_string();
    for ticket in groups_of(service)?.tickets(name).await? {
        let mut entry = api::IssuedTicket::default();
        entry.expires_ms = ticket.expires_ms;
        entry.id = ticket.id.to_string();
        entry.right = right(ticket.right).into();
        entry.uses_left = ticket.uses_left;
        document.tickets.push(entry);
    }
    Ok(document)
}

pub(crate) async fn revoke(
    caller: &Caller,
    name: DatabaseName,
    request: api::RevokeTicketRequest,
) -> Result<api::Subscription, GroupProblem> {
    let service = caller.authorize_in(Scope::Admin, &name, Target::Database)?;
    let revoke = |groups: Groups| async move {
        groups.revoke(&name, &request.ticket_or_id).await?;
        Ok(describe(&groups, &name).await?)
    };
    change(caller, service, revoke).await
}

/// Needs a token without limits, because the ticket chooses the database and the addresses to dial.
pub(crate) async fn subscribe(
    caller: &Caller,
    request: api::SubscribeRequest,
) -> Result<api::Subscription, GroupProblem> {
    let service = caller.authorize(Scope::Admin)?;
    let mut options = SubscribeOptions::default();
    options.merge = request.merge;
    options.leave_group = request.leave_group;
    options.set_aside = request.set_aside;
    let subscribe = |groups: Groups| async move {
        let subscribed = Subscribed::to(&groups, &request.ticket_or_name, options).await?;
        let mut document = describe(&groups, &subscribed.name).await?;
        document.offline = subscribed.is_offline;
        Ok(document)
    };
    change(caller, service, subscribe).await
}

pub(crate) async fn status(
    caller: &Caller,
    name: &DatabaseName,
    confirmed: bool,
) -> Result<api::Subscription, Problem> {
    let service = caller.authorize_in(Scope::Read, name, Target::Database)?;
    let groups = groups_of(service)?;
    let mut document = if confirmed {
        let _slot = caller.slot(Resource::Waits).await?;
        document(groups.confirmed_status(name).await?)
    } else {
        let document = describe(groups, name).await?;
        if !document.caught_up {
            // Clients that wait poll this call.
            groups.dial_missing(name).await;
        }
        document
    };
    document.transfers = super::transfers::list(&service.kvdb).await;
    // The token may be limited to this database.
    document.transfers.retain(|transfer| {
        DatabaseName::parse(&transfer.database).is_ok_and(|part| part.base_name() == *name)
    });
    Ok(document)
}

/// Waits until the recipients have all that this peer has now.
pub(crate) async fn wait_sent(
    caller: &Caller,
    name: &DatabaseName,
    recipients: Recipients,
    timeout: Duration,
) -> Result<api::Waited, Problem> {
    let service = caller.authorize_in(Scope::Read, name, Target::NoKeys)?;
    let groups = groups_of(service)?;
    let _slot = caller.slot(Resource::Waits).await?;
    let sent = groups.wait_sent(name, recipients, timeout);
    match service.unless_stopping(sent).await? {
        Err(GroupError::NotWriter(_)) => Err(not_writer(format!(
            "this node may only read {name}, so it sends no writes, and moves any unsent ones to salvage/{name}-*.ndjson in its data directory; repeat those on a node that may write. To wait until this node has caught up, use `kvdb wait`, or `wait_synced` in a client"
        ))),
        Err(error) => Err(error.into()),
        Ok(0) => Ok(api::Waited {
            covered: true,
            dot: None,
            holders: None,
            peer: None,
        }),
        Ok(unsent) if recipients == Recipients::WritersOrReaders => Err(Problem::new(
            Code::NotHeld,
            format!("{unsent} write(s) to {name} have not reached the other subscribers yet"),
        )),
        Ok(unsent) => Err(Problem::new(
            Code::NotHeld,
            format!(
                "no other writer has acknowledged {unsent} blocks of {name}, written or received here; check that one is connected, and neither is paused"
            ),
        )),
    }
}

pub(crate) async fn pause(
    caller: &Caller,
    name: DatabaseName,
) -> Result<api::Subscription, GroupProblem> {
    let service = caller.authorize_in(Scope::Admin, &name, Target::Database)?;
    let pause = |groups: Groups| async move {
        groups.pause(&name).await?;
        Ok(describe(&groups, &name).await?)
    };
    change(caller, service, pause).await
}

pub(crate) async fn unsubscribe(
    caller: &Caller,
    name: DatabaseName,
    force: bool,
) -> Result<api::Unsubscribed, GroupProblem> {
    let service = caller.authorize_in(Scope::Admin, &name, Target::Database)?;
    let mut done = api::Unsubscribed::default();
    done.database = name.to_string();
    let leave = |groups: Groups| async move { Ok(groups.unsubscribe(&name, force).await?) };
    change(caller, service, leave).await.map(|()| done)
}

pub(crate) async fn restrict(
    caller: &Caller,
    name: DatabaseName,
    peer: String,
    right: Right,
) -> Result<api::Subscription, GroupProblem> {
    let service = caller.authorize_in(Scope::Admin, &name, Target::Database)?;
    let restrict = |groups: Groups| async move {
        let subscribers = groups.status(&name).await?.subscribers;
        let known = subscribers.iter().map(|subscriber| NamedPeer {
            peer: subscriber.peer,
            name: subscriber.name.as_ref().map(hoarder::MemberName::as_str),
        });
        let peer = find(&peer, known)?;
        groups.restrict(&name, peer, right).await?;
        let remaining = groups.remaining_access(&name, peer).await?;
        Ok((describe(&groups, &name).await?, peer, remaining))
    };
    let (mut document, peer, mut remaining) = change(caller, service, restrict).await?;
    let is_covered = |other: &DatabaseName| {
        caller
            .authorize_in(Scope::Admin, other, Target::Database)
            .is_ok()
    };
    remaining.databases.retain(is_covered);
    let access = document
        .remaining_access
        .insert(api::RemainingAccess::default());
    access.admitted = strings(&remaining.admitted);
    access.databases = strings(&remaining.databases);
    access.peer_id = peer.to_string();
    Ok(document)
}

/// A subscriber's id, and the name that it has chosen.
struct NamedPeer<'a> {
    peer: PeerId,
    name: Option<&'a str>,
}

/// Nodes choose their own names, so a name never wins over a part of another node's id.
fn find<'a>(
    text: &str,
    subscribers: impl Iterator<Item = NamedPeer<'a>>,
) -> Result<PeerId, Problem> {
    if let Ok(peer) = text.parse() {
        return Ok(peer);
    }
    let part = text.trim_start_matches('…');
    let matches = |NamedPeer { peer, name }: &NamedPeer<'_>| {
        let id = peer.to_string();
        let is_qualified = |(plain, end): (&str, &str)| *name == Some(plain) && id.ends_with(end);
        *name == Some(text)
            || text.split_once('~').is_some_and(is_qualified)
            || (part.len() >= MIN_ID_CHARS && (id.starts_with(part) || id.ends_with(part)))
    };
    let found: Vec<_> = subscribers.filter(matches).map(|it| it.peer).collect();
    match found[..] {
        [peer] => Ok(peer),
        [] => Err(no_subscriber(format!(
            "no subscriber has this name, or a peer id that starts or ends with it (give at least {MIN_ID_CHARS} characters); see `kvdb subscribers NAME`"
        ))),
        _ => Err(Problem::bad_request(format!(
            "several subscribers match; give one of the peer ids {}",
            strings(&found).join(", ")
        ))),
    }
}

async fn describe(groups: &Groups, name: &DatabaseName) -> Result<api::Subscription, Problem> {
    Ok(document(groups.status(name).await?))
}

fn document(status: Subscription) -> api::Subscription {
    let mut document = api::Subscription::default();
    document.caught_up = status.is_caught_up;
    document.database = status.database.to_string();
    document.has_tickets = status.has_tickets;
    document.missing_blocks = status.missing;
    document.obstacle = status
        .obstacle
        .filter(|it| it.ends_wait)
        .map(|it| it.message);
    document.owner = status.owner.map(|owner| owner.to_string());
    document.refused_blocks = status.refused;
    document.right = right(status.right).into();
    document.state = state(status.state).into();
    document.subscribers = status.subscribers.iter().map(subscriber).collect();
    document.unsent_blocks = status.unsent;
    document
}

fn subscriber(subscriber: &Subscriber) -> api::Subscriber {
    let mut document = api::Subscriber::default();
    document.admitted_by = subscriber.admitted_by.map(|peer| peer.to_string());
    document.lacks_blocks = subscriber.lacks;
    document.last_seen_ms = subscriber.last_seen_ms;
    document.link = String::from(match subscriber.link {
        Link::Local => "local",
        Link::Connected => "connected",
        Link::Differs => "differs",
        Link::Refuses => "refuses",
        _ => "offline",
    });
    document.name = subscriber
        .name
        .as_ref()
        .map(|name| name.as_str().to_owned());
    document.outdated = subscriber.is_outdated;
    document.peer_id = subscriber.peer.to_string();
    document.right = right(subscriber.right).into();
    document.state = state(subscriber.state).into();
    document.unaware = subscriber.is_unaware;
    document
}

fn right(right: Right) -> &'static str {
    match right {
        Right::Write => "write",
        Right::Read => "read",
        _ => "removed",
    }
}

fn state(state: SubscriptionState) -> &'static str {
    match state {
        SubscriptionState::Active => "active",
        SubscriptionState::Paused => "paused",
        SubscriptionState::Unavailable => "unavailable",
        _ => "left",
    }
}

/// The databases that this node shares by tickets or has paused.
pub(super) async fn subscriptions(service: &Service) -> Vec<Subscription> {
    let mut all = Vec::new();
    if let Ok(groups) = service.kvdb.groups() {
        for name in groups.names().await {
            all.extend(groups.status(&name).await);
        }
    }
    all.retain(|subscription| {
        subscription.state == SubscriptionState::Paused
            || (subscription.has_tickets && subscription.state != SubscriptionState::Left)
    });
    all
}

pub(super) fn not_caught_up(subscriptions: &[Subscription]) -> BTreeMap<String, Vec<String>> {
    let peers =
        |subscription: &Subscription| strings(subscription.subscribers.iter().map(|it| it.peer));
    let behind = subscriptions.iter().filter(|it| !it.is_caught_up);
    behind
        .map(|subscription| (subscription.database.to_string(), peers(subscription)))
        .collect()
}

/// Describes a subscription that lacks nothing but a connected subscriber that has not paused.
pub(super) fn offline(
    subscription: &Subscription,
    failures: &[DialFailure],
) -> Option<api::OfflineGroup> {
    let others = || {
        let all = subscription.subscribers.iter();
        all.filter(|it| it.link != Link::Local && it.state != SubscriptionState::Left)
    };
    let is_offline = subscription.state == SubscriptionState::Active
        && subscription.right != Right::Removed
        && subscription.missing == 0
        && subscription.refused == 0
        && others().next().is_some()
        && others().all(|it| it.link == Link::Offline || it.state == SubscriptionState::Paused);
    is_offline.then(|| {
        let has_writer = others().any(|it| it.right == Right::Write);
        let at_readers = others().filter_map(|it| it.lacks).min();
        let mut group = api::OfflineGroup::default();
        group.database = subscription.database.to_string();
        group.peer_ids = strings(others().map(|it| it.peer));
        group.paused = others().any(|it| it.link != Link::Offline);
        group.lookup_failure = failures
            .iter()
            .filter(|failure| others().any(|it| failure.peer == Some(it.peer)))
            .find_map(|failure| find_lookup_failure(&failure.cause))
            .map(str::to_owned);
        group.unsent_writes = at_readers
            .filter(|_| !has_writer)
            .unwrap_or(subscription.unsent);
        group
    })
}

/// One finding for each reason, about the first database with that obstacle.
pub(super) async fn findings(service: &Service) -> Vec<Finding> {
    let mut findings = BTreeMap::new();
    if let Ok(groups) = service.kvdb.groups() {
        for obstacle in groups.obstacles().await {
            findings.entry(obstacle.reason).or_insert(obstacle.message);
        }
    }
    // The store reports an unavailable copy itself, with the cause.
    findings.remove(&kvdb::health::Reason::DatabaseUnavailable);
    findings.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subscriber_is_found_only_by_a_unique_name_or_part_of_its_id() {
        let new = || kvdb::Keypair::generate_ed25519().public().to_peer_id();
        let ids = [new(), new(), new(), new()];
        let [a, b, ..] = ids.map(|it| it.to_string());
        let names = [Some("a"), Some("twin"), Some("twin"), Some(&b[40..])];
        let known = ids.into_iter().zip(names);
        let known = known.map(|(peer, name)| NamedPeer { peer, name });
        let lookup = |text: &str| find(text, known.clone()).map_err(|it| it.code);
        for text in ["a", &a, &a[..20], &a[44..], &format!("…{}", &a[44..])] {
            assert_eq!(lookup(text), Ok(ids[0]), "{text}");
        }
        assert_eq!(lookup(&format!("twin~{}", &b[46..])), Ok(ids[1]));
        for text in ["twin", "12D3KooW", &b[40..]] {
            assert_eq!(lookup(text), Err(Code::BadRequest), "{text}");
        }
        for text in ["", "other", &a[a.len() - 3..]] {
            assert_eq!(lookup(text), Err(Code::NoMember), "{text}");
        }
    }
}
