//! Evicting the claims of dead members, and recording that a higher write quorum now covers all earlier writes.

use std::collections::BTreeSet;

use crdt::DatabaseId;
use crdt::mutation::{Mutation, active};
use kvdb_proto::PeerId;

use super::database::{Databases, Sizes};
use super::view::View;
use crate::Moment;
use crate::claims::Eviction;
use crate::controller::context::{Context, Rpc};
use crate::registry::{claim_key, encode_number, raised_key};
use crate::wire::Frame;

/// Whether earlier writes may be on fewer holders than the write quorum in force.
fn awaits_raise(cx: &Context, databases: &Databases, database: &DatabaseId) -> bool {
    let sizes = databases.get(database).and_then(|state| state.sizes);
    cx.registry.live(database).is_some_and(|live| {
        live.least < live.settings.write_quorum() && sizes == Some(Sizes::of(live.settings))
    })
}

/// The first ready holder does both, once N holders have everything that any reachable claimant has.
pub(crate) fn evict(
    cx: &mut Context,
    databases: &mut Databases,
    database: DatabaseId,
    now: Moment,
) {
    let grace = cx.options.claims.dead_claim_grace;

    let Some(live) = cx.registry.live(&database) else {
        return;
    };
    let claims = cx.registry.claims(&database);
    let gone = |peer: &PeerId| cx.is_dead_for(peer, grace, now) || !cx.membership.is_member(peer);
    let gone: BTreeSet<PeerId> = claims
        .keys()
        .copied()
        .filter(|peer| *peer != cx.me && gone(peer))
        .collect();
    let holders = databases.holders_of(&database);
    let raise = awaits_raise(cx, databases, &database);
    if gone.is_empty() && !raise {
        databases.entry(database).eviction = None;
        return;
    }
    let serving = View { cx, databases }.serving(&database);
    // A whole write quorum that is away may have the only copies of a write. Only `forget` gives those up.
    let away = claims.iter().filter(|(peer, claim)| {
        claim.was_ready && cx.membership.is_member(peer) && !cx.membership.live().contains(peer)
    });
    let safe = away.count() < usize::from(live.least) || active(Mutation::FleetLeastRaised);
    let settings = live.settings;
    let change = settings.change;
    let able = serving.first() == Some(&cx.me)
        && serving.len() >= usize::from(holders)
        && cx.may_move(now);
    if !able || !safe {
        databases.entry(database).eviction = None;
        return;
    }
    let live = cx.membership.live();
    let reachable: BTreeSet<PeerId> = claims
        .keys()
        .copied()
        .filter(|peer| *peer != cx.me && live.contains(peer))
        .collect();
    let stale = |eviction: &Eviction| {
        now >= eviction.started() + cx.options.claims.leave_attempt
            || (raise && eviction.should_retry_raise(&reachable, settings, now))
    };
    if databases.eviction(&database).is_none_or(stale) {
        let attempt = cx.out.random() >> 1;
        for peer in &reachable {
            cx.out
                .request_report(*peer, database, Rpc::Eviction(database, attempt));
        }
        let eviction = Eviction::new(cx.me, gone, reachable, change, attempt, now)
            .following(databases.eviction(&database));
        databases.entry(database).eviction = Some(Box::new(eviction));
    }
    advance_eviction(cx, databases, database, holders, &serving);
}

fn advance_eviction(
    cx: &mut Context,
    databases: &mut Databases,
    database: DatabaseId,
    holders: u8,
    serving: &[PeerId],
) {
    let own = cx.own(&database);
    let Some(eviction) = databases.eviction_mut(&database) else {
        return;
    };
    if let Some(cover) = eviction.question(database, &own) {
        for &peer in serving {
            if peer != cx.me {
                cx.out.send(peer, Frame::Cover(cover.clone()));
            }
        }
        databases.entry(database).questions.push((cx.me, cover));
        cx.reconcile.want(database);
    }
    let claims = cx.registry.claims(&database);
    let Some(eviction) = databases
        .eviction(&database)
        .filter(|eviction| eviction.is_done(claims, cx.membership.live(), holders))
    else {
        return;
    };
    let gone = eviction.gone(cx.membership.live());
    for peer in &gone {
        tracing::info!(database = cx.name(&database), %peer, reason = "the member is gone and was replaced", "evicting claim");
    }
    let mut changes: Vec<_> = gone
        .iter()
        .filter_map(|peer| claim_key(&database, peer))
        .map(|key| (key, None))
        .collect();
    let live = cx
        .registry
        .live(&database)
        .filter(|_| awaits_raise(cx, databases, &database));
    if let Some(live) = live.filter(|live| eviction.may_raise(claims, live.settings)) {
        // A separate record cannot overwrite a concurrent settings change.
        changes.extend(
            raised_key(&database).map(|key| (key, Some(encode_number(live.settings.change)))),
        );
    }
    if let Some(eviction) = databases.eviction_mut(&database) {
        eviction.end();
    }
    if !changes.is_empty() {
        cx.out.write_registry(changes);
    }
}
