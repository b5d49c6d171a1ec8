//! Bearers redeem tickets of release 0.8.0 at three writers that cannot reach each other, and that respond after different delays. At most one of the
//! writers has revoked the ticket.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;

use hoarder_proto::join::InvitationSecret;
use kvdb_proto::PeerId;
use kvdb_sharing::{
    Group, GroupError, GroupProtocol, Host, Redeemer, Redemption, RedemptionStep, Request,
    Response, Right, Ticket, TicketAdmission, TicketRefusal, TicketTerms,
};

use super::{PROGRESS, Story};
use crate::observe::NodeId;
use crate::random::Random;
use crate::time::Time;
use crate::world::World;

const REVOKED: &str = "a revoked ticket admits nobody";
const VALID: &str = "a valid ticket admits its bearer";

const WRITERS: usize = 3;
const BEARERS: Range<NodeId> = WRITERS..7;
/// A writer that responds within this time must be heard.
const IN_TIME: Time = Time::secs(3);

/// How long each writer takes to respond; `None` if it is off.
type Delays = [Option<Time>; WRITERS];
/// The ticket of an episode, once it is issued.
type SharedTicket = Rc<RefCell<Option<Ticket>>>;

#[derive(Debug, Clone, Copy)]
enum Expected {
    Admission,
    Refusal,
    /// The rule promises nothing.
    Either,
}

pub(super) fn draw(story: &mut Story, random: &mut Random) {
    for id in 1..WRITERS {
        story.admit(id, Right::Write);
    }
    // Rare, because large rosters make a run slow.
    if random.below(8) == 0 {
        return overflow(story, random);
    }
    for bearer in BEARERS {
        let ticket = share(story, random.index(WRITERS), random);
        let delays: Delays = std::array::from_fn(|_| match random.below(6) {
            0 => None,
            1 => Some(IN_TIME + Time::ms(100 * random.between(1, 50))),
            2 => Some(IN_TIME),
            _ => Some(Time::ms(100 * random.below(30))),
        });
        let is_in_time = |id| {
            delays
                .get(id)
                .copied()
                .flatten()
                .is_some_and(|it| it <= IN_TIME)
        };
        let revoker = (random.below(3) > 0).then(|| random.index(WRITERS));
        let expected = match revoker {
            Some(id) if is_in_time(id) => Expected::Refusal,
            None if (0..WRITERS).any(is_in_time) => Expected::Admission,
            _ => Expected::Either,
        };
        if let Some(id) = revoker {
            revoke(story, id, &ticket);
        }
        redeem(story, bearer, ticket, delays, expected);
    }
}

/// Writers 0 and 1 fill the roster, and only then hear of writer 2's revocation.
fn overflow(story: &mut Story, random: &mut Random) {
    let ticket = share(story, 0, random);
    revoke(story, 2, &ticket);
    for id in 0..2 {
        let secrets = random.split();
        story.then(move |world| {
            let mut secrets = secrets.clone();
            world.change_group(id, |group, host| {
                while let Some(ticket) = issue(group, secrets.id(), host) {
                    group.tickets().revoke(&ticket.reveal(), host).ok()?;
                }
                Some(())
            });
        });
    }
    for links in [&[[0, 1]][..], &[[0, 2], [1, 2]]] {
        story.meet(links);
        story.wait(Time::ms(1_500));
    }
    story.meet(&[]);
    let delays = [Some(Time::ZERO), Some(Time::ZERO), None];
    redeem(story, BEARERS.start, ticket, delays, Expected::Refusal);
    story.then(|world| {
        world.count("group_revocations_overflowed");
        for peer in [0, 1].map(|it| world.peer_of(it)) {
            world.change_group(2, |group, host| {
                group.restrict(peer?, Right::Read, host).ok()
            });
        }
    });
    story.gather(WRITERS);
}

fn issue(group: &mut Group, secret: [u8; 16], host: &Host<'_>) -> Option<Ticket> {
    let terms = TicketTerms {
        right: Right::Write,
        ttl: Time::secs(3_600).duration(),
        uses: 1,
    };
    // The story's bearers dial no address.
    let addresses = ["/ip4/10.0.0.1/tcp/1".parse().ok()?];
    let ticket = group.issue_as_0_8_0(InvitationSecret(secret), terms, &addresses, host);
    ticket.ok()
}

/// Issues a ticket that names all writers, and then separates them.
fn share(story: &mut Story, issuer: NodeId, random: &mut Random) -> SharedTicket {
    let ticket = SharedTicket::default();
    let slot = Rc::clone(&ticket);
    let secret = random.id();
    story.gather(WRITERS);
    story.then(move |world| {
        slot.replace(world.change_group(issuer, |group, host| issue(group, secret, host)));
    });
    story.meet(&[]);
    ticket
}

fn revoke(story: &mut Story, id: NodeId, ticket: &SharedTicket) {
    let ticket = Rc::clone(ticket);
    story.then(move |world| {
        world.change_group(id, |group, host| {
            let text = ticket.borrow().as_ref()?.reveal();
            group.tickets().revoke(&text, host).ok()
        });
    });
}

fn redeem(
    story: &mut Story,
    bearer: NodeId,
    ticket: SharedTicket,
    delays: Delays,
    expected: Expected,
) {
    let mut attempt = None;
    story.poll(move |world, now| {
        if attempt.is_none() {
            attempt = Attempt::new(world.peer_of(bearer), ticket.take(), delays);
        }
        let Some(attempt) = &mut attempt else {
            world.fail_group(PROGRESS, "there is no ticket");
            return true;
        };
        let outcome = attempt.advance(world, now);
        if let Some(outcome) = &outcome {
            world.audit_attempt(attempt, outcome, expected);
        }
        outcome.is_some()
    });
}

/// Drives a [`Redemption`]. A request reaches its writer at once, and the response is delayed.
struct Attempt {
    bearer: PeerId,
    redemption: Redemption,
    delays: Delays,
    /// By arrival time and writer.
    responses: BTreeMap<(Time, PeerId), Response>,
}

impl Attempt {
    fn new(bearer: Option<PeerId>, ticket: Option<Ticket>, delays: Delays) -> Option<Self> {
        Some(Self {
            bearer: bearer?,
            redemption: Redemption::new(&ticket?, &bearer?).ok()?,
            delays,
            responses: BTreeMap::new(),
        })
    }

    fn advance(
        &mut self,
        world: &mut World,
        now: Time,
    ) -> Option<Result<TicketAdmission, GroupError>> {
        loop {
            while let Some(next) = self.responses.first_entry().filter(|it| it.key().0 <= now) {
                let ((_, writer), response) = next.remove_entry();
                self.redemption.responded(writer, response, now.duration());
            }
            match self.redemption.step(now.duration()) {
                RedemptionStep::Ask(writer) => _ = self.ask(world, &writer, now),
                RedemptionStep::Wait(_) => return None,
                RedemptionStep::Done(outcome) => return Some(outcome),
            }
        }
    }

    fn ask(&mut self, world: &mut World, writer: &Redeemer, now: Time) -> Option<()> {
        let id = world.node_of(&writer.peer)?;
        let delay = (*self.delays.get(id)?)?;
        let request = Request::decode(writer.request.encode())?;
        let response = world.change_group(id, |group, host| {
            Some(group.respond(self.bearer, GroupProtocol::V2, &request, host))
        })?;
        let response = Response::decode(response.encode())?;
        self.responses.insert((now + delay, writer.peer), response);
        Some(())
    }
}

impl World {
    fn change_group<T>(
        &mut self,
        id: NodeId,
        change: impl FnOnce(&mut Group, &mut Host<'_>) -> Option<T>,
    ) -> Option<T> {
        self.update_group(id, |group, host| change(group.as_mut()?, host))?
    }

    fn audit_attempt(
        &mut self,
        attempt: &Attempt,
        outcome: &Result<TicketAdmission, GroupError>,
        expected: Expected,
    ) {
        let mut groups = (0..WRITERS).filter_map(|it| self.groups.group(it));
        let is_listed = groups.any(|it| it.roster().right(&attempt.bearer).is_some());
        let error = outcome.as_ref().err();
        let is_refused = error == Some(&TicketRefusal::Revoked.into());
        let delays = attempt.delays;
        let what = format!("delays {delays:?}, error {error:?}, listed by a writer: {is_listed}");
        match expected {
            Expected::Refusal if is_listed || !is_refused => self.fail_group(REVOKED, &what),
            Expected::Refusal => self.count("group_revocation_heard"),
            Expected::Admission if error.is_some() => self.fail_group(VALID, &what),
            Expected::Admission => self.count("group_bearer_admitted"),
            Expected::Either => {}
        }
    }
}
