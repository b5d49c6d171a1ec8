//! Fleet clients. Each calls any member, and retries with the same request id there or elsewhere.

use std::collections::BTreeMap;

use bytes::Bytes;
use crdt::internal::WriteOp;
use crdt::{Change, Condition, Dot, Expiry, Key, LocalOp, RequestId, Terms, WriteRefusal};
use hoarder_proto::controller::{RecordDone, RegistryError};
use hoarder_proto::wire::{Answer, Code, Refusal, decode_entry};
use hoarder_proto::{Durability, Input};

use super::calls::{CALLBACK_CLIENT, Repeater};
use super::listing::{self, Version};
use super::mix::MAX_TTL_MS;
use super::{Directives, FleetEvent, FleetObservation, ProbeTarget, TokenOwner, request};
use crate::observe::NodeId;
use crate::ops;
use crate::random::Random;
use crate::scenario::FleetSpec;
use crate::time::Time;
use crate::world::{Event, World};

/// The client that creates the databases.
pub(crate) const OPERATOR: usize = usize::MAX;
/// The script.
pub(crate) const SCRIPTED: usize = usize::MAX - 1;
/// Tries after which a client gives up.
const TRIES: u32 = 30;
/// The retry interval of a probe.
const PROBE_AGAIN: Time = Time::secs(2);
const CALL_TIMEOUT: Time = Time::secs(8);
/// The pause before a retry in the real driver, which pinned clients imitate.
const RETRY_PAUSE: Time = Time::ms(100);
/// One read in this many is a `confirmed` read.
pub(super) const CONFIRMED_EVERY: u64 = 8;

/// The key that only conditional writes change.
const CHAIN: &str = "/chain/0";

/// What a client wants.
#[derive(Debug, Clone)]
pub struct Asked {
    /// Its number.
    pub number: u64,
    /// Who.
    pub client: usize,
    /// The same for each retry.
    pub request: RequestId,
    /// The index of the database's name.
    pub name: usize,
    /// What to write; empty for a read.
    pub ops: Vec<LocalOp>,
    /// The database's default if `None`.
    pub durability: Option<Durability>,
    /// The write has a condition.
    pub conditional: bool,
    /// What to read.
    pub read: Option<Key>,
    /// A holder that is not ready may answer.
    pub stale: bool,
}

/// The winner of a client's last read, for a later `if-match`.
#[derive(Debug)]
struct LastRead {
    /// The index of the database's name.
    name: usize,
    winner: Version,
}

/// One client.
#[derive(Debug)]
pub(crate) struct FleetClient {
    pub(crate) node: NodeId,
    pub(crate) left: u64,
    random: Random,
    attempt: Option<Attempt>,
    attempts: u64,
    made: u64,
    /// The number of the first key that the clients currently use.
    first_key: u64,
    /// A pinned client makes one kind of default call through one member, until the faults end.
    pinned: Option<Role>,
    last_read: Option<LastRead>,
    /// The latest value of [`CHAIN`] that the client has seen, by database.
    chain: BTreeMap<usize, Dot>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    Reader,
    Writer,
    ConditionalWriter,
}

const ROLES: [Role; 3] = [Role::Reader, Role::Writer, Role::ConditionalWriter];

/// The coverage mark of a response to a script.
pub(super) fn scripted_mark(code: Code) -> &'static str {
    match code {
        Code::Done => "script_done",
        Code::Unconfirmed => "script_unconfirmed",
        Code::Absent => "script_absent",
        _ => "script_refused",
    }
}

pub(super) fn put_if(key: Key, value: Bytes, condition: Condition) -> LocalOp {
    let mut op = LocalOp::new(
        key,
        Change::Put {
            value,
            expiry: None,
        },
    );
    op.terms = Some(Box::new(Terms {
        condition: Some(condition),
        seen: None,
    }));
    op
}

#[derive(Debug, Clone)]
struct Attempt {
    asked: u64,
    number: u64,
    since: Time,
    tries: u32,
    /// The call was confirmed, and this is a duplicate of it.
    again: bool,
}

impl World {
    pub(crate) fn add_fleet_clients(&mut self, random: &mut Random) {
        let FleetSpec {
            clients,
            operations,
            think_ms,
            start_ms,
            ..
        } = self.scenario.fleet;
        if !self.fleet.is_enabled() {
            return;
        }
        let Directives {
            mix, edge, expect, ..
        } = self.fleet.directives;
        // In a mix, every node but the edge replica becomes a member, and roaming clients run beside the pinned ones.
        let members = if mix {
            self.nodes.len() - usize::from(edge.is_some())
        } else {
            self.fleet.members.len()
        };
        let mut roles = Vec::new();
        if expect.limits_latency() {
            let used = |role: &Role| {
                !mix || *role != Role::ConditionalWriter
                    || self.scenario.fleet.conditional_percent > 0
            };
            roles.extend(
                ROLES
                    .into_iter()
                    .filter(used)
                    .flat_map(|role| vec![Some(role); members]),
            );
        }
        if mix || roles.is_empty() {
            roles.extend(vec![None; clients]);
        }
        for (id, pinned) in roles.into_iter().enumerate() {
            let clients = clients as u64;
            let left = match pinned {
                Some(_) => u64::MAX,
                None => operations / clients + u64::from((id as u64) < operations % clients),
            };
            let node = id % members;
            let client = FleetClient {
                node,
                left,
                random: random.split(),
                attempt: None,
                attempts: 0,
                made: 0,
                first_key: 0,
                pinned,
                last_read: None,
                chain: BTreeMap::new(),
            };
            self.fleet.clients.push(client);
            let at = Time::ms(start_ms + random.below(think_ms.max(1) * 2));
            self.at(at, Event::Fleet(FleetEvent::Client(id)));
        }
        self.at(
            Time::ms(start_ms / 2),
            Event::Fleet(FleetEvent::Client(OPERATOR)),
        );
    }

    /// Whether any client has calls left.
    pub(crate) fn fleet_busy(&self) -> bool {
        let stranded =
            |client: &FleetClient| client.pinned.is_some() && self.member(client.node).is_none();
        self.fleet
            .clients
            .iter()
            .any(|client| !stranded(client) && (client.left > 0 || client.attempt.is_some()))
    }

    pub(crate) fn stop_fleet_clients(&mut self) {
        for client in &mut self.fleet.clients {
            client.left = 0;
            client.attempt = None;
        }
    }

    pub(crate) fn fleet_client(&mut self, id: usize) {
        if id == OPERATOR {
            return self.make_databases();
        }
        let mut spec = self.scenario.fleet.clone();
        if self.quiet_until().is_some() {
            spec.read_percent = 100;
            self.counters.insert("quiet_periods", 1);
        }
        let now = self.now;
        let fresh = self.fleet.number();
        let quiet_until = self.quiet_until();
        let Directives {
            mix,
            quiet_reads,
            chain,
            move_keys_ms,
            ..
        } = self.fleet.directives;
        let Some(client) = self.fleet.clients.get_mut(id) else {
            return;
        };
        if client.attempt.is_none() {
            if (mix || client.pinned.is_some()) && now >= Time::secs(self.scenario.faults.seconds) {
                client.left = 0;
            }
            if client.left == 0 {
                return;
            }
            if let Some(end) = quiet_until
                .filter(|_| !quiet_reads || client.pinned.is_some_and(|role| role != Role::Reader))
            {
                let wait = Time(client.random.exponential(spec.think_ms * 1_000));
                return self.at(end + wait, Event::Fleet(FleetEvent::Client(id)));
            }
            client.left -= 1;
            client.made += 1;
            client.first_key = now.0.checked_div(Time::ms(move_keys_ms).0).unwrap_or(0) * spec.keys;
            let mut asked = client.next(id, fresh, &spec);
            if chain && client.random.below(2) == 0 {
                client.use_chain(&mut asked);
            }
            if self.skipped.contains(&(id, client.made - 1)) {
                // A skipped call is still drawn, so that later calls do not change.
                let wait = Time(client.random.exponential(spec.think_ms * 1_000));
                return self.at(now + wait, Event::Fleet(FleetEvent::Client(id)));
            }
            client.attempt = Some(Attempt {
                asked: fresh,
                number: 0,
                since: now,
                tries: 0,
                again: false,
            });
            let node = client.node;
            let is_get = client.made.is_multiple_of(2);
            for op in asked
                .ops
                .iter_mut()
                .filter(|op| op.key.as_str().starts_with("/keys/"))
            {
                self.draw_length(op);
                self.draw_lifetime(node, op);
                // As in the real driver, agreement orders touches.
                asked.conditional |= op.touches().is_some();
            }
            if self.fleet.directives.locks {
                self.use_lock(node, &mut asked);
            }
            asked
                .durability
                .take_if(|_| self.fleet.directives.default_durability);
            if self.fleet.directives.explicit_quorum && asked.conditional {
                let quorum = self.fleet.directives.quorum.map(Durability::Require);
                asked.durability = asked.durability.or(quorum);
            }
            self.vary_call(node, &mut asked);
            // A get shows only the winner, so half of the reads of a key ask for its siblings instead.
            let is_key = |key: &Key| key.as_str().matches('/').count() > 1;
            if asked.read.as_ref().is_some_and(is_key) && is_get {
                self.fleet.calls.gets.insert(fresh);
            }
            self.fleet.asked.insert(fresh, asked);
        }
        self.ask_fleet(id);
    }

    /// Applies the `update` directive. The client has read the key at the first node that has it.
    fn vary_call(&mut self, node: NodeId, asked: &mut Asked) -> Option<()> {
        let percent = Some(self.fleet.directives.update_percent).filter(|it| *it > 0)?;
        let name = self.fleet.names.get(asked.name)?;
        let (database, _) = self.controller(node)?.registry().current(name)?;
        let now = self.view().wall(node, self.now);
        let mut random = self.random.split();
        let row = |key: &Key| (0..self.nodes.len()).find_map(|id| self.row(id, &database, key));
        let mut ops = ops::vary(&asked.ops, row, percent, now, &mut random);
        // The checkers of histories expect a write to replace all siblings, so these have their own keys and durability.
        if let [op] = ops.as_mut_slice()
            && op.key.as_str().starts_with("/kept/")
            && !op.is_conditional()
            && let Some(quorum) = self.fleet.directives.quorum
            && random.below(100) < percent
        {
            op.key = Key::parse(&format!("/named/{}", random.below(2))).ok()?;
            let dots: Vec<_> = row(&op.key)?.dots().collect();
            op.seen = Some(dots.into_iter().filter(|_| random.below(4) > 0).collect());
            asked.durability = Some(Durability::Require(quorum));
            self.count("siblings_named");
        }
        asked.ops = ops.iter().map(|op| op.to_local(now)).collect();
        asked.conditional |= ops.iter().any(WriteOp::depends_on_version);
        self.fleet.calls.ops.insert(asked.number, ops);
        Some(())
    }

    /// The end of the current period without writes.
    pub(super) fn quiet_until(&self) -> Option<Time> {
        let quiet = &self.fleet.directives.quiet;
        quiet.contains(&self.now).then_some(quiet.end)
    }

    /// Pads the value of a put.
    fn draw_length(&mut self, op: &mut LocalOp) {
        const LARGE_BYTES: usize = 300_000;
        let percent = self.fleet.directives.large_percent;
        if percent > 0
            && self.random.below(100) < percent
            && let Change::Put { value, .. } = &mut op.change
        {
            let mut padded = value.to_vec();
            padded.resize(LARGE_BYTES, b'.');
            *value = padded.into();
        }
    }

    /// Gives a put an expiry, or turns the op into a touch.
    fn draw_lifetime(&mut self, node: NodeId, op: &mut LocalOp) {
        let percent = self.fleet.directives.touch_percent;
        if percent > 0 && op.terms.is_none() && self.random.below(100) < percent {
            *op = LocalOp::touch(op.key.clone(), self.draw_expiry(node));
        } else if let Change::Put { expiry, .. } = &mut op.change {
            *expiry = self.draw_expiry(node);
        }
    }

    /// The expiry of a put through this node, by its clock.
    pub(super) fn draw_expiry(&mut self, node: NodeId) -> Option<Expiry> {
        let percent = self.fleet.directives.ttl_percent;
        // The real API refuses a TTL while the time is disputed.
        let is_disputed = self.fleet.members.contains(&node)
            && self.member(node).is_none_or(|it| it.is_time_disputed);
        if percent == 0 || self.random.below(100) >= percent || is_disputed {
            return None;
        }
        self.check_time(node);
        Expiry::at_unix_ms(self.view().wall(node, self.now).0 + self.random.between(1, MAX_TTL_MS))
    }

    fn ask_fleet(&mut self, id: usize) {
        let now = self.now;
        let timeout = Time::ms(self.scenario.fleet.timeout_ms);
        let token = self.fleet.number();
        let Some(client) = self.fleet.clients.get_mut(id) else {
            return;
        };
        client.attempts += 1;
        let number = client.attempts;
        let node = client.node;
        let Some(attempt) = client.attempt.as_mut() else {
            return;
        };
        attempt.number = number;
        attempt.since = now;
        attempt.tries += 1;
        let asked = attempt.asked;
        self.at(now + timeout, Event::Fleet(FleetEvent::Timeout(id, number)));
        if self.call_fleet(node, token, asked) {
            self.fleet
                .tokens
                .insert(token, TokenOwner { client: id, number });
        }
    }

    /// Passes a call to a member, and returns whether the member runs and knows the database.
    pub(crate) fn call_fleet(&mut self, node: NodeId, token: u64, asked: u64) -> bool {
        let Some(asked) = self.fleet.asked.get(&asked).cloned() else {
            return false;
        };
        let Some(name) = self.fleet.names.get(asked.name) else {
            return false;
        };
        let Some(controller) = self.controller(node) else {
            return false;
        };
        // A joiner is not ready for clients until it has heard from another member.
        if self.fleet.directives.mix
            && self.fleet.added.contains(&node)
            && controller.membership().live().len() < 2
        {
            return false;
        }
        let Some((database, _)) = controller.registry().current(name) else {
            return false;
        };
        let exact = self.fleet.calls.ops.get(&asked.number).cloned();
        let has_ttl = exact.iter().flatten().any(|op| op.action.sets_expiry());
        if has_ttl && self.member(node).is_none_or(|it| it.is_time_disputed) {
            return false;
        }
        let now = self.view().wall(node, self.now);
        let Some(mut submission) = self.fleet.calls.encode(&asked, name, true, now) else {
            return false;
        };
        submission.prefers_agreement &= asked.deletes() || self.agrees_on_batches(node);
        self.keep_exact_ops(asked.request, &exact.unwrap_or_default());
        self.observe_fleet(&FleetObservation::Asked {
            node,
            database,
            asked: &asked,
        });
        let operation = submission.operation.clone();
        self.fleet.calls.begin(token, &asked);
        // The member retries the calls of clients. Probes and scripts make single attempts.
        if asked.client < self.fleet.clients.len() || asked.client == CALLBACK_CLIENT {
            if asked.read.is_none() {
                let by = if self.fleet.calls.repeats.remove(&asked.number) {
                    Repeater::Proxy
                } else {
                    self.repeater(asked.client)
                };
                let calls = &mut self.fleet.calls;
                calls.describe_attempt(&mut submission, by, node, self.now);
            }
            self.fleet.calls.submissions.insert(token, submission);
        }
        let patience = CALL_TIMEOUT.duration();
        let input = Input::Call {
            token,
            request: asked.request,
            database,
            operation,
            patience,
        };
        self.queue_input(node, input);
        true
    }

    fn repeater(&self, client: usize) -> Repeater {
        match client % 5 {
            _ if client == CALLBACK_CLIENT => Repeater::Client,
            3 if self.fleet.directives.expect.one_plain_attempt => Repeater::Proxy,
            4 => Repeater::ReleasedClient,
            _ => Repeater::Client,
        }
    }

    /// Retries at another member. A proxy first tries the same one again.
    pub(crate) fn fleet_timeout(&mut self, id: usize, number: u64) {
        let members = self.fleet.members.len();
        let is_proxy = self.repeater(id) == Repeater::Proxy;
        let Some(client) = self.fleet.clients.get_mut(id) else {
            return;
        };
        let Some(attempt) = client
            .attempt
            .as_ref()
            .filter(|attempt| attempt.number == number)
        else {
            return;
        };
        if attempt.tries >= TRIES {
            client.attempt = None;
            self.count("fleet_gave_up");
            return self.fleet_client(id);
        }
        if !is_proxy || attempt.tries > 1 {
            client.move_on(members);
        }
        self.count("fleet_retries");
        self.ask_fleet(id);
    }

    /// A member has answered.
    pub(crate) fn fleet_answer(&mut self, node: NodeId, token: u64, code: Code, answer: &Answer) {
        let Some(TokenOwner { client: id, number }) = self.fleet.tokens.remove(&token) else {
            return;
        };
        if id == OPERATOR {
            return self.probed(number, code);
        }
        if id == SCRIPTED {
            self.count(scripted_mark(code));
            if let Some(asked) = self.fleet.asked.get(&number).cloned() {
                self.observe_fleet(&FleetObservation::Answered {
                    node,
                    asked: &asked,
                    since: self.now,
                    code,
                    answer,
                });
            }
            return;
        }
        let FleetSpec {
            lost_percent,
            repeat_percent,
            think_ms,
            ..
        } = self.scenario.fleet;
        let members = self.fleet.members.len();
        let Some(client) = self.fleet.clients.get_mut(id) else {
            return;
        };
        if client.pinned.is_none() && client.random.below(100) < u64::from(lost_percent) {
            return self.count("fleet_answers_lost");
        }
        let Some(attempt) = client.attempt.take_if(|attempt| attempt.number == number) else {
            return;
        };
        let Some(asked) = self.fleet.asked.get(&attempt.asked).cloned() else {
            return;
        };
        let answer = &self.decode_get(&asked, code, answer.clone());
        self.observe_fleet(&FleetObservation::Answered {
            node,
            asked: &asked,
            since: attempt.since,
            code,
            answer,
        });
        self.lock_answered(&asked, code, answer);
        self.mark(number);
        let Some(client) = self.fleet.clients.get_mut(id) else {
            return;
        };
        if asked
            .read
            .iter()
            .chain(asked.ops.iter().map(|op| &op.key))
            .any(|key| key.as_str() == CHAIN)
        {
            client.follow_chain(&asked, code, answer);
        } else if asked.read.is_some() && code == Code::Done {
            let versions = listing::decode(&answer.payload).unwrap_or_default();
            let name = asked.name;
            let winner = versions.into_iter().next();
            client.last_read = winner.map(|winner| LastRead { name, winner });
        }
        let mut wait = Time(client.random.exponential(think_ms * 1_000));
        let repeat =
            client.pinned.is_none() && client.random.below(100) < u64::from(repeat_percent);
        if (code.is_retried() || code == Code::Unconfirmed) && attempt.tries < TRIES {
            if client.random.below(3) == 0 {
                client.move_on(members);
            }
            client.attempt = Some(Attempt {
                number: 0,
                ..attempt
            });
            wait = RETRY_PAUSE
                + Time::ms(if client.pinned.is_some() {
                    0
                } else {
                    client.random.below(200)
                });
        } else if code == Code::Done && asked.read.is_none() && !attempt.again && repeat {
            // A second client with the same request id, elsewhere.
            client.move_on(members);
            client.attempt = Some(Attempt {
                number: 0,
                again: true,
                tries: 0,
                ..attempt
            });
            self.count("fleet_repeats");
        }
        self.at(self.now + wait, Event::Fleet(FleetEvent::Client(id)));
    }

    /// Turns the entry that a get has returned into the form that the checkers read.
    fn decode_get(&mut self, asked: &Asked, code: Code, mut answer: Answer) -> Answer {
        if let Some(key) = asked.read.as_ref().filter(|_| code == Code::Done)
            && self.fleet.calls.gets.contains(&asked.number)
        {
            match decode_entry(key, answer.payload.clone()) {
                Ok(entry) => answer.payload = listing::encode(&[entry.into()]),
                Err(error) => self.note_violation("responses decode", Err(error.to_string())),
            }
            self.count("fleet_gets");
        }
        answer
    }

    /// Creates the missing databases, and checks again later.
    fn make_databases(&mut self) {
        let holders = self.scenario.fleet.holders;
        let missing: Vec<usize> = (0..self.fleet.names.len())
            .filter(|name| !self.fleet.made.contains(name))
            .collect();
        if missing.is_empty() || self.healed {
            return;
        }
        let members: Vec<NodeId> = self.fleet.members.iter().copied().collect();
        for name in missing {
            let Some(node) = self.random.pick(&members).copied() else {
                return;
            };
            self.create_fleet(node, name, holders);
        }
        self.after(Time::secs(2), Event::Fleet(FleetEvent::Client(OPERATOR)));
    }

    pub(crate) fn create_fleet(&mut self, node: NodeId, name: usize, holders: u8) {
        let Some(text) = self.fleet.names.get(name).cloned() else {
            return;
        };
        let token = self.fleet.number();
        self.fleet.creating.insert(token, name);
        let quorum = self.fleet.directives.quorum.unwrap_or(holders);
        let settings =
            (!self.fleet.directives.defaults).then_some(hoarder_proto::DatabaseSettings {
                holders,
                durability: Some(Durability::Require(quorum)),
            });
        if settings.is_none() || self.fleet.directives.partitioned {
            // A paused member misses the request, and the operator repeats it.
            if self.nodes.get(node).is_some_and(|it| it.frozen.is_none()) {
                self.run_controller(node, |controller, now| {
                    let deadline = now + CALL_TIMEOUT.duration();
                    let outputs = match text.partitioning() {
                        Some(it) => controller.create_partitioned(
                            token,
                            &text.base_name(),
                            Some(it),
                            settings,
                            deadline,
                        ),
                        None => controller.create_database(token, &text, None, deadline),
                    };
                    ((), outputs)
                });
            }
            return;
        }

        let durability = Durability::Require(quorum);
        let patience = CALL_TIMEOUT.duration();
        self.queue_input(
            node,
            Input::Create {
                token,
                name: text,
                holders,
                durability,
                patience,
            },
        );
    }

    pub(crate) fn fleet_record(&mut self, token: u64, outcome: Result<RecordDone, RegistryError>) {
        self.count(if outcome.is_ok() {
            "records_done"
        } else {
            "records_refused"
        });
        self.admission_done(token, outcome);
        let Some(name) = self.fleet.creating.remove(&token) else {
            return;
        };
        if matches!(outcome, Ok(_) | Err(RegistryError::Exists)) {
            self.fleet.made.insert(name);
        }
    }

    /// After the fleet has settled, writes to every database through every member. Returns whether all are confirmed.
    pub(crate) fn probe_fleet(&mut self) -> bool {
        if self.fleet.probed || !self.fleet.is_enabled() {
            return self.fleet.probes.is_empty();
        }
        self.fleet.probed = true;
        let members: Vec<NodeId> = self.fleet.members.iter().copied().collect();
        let there = |world: &Self, name: usize| {
            let name = world.fleet.names.get(name)?;
            members
                .first()
                .and_then(|id| world.controller(*id)?.registry().current(name))
                .map(drop)
        };
        let names: Vec<usize> = (0..self.fleet.names.len())
            .filter(|name| there(self, *name).is_some())
            .collect();
        for (name, node) in names
            .into_iter()
            .flat_map(|name| members.iter().map(move |node| (name, *node)))
        {
            let number = self.fleet.number();
            let Ok(key) = Key::parse(&format!("/probe/{node}")) else {
                continue;
            };
            let ops = vec![LocalOp::new(
                key,
                Change::Put {
                    value: Bytes::from(number.to_string()),
                    expiry: None,
                },
            )];
            let asked = Asked {
                number,
                client: OPERATOR,
                request: request(number),
                name,
                ops,
                durability: None,
                conditional: false,
                read: None,
                stale: false,
            };
            self.fleet.asked.insert(number, asked);
            self.fleet.probes.insert(ProbeTarget { name, node }, number);
            self.ask_probe(name, node);
        }
        self.fleet.probes.is_empty()
    }

    /// Repeats a probe until it is confirmed.
    pub(crate) fn ask_probe(&mut self, name: usize, node: NodeId) {
        let Some(number) = self.fleet.probes.get(&ProbeTarget { name, node }).copied() else {
            return;
        };
        let token = self.fleet.number();
        let owner = TokenOwner {
            client: OPERATOR,
            number: (name as u64) << 32 | node as u64,
        };
        self.fleet.tokens.insert(token, owner);
        self.call_fleet(node, token, number);
        // The process may end before it responds, and broken connections take a while to be detected.
        self.after(PROBE_AGAIN, Event::Fleet(FleetEvent::Probe(name, node)));
    }

    fn probed(&mut self, number: u64, code: Code) {
        let part = |number: u64| usize::try_from(number).unwrap_or(usize::MAX);
        let name = part(number >> 32);
        let node = part(number & 0xffff_ffff);
        if code == Code::Done {
            self.fleet.probes.remove(&ProbeTarget { name, node });
        }
    }
}

impl FleetClient {
    /// Whether a call is in progress.
    pub(crate) fn is_waiting(&self) -> bool {
        self.attempt.as_ref().is_some_and(|it| it.number > 0)
    }

    /// Turns a read into a confirmed read of [`CHAIN`], and a conditional write into a compare-and-swap there.
    fn use_chain(&mut self, asked: &mut Asked) {
        let Ok(key) = Key::parse(CHAIN) else { return };
        if asked.conditional {
            let condition = self
                .chain
                .get(&asked.name)
                .copied()
                .map_or(Condition::IfAbsent, Condition::IfMatch);
            asked.ops = vec![put_if(key, asked.number.to_string().into(), condition)];
            asked.durability = None;
        } else if asked.read.is_some() {
            asked.read = Some(key);
            asked.stale = false;
        }
    }

    fn follow_chain(&mut self, asked: &Asked, code: Code, answer: &Answer) {
        let seen = match (code, Refusal::decode(answer.payload.clone())) {
            (Code::Refused, Ok(Refusal::Write(WriteRefusal::Condition { current, .. }))) => current,
            (Code::Done, _) if asked.read.is_some() => {
                listing::decode(&answer.payload).and_then(|versions| Some(versions.first()?.dot))
            }
            (Code::Done, _) => answer.dot,
            _ => None,
        };
        self.chain.extend(seen.map(|dot| (asked.name, dot)));
    }

    fn move_on(&mut self, members: usize) {
        if self.pinned.is_none() {
            self.node = self.random.index(members);
        }
    }

    fn next(&mut self, id: usize, number: u64, spec: &FleetSpec) -> Asked {
        let mut percent = |of: u32| self.random.below(100) < u64::from(of);
        let (reads, conditional) = match self.pinned {
            Some(role) => (role == Role::Reader, role == Role::ConditionalWriter),
            None => (
                percent(spec.read_percent),
                percent(spec.conditional_percent),
            ),
        };
        let batch = percent(spec.batch_percent);
        let list = percent(20);
        let [stale, local, prefer, weak] = [10, spec.local_percent, spec.prefer_percent, 10]
            .map(|of| self.pinned.is_none() && percent(of));
        let name = self.random.index(spec.databases);
        let mut asked = Asked {
            number,
            client: id,
            request: request(number),
            name,
            ops: Vec::new(),
            durability: None,
            conditional: conditional && !reads,
            read: None,
            stale,
        };
        if reads {
            asked.read = if list {
                self.random
                    .pick(&["/keys", "/kept", "/once"])
                    .and_then(|path| Key::parse(path).ok())
            } else {
                self.key(spec, true)
            };
            return asked;
        }
        asked.durability = match (local, prefer, weak) {
            (true, ..) => Some(Durability::Local),
            (_, true, _) => Some(Durability::Prefer(spec.holders)),
            (_, _, true) => Some(Durability::Require(1)),
            _ => None,
        };
        // Keys below `/once` are never overwritten.
        self.last_read
            .take_if(|read| read.name != name || read.winner.key.as_str().starts_with("/once/"));
        let count = if batch && !conditional {
            self.random.between(2, 5)
        } else {
            1
        };
        asked.ops = (0..count)
            .filter_map(|at| self.op(id, at, asked.conditional, spec))
            .collect();
        asked
    }

    fn key(&mut self, spec: &FleetSpec, kept: bool) -> Option<Key> {
        let below = if kept && self.random.below(2) == 0 {
            "kept"
        } else {
            "keys"
        };
        let number = self.first_key + self.random.below(spec.keys.max(1));
        Key::parse(&format!("/{below}/{number}")).ok()
    }

    fn op(&mut self, id: usize, at: u64, conditional: bool, spec: &FleetSpec) -> Option<LocalOp> {
        let value = Bytes::from(format!("{id}/{}/{at}", self.made));
        if conditional {
            if let Some(Version { key, dot, .. }) = self.last_read.take().map(|it| it.winner) {
                // Nothing is deleted below `/kept`.
                let deletes = key.as_str().starts_with("/keys/") && self.made.is_multiple_of(4);
                let mut op = put_if(key, value, Condition::IfMatch(dot));
                if deletes && spec.delete_percent > 0 {
                    op.change = Change::Tombstone;
                }
                return Some(op);
            }
            let key = match self.random.below(4) {
                0 => self.key(spec, false)?,
                _ => Key::parse(&format!(
                    "/once/{}",
                    self.random.below(spec.keys.max(1) * 4)
                ))
                .ok()?,
            };
            return Some(put_if(key, value, Condition::IfAbsent));
        }
        let deletes = self.random.below(100) < u64::from(spec.delete_percent);
        let key = self.key(spec, !deletes)?;
        Some(LocalOp::new(
            key,
            if deletes {
                Change::Tombstone
            } else {
                Change::Put {
                    value,
                    expiry: None,
                }
            },
        ))
    }
}

impl Asked {
    pub(crate) fn deletes(&self) -> bool {
        let deletes = |op: &LocalOp| op.change == Change::Tombstone && op.touches().is_none();
        self.ops.iter().any(deletes)
    }

    pub(crate) fn is_confirmed_read(&self) -> bool {
        let is_chain = self.read.as_ref().is_some_and(|key| key.as_str() == CHAIN);
        self.read.is_some()
            && !self.stale
            && (is_chain || self.number.is_multiple_of(CONFIRMED_EVERY))
    }

    /// A summary for messages.
    #[must_use]
    pub fn text(&self) -> String {
        let keys: Vec<&str> = self.ops.iter().map(|op| op.key.as_str()).collect();
        match &self.read {
            Some(key) => format!("#{} read {key}", self.number),
            None => format!(
                "#{} write {} {:?}{}",
                self.number,
                keys.join(" "),
                self.durability,
                if self.conditional {
                    ", conditional"
                } else {
                    ""
                }
            ),
        }
    }
}
