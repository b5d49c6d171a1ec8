//! What a script may say of a fleet.
//!
//! ```text
//! 40  write h0            # a put with the database's own durability, asked at that member
//! 40  write h0 3          # `require(3)`
//! 40  writes o0 100       # so many, one each 100 ms
//! 41  read o0             # of what the script has put
//! 40  twice h0 2          # `prefer(2)`, and at once the same request again, with `require(2)`
//! 50  drain h0
//! 59  bare h0             # by now that member must hold no database
//! 60  undrain h0
//! 50  farewell 1 3        # says good-bye, ends, and is back so many seconds later
//! 50  holders 0 3         # the first database is to have three holders, asked at node 0
//! 50  drop 0              # the first database is dropped
//! 55  create 0            # and made again
//! 50  add 3               # that node, a stranger until now, becomes a member
//! 50  forge 2             # beats in its name
//! 50  twin 2 20           # a second process under its identity for so many seconds
//! 50  powerless           # of all machines the power fails
//! 99  again               # `h0` and the like mean others from now on; `u0` is the first member that is up and holds nothing
//! ```

use bytes::Bytes;
use crdt::{Change, Condition, Key, LocalOp};
use hoarder_proto::Durability;
use hoarder_proto::claims::Readiness;
use hoarder_proto::registry::registry_id;

use super::clients::{SCRIPTED, put_if};
use super::directives::{Step, TimedStep};
use super::{Asked, FleetEvent, TokenOwner, request};
use crate::observe::NodeId;
use crate::script::Act;
use crate::time::Time;
use crate::world::{Event, World};

/// Node numbers from these offsets stand for `h0`, `o0` and `u0`.
const HOLDERS: NodeId = 1 << 20;
const OTHERS: NodeId = 1 << 21;
const UNUSED: NodeId = 1 << 22;

/// A line about a fleet.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(missing_docs, reason = "said in the module")]
pub enum FleetAct {
    Write(NodeId, Option<u8>, u64),
    Read(NodeId),
    Twice(NodeId, u8),
    Drain(NodeId, bool),
    Bare(NodeId),
    Farewell(NodeId, u64),
    Holders(NodeId, u8),
    Drop(NodeId),
    Create(NodeId),
    Add(NodeId),
    Forge(NodeId),
    Twin(NodeId, u64),
    Powerless,
    Again,
}

/// Parses a node number, or a role such as `h0`.
#[must_use]
pub fn who(text: &str) -> Option<NodeId> {
    let place = |text: &str| text.parse::<NodeId>().ok().filter(|place| *place < HOLDERS);
    match (text.strip_prefix('h'), text.strip_prefix('o')) {
        (Some(holder), _) => place(holder).map(|place| HOLDERS + place),
        (_, Some(other)) => place(other).map(|place| OTHERS + place),
        _ if text.starts_with('u') => place(text.get(1..)?).map(|place| UNUSED + place),
        _ => place(text),
    }
}

/// Whether this is a node number and not a role.
#[must_use]
pub fn is_number(node: NodeId) -> bool {
    node < HOLDERS
}

impl FleetAct {
    /// Parses the words after the time; `None` if they are no fleet action.
    #[must_use]
    pub fn parse(words: &[&str]) -> Option<Self> {
        Some(match words {
            ["write", at] => Self::Write(who(at)?, None, 1),
            ["write", at, k] => Self::Write(who(at)?, Some(k.parse().ok()?), 1),
            ["writes", at, count] => Self::Write(who(at)?, None, count.parse().ok()?),
            ["read", at] => Self::Read(who(at)?),
            ["twice", at, k] => Self::Twice(who(at)?, k.parse().ok()?),
            ["drain", at] => Self::Drain(who(at)?, true),
            ["undrain", at] => Self::Drain(who(at)?, false),
            ["bare", at] => Self::Bare(who(at)?),
            ["farewell", at, seconds] => Self::Farewell(who(at)?, seconds.parse().ok()?),
            ["holders", at, k] => Self::Holders(who(at)?, k.parse().ok()?),
            ["drop", at] => Self::Drop(who(at)?),
            ["create", at] => Self::Create(who(at)?),
            ["add", node] => Self::Add(node.parse().ok()?),
            ["forge", at] => Self::Forge(who(at)?),
            ["twin", at, seconds] => Self::Twin(who(at)?, seconds.parse().ok()?),
            ["powerless"] => Self::Powerless,
            ["again"] => Self::Again,
            _ => return None,
        })
    }
}

impl World {
    /// Replaces the roles in an action with nodes.
    pub(crate) fn resolved(&mut self, act: Act) -> Act {
        let mut node = |node| self.meant(node);
        match act {
            Act::Cut(one, other) => Act::Cut(node(one), node(other)),
            Act::Join(one, other) => Act::Join(node(one), node(other)),
            Act::Only(one, other) => Act::Only(node(one), node(other)),
            Act::Silent(one, other) => Act::Silent(node(one), node(other)),
            Act::Down(at) => Act::Down(node(at)),
            Act::Up(at) => Act::Up(node(at)),
            Act::Crash(at, how) => Act::Crash(node(at), how),
            Act::Freeze(at, seconds) => Act::Freeze(node(at), seconds),
            Act::Clock(at, seconds) => Act::Clock(node(at), seconds),
            Act::Bandwidth(at, bytes) => Act::Bandwidth(node(at), bytes),
            Act::Compact(at) => Act::Compact(node(at)),
            other => other,
        }
    }

    /// The node that has a role. Roles are assigned at their first use.
    fn meant(&mut self, name: NodeId) -> NodeId {
        if name < HOLDERS {
            return name;
        }
        if self.fleet.meant.is_empty() {
            let text = self.fleet.names.first().cloned();
            let found = self.fleet.members.iter().find_map(|id| {
                let controller = self.controller(*id)?;
                let (database, _) = controller.registry().current(text.as_ref()?)?;
                (controller.serving(&database).len()
                    >= usize::from(controller.holders_of(&database)))
                .then_some(database)
            });
            let order = |id: &NodeId| {
                let database = found?;
                let controller = self.controller(*id)?;
                let peer = self.peer_of(*id)?;
                let ready = controller.readiness(&database) == Readiness::Ready;
                ready.then(|| {
                    controller
                        .serving(&database)
                        .iter()
                        .position(|other| *other == peer)
                })?
            };
            let mut holders: Vec<(usize, NodeId)> = self
                .fleet
                .members
                .iter()
                .filter_map(|id| Some((order(id)?, *id)))
                .collect();
            holders.sort_unstable();
            let holders: Vec<NodeId> = holders.into_iter().map(|(_, id)| id).collect();
            let others = self
                .fleet
                .members
                .iter()
                .copied()
                .filter(|id| !holders.contains(id))
                .collect::<Vec<_>>();
            let meant = holders
                .iter()
                .enumerate()
                .map(|(at, id)| (HOLDERS + at, *id));
            let meant = meant.chain(others.iter().enumerate().map(|(at, id)| (OTHERS + at, *id)));
            let unused = others
                .iter()
                .filter(|id| self.member(**id).is_some())
                .enumerate();
            let meant: Vec<_> = meant
                .chain(unused.map(|(at, id)| (UNUSED + at, *id)))
                .collect();
            self.fleet.meant.extend(meant);
        }
        // An action on an unassigned role does nothing.
        self.fleet.meant.get(&name).copied().unwrap_or(name)
    }

    pub(crate) fn fleet_act(&mut self, act: &FleetAct) {
        let now = self.now;
        match *act {
            FleetAct::Write(node, k, count) => {
                let node = self.meant(node);
                for number in 0..count {
                    self.at(
                        now + Time::ms(number * 100),
                        Event::Fleet(FleetEvent::Write(node, k)),
                    );
                }
            }
            FleetAct::Read(node) => {
                let node = self.meant(node);
                self.scripted(node, None, true);
            }
            FleetAct::Twice(node, k) => {
                let node = self.meant(node);
                self.asked_twice(node, k);
            }
            FleetAct::Drain(node, on) => {
                let node = self.meant(node);
                self.count("drains");
                self.drain(node, on);
            }
            FleetAct::Bare(node) => {
                let node = self.meant(node);
                let left = self
                    .nodes
                    .get(node)
                    .into_iter()
                    .flat_map(|node| &node.databases)
                    .find(|id| **id != registry_id());
                let found = left.map_or(Ok(()), |database| {
                    Err(format!("n{node} still holds {database}"))
                });
                self.note_violation("expected by the script", found);
            }
            FleetAct::Farewell(node, seconds) => {
                let node = self.meant(node);
                self.count("farewells");
                self.farewell(node, Time::secs(seconds));
            }
            FleetAct::Holders(node, holders) => {
                let node = self.meant(node);
                self.set_holders(node, 0, holders);
            }
            FleetAct::Drop(node) => {
                let node = self.meant(node);
                self.drop_fleet(node, 0);
            }
            FleetAct::Create(node) => {
                let node = self.meant(node);
                let holders = self.scenario.fleet.holders;
                self.create_fleet(node, 0, holders);
            }
            FleetAct::Add(node) => self.add_member(node),
            FleetAct::Forge(node) => {
                let node = self.meant(node);
                let boot = self.random.next();
                self.forge_heartbeats(node, boot);
            }
            FleetAct::Twin(node, seconds) => {
                let node = self.meant(node);
                let boot = self.random.next();
                self.twin(node, boot, Time::secs(seconds));
            }
            FleetAct::Powerless => {
                self.count("whole_power_losses");
                self.all_power();
            }
            FleetAct::Again => self.fleet.meant.clear(),
        }
    }

    pub(crate) fn fleet_step(&mut self, index: usize) {
        let Some(&TimedStep { step, .. }) = self.fleet.directives.steps.get(index) else {
            return;
        };
        match step {
            Step::Require(node, quorum) => {
                let node = self.meant(node);
                self.set_quorum(node, 0, quorum);
            }
            Step::IfAbsent(node) => {
                let Ok(key) = Key::parse("/once/script") else {
                    return;
                };
                self.scripted_op(
                    node,
                    u64::MAX - node as u64,
                    put_if(key, format!("once/{node}").into(), Condition::IfAbsent),
                );
            }
            Step::Invite(issuer, joiners) => {
                if !self.race_to_join(issuer, joiners) {
                    self.after(Time::secs(1), Event::Script(self.script.acts.len() + index));
                }
            }
            Step::Hang(node, length) => {
                let node = self.meant(node);
                self.hang_fsyncs(node, length);
            }
            // A member that is down or still starting needs no restart to run the current release.
            Step::Upgrade(node, down_for) => _ = self.farewell(node, down_for),
            Step::Call(index) => self.make_scripted_call(index),
            Step::Remove(node) => {
                let Ok(key) = Key::parse("/kept/script") else {
                    return;
                };
                let id = self.fleet.number();
                self.scripted_op(node, id, LocalOp::new(key, Change::Tombstone));
            }
        }
    }

    fn scripted_op(&mut self, node: NodeId, id: u64, op: LocalOp) {
        let node = self.meant(node);
        let number = self.fleet.number();
        let token = self.fleet.number();
        let client = SCRIPTED;
        let request = request(id);
        let conditional = op.terms.is_some();
        let ops = vec![op];
        let asked = Asked {
            number,
            client,
            request,
            name: 0,
            ops,
            durability: None,
            conditional,
            read: None,
            stale: false,
        };
        self.scripted_call(node, token, asked);
    }

    /// Makes one scripted call, without retries.
    pub(crate) fn scripted(&mut self, node: NodeId, k: Option<u8>, read: bool) {
        let number = self.fleet.number();
        let token = self.fleet.number();
        let Ok(key) = Key::parse("/kept/script") else {
            return;
        };
        let value = Bytes::from(format!("script/{number}"));
        let ops = if read {
            Vec::new()
        } else {
            vec![LocalOp::new(
                key.clone(),
                Change::Put {
                    value,
                    expiry: None,
                },
            )]
        };
        let asked = Asked {
            number,
            client: SCRIPTED,
            request: request(number),
            name: 0,
            ops,
            durability: k.map(Durability::Require),
            conditional: false,
            read: read.then_some(key),
            stale: false,
        };
        self.scripted_call(node, token, asked);
    }

    pub(super) fn scripted_call(&mut self, node: NodeId, token: u64, asked: Asked) {
        let number = asked.number;
        self.fleet.asked.insert(number, asked);
        self.fleet.tokens.insert(
            token,
            TokenOwner {
                client: SCRIPTED,
                number,
            },
        );
        if !self.call_fleet(node, token, number) {
            self.count("script_unheard");
        }
    }

    /// Sends one request twice concurrently: with `prefer(k)` and with `require(k)`.
    fn asked_twice(&mut self, node: NodeId, k: u8) {
        let first = self.fleet.number();
        let Ok(key) = Key::parse("/kept/twice") else {
            return;
        };
        for durability in [Durability::Prefer(k), Durability::Require(k)] {
            let number = self.fleet.number();
            let token = self.fleet.number();
            let value = Bytes::from(format!("twice/{first}"));
            let ops = vec![LocalOp::new(
                key.clone(),
                Change::Put {
                    value,
                    expiry: None,
                },
            )];
            let client = SCRIPTED;
            let request = request(first);
            let durability = Some(durability);
            let asked = Asked {
                number,
                client,
                request,
                name: 0,
                ops,
                durability,
                conditional: false,
                read: None,
                stale: false,
            };
            self.scripted_call(node, token, asked);
        }
    }
}
