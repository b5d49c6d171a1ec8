//! The `site` directive: edge replicas of one site sell, while head office keeps narrowing and widening their grant.
//!
//! They may always write below `/in` and add below `/log`, and only at times write below `/prices`, where head office writes
//! too. Any till may retry any recent sale. In the end, the fleet has what the tills acknowledged within the lasting grant.

use std::collections::{BTreeMap, BTreeSet};

use crdt::internal::Write;
use crdt::{Change, DatabaseId, DatabaseName, Durability, Key, LocalOp, OpOutcome, Prefix};
use hoarder_proto::internal::Grant;
use hoarder_proto::replicas::ReplicaGrant;
use kvdb_proto::engine::types::{WriteError, Written};

use super::clients::SCRIPTED;
use super::{Asked, request};
use crate::ids::ProcessId;
use crate::observe::NodeId;
use crate::ops;
use crate::time::Time;
use crate::world::World;

const CHECK: &str = "a site's writes arrive";
const OPERATOR_PAUSE: Time = Time::secs(2);
/// The mean time between two writes of a till.
const SALE_PAUSE: Time = Time::ms(200);
/// How many of the latest sales a till may retry or void.
const RECENT: usize = 30;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// A new key below `/in`, perhaps in one batch with a price.
    Receipt,
    /// The delete of a receipt, which is not retried from then on.
    Void,
    /// A new key below `/log`. Head office deletes some, which are not retried from then on.
    Entry,
    /// Another value for an entry's key.
    Collision,
    /// Any op below `/prices`.
    Price,
    /// A key that no grant includes.
    Trespass,
}

#[derive(Debug)]
struct Sale {
    kind: Kind,
    key: Key,
    write: Write,
    attempts: u32,
    /// A till has reported that it took effect.
    is_done: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Site {
    sales: Vec<Sale>,
    /// The keys that somebody has tried to delete.
    voided: BTreeSet<Key>,
    /// The process that had each entry when it asked for its delete.
    deleting: BTreeMap<Key, ProcessId>,
    /// The entries that have then disappeared there.
    archived: BTreeSet<Key>,
}

fn grant(name: &DatabaseName, has_prices: bool) -> Grant {
    let entry = |prefix| Some((name.clone(), Prefix::parse(prefix).ok()?));
    let writable = ["/in"].into_iter().chain(has_prices.then_some("/prices"));
    Grant {
        base: ReplicaGrant {
            databases: [name.clone()].into(),
            read_only: false,
        },
        writable: writable.filter_map(entry).collect(),
        add_only: entry("/log").into_iter().collect(),
        site: "shop".parse().ok(),
    }
}

impl World {
    pub(crate) fn start_site(&mut self, id: NodeId) {
        if self.fleet.directives.site.contains(&id) {
            self.run_till(id);
        } else if !self.fleet.directives.site.is_empty() {
            self.run_head_office(id);
        }
    }

    fn run_head_office(&mut self, id: NodeId) {
        self.manage_grant(id);
        if !self.healed {
            self.write_at_head_office(id);
        }
        self.spawn(id, OPERATOR_PAUSE, move |world| world.run_head_office(id));
    }

    /// The first member admits the tills, and then any member changes the site's grant.
    fn manage_grant(&mut self, id: NodeId) -> Option<()> {
        let name = self.fleet.names.first()?.clone();
        let token = self.fleet.number();
        let known = self.controller(id)?.replica_states();
        let tills = self.fleet.directives.site.iter();
        let outsider = tills.filter_map(|it| self.peer_of(*it)).find(|peer| {
            let mut all = known.iter();
            !all.any(|(replica, grant, _)| replica == peer && grant.site.is_some())
        });
        let is_due = match outsider {
            Some(_) => id == 0,
            None => !self.healed && self.random.below(6) == 0,
        };
        let mut grant = grant(&name, self.random.below(2) == 0);
        if !is_due {
            return None;
        }
        self.run_controller(id, |controller, now| {
            let deadline = now + OPERATOR_PAUSE.duration();
            let outputs = match outsider {
                Some(peer) if known.iter().all(|(replica, ..)| *replica != peer) => {
                    grant.base.read_only = true;
                    controller.add_replica(token, peer, &grant.base, None, deadline)
                }
                replica => controller.change_grant(token, replica, &grant, deadline),
            };
            ((), outputs)
        })
    }

    /// Deletes an entry that has arrived, or else sets a price.
    fn write_at_head_office(&mut self, id: NodeId) -> Option<()> {
        let database = DatabaseId::of(self.fleet.names.first()?, 0);
        let has = |key: &Key| Some(!self.row(id, &database, key)?.is_empty());
        let Site {
            sales,
            voided,
            deleting,
            ..
        } = &self.fleet.site;
        let process = ProcessId::new(id, self.incarnation(id));
        let entries = sales.iter().rev().filter(|it| it.kind == Kind::Entry);
        let (deleted, kept): (Vec<_>, Vec<_>) = entries.partition(|it| voided.contains(&it.key));
        let is_gone = |sale: &&&Sale| {
            deleting.get(&sale.key) == Some(&process) && has(&sale.key) == Some(false)
        };
        let gone: Vec<_> = deleted
            .iter()
            .filter(is_gone)
            .map(|it| it.key.clone())
            .collect();
        let is_due = |sale: &&&Sale| sale.attempts == 1 && has(&sale.key) == Some(true);
        let due = kept.iter().find(is_due).map(|it| it.key.clone());
        self.fleet.site.archived.extend(gone);
        let number = self.fleet.number();
        let token = self.fleet.number();
        let op = match due {
            Some(key) => {
                self.fleet.site.voided.insert(key.clone());
                self.fleet.site.deleting.insert(key.clone(), process);
                self.count("entries_archived");
                LocalOp::new(key, Change::Tombstone)
            }
            None => self.draw_price(id, number)?,
        };
        let asked = Asked {
            number,
            client: SCRIPTED,
            request: request(number),
            name: 0,
            // A scripted call bypasses the member's callers, which would have a delete ordered.
            conditional: op.change == Change::Tombstone,
            ops: vec![op],
            // The checkers of histories know nothing of the tills' writes, and judge only default calls.
            durability: Some(hoarder_proto::Durability::Require(
                self.fleet.directives.quorum?,
            )),
            read: None,
            stale: false,
        };
        self.scripted_call(id, token, asked);
        Some(())
    }

    fn draw_price(&mut self, id: NodeId, number: u64) -> Option<LocalOp> {
        let key = format!("/prices/{}", self.random.below(self.scenario.fleet.keys));
        let key = Key::parse(&key).ok()?;
        let expiry = self.draw_expiry(id);
        let value = format!("price/{number}").into();
        Some(match self.random.below(5) {
            0 => LocalOp::new(key, Change::Tombstone),
            1 => LocalOp::touch(key, expiry),
            _ => LocalOp::new(key, Change::Put { value, expiry }),
        })
    }

    /// The site's database, if this till is ready to write to it.
    pub(crate) fn till_database(&self, id: NodeId) -> Option<DatabaseId> {
        let process = self.process(id)?;
        let name = self.fleet.names.first()?;
        let database = DatabaseId::of(name, 0);
        let policy = process.machine.access();
        process.engine.replica(&database)?;
        policy.own_scope(&database).filter(|it| !it.is_empty())?;
        Some(database)
    }

    fn run_till(&mut self, id: NodeId) {
        let are_rebases_cut_short = !self.healed && self.scenario.faults.gap_ms > 0;
        if let Some(edge) = self.fleet.edges.get_mut(&id) {
            if !are_rebases_cut_short {
                edge.writes_left = None;
            } else if self.random.below(100) == 0 {
                edge.writes_left = u32::try_from(self.random.below(12)).ok();
            }
        }
        if !self.healed {
            self.sell(id);
            let pause = Time(self.random.exponential(SALE_PAUSE.0));
            self.spawn(id, pause, move |world| world.run_till(id));
        }
    }

    fn sell(&mut self, id: NodeId) -> Option<()> {
        let database = self.till_database(id)?;
        let count = self.fleet.site.sales.len();
        let recent = count.checked_sub(1 + self.random.index(RECENT));
        let at = match recent.filter(|_| self.random.below(4) == 0) {
            Some(at) => at,
            None => {
                let sale = self.draw_sale(id, database, recent)?;
                self.fleet.site.sales.push(sale);
                count
            }
        };
        let Site { sales, voided, .. } = &mut self.fleet.site;
        let sale = sales.get_mut(at)?;
        if sale.kind != Kind::Void && voided.contains(&sale.key) {
            return None;
        }
        sale.attempts += 1;
        let write = sale.write.clone();
        self.write_locally(id, database, write, Durability::Sync, move |it, result| {
            it.sold(at, &result);
        });
        Some(())
    }

    fn draw_sale(
        &mut self,
        till: NodeId,
        database: DatabaseId,
        recent: Option<usize>,
    ) -> Option<Sale> {
        let number = self.fleet.number();
        let put = |key: &str| {
            let value = format!("sale/{number}").into();
            let expiry = None;
            Some(LocalOp::new(
                Key::parse(key).ok()?,
                Change::Put { value, expiry },
            ))
        };
        let price = self.draw_price(till, number)?;
        let receipt = put(&format!("/in/receipts/{number}"))?;
        let earlier = recent.and_then(|at| self.fleet.site.sales.get_mut(at));
        let (kind, ops) = match (self.random.below(12), earlier) {
            // A concurrent attempt of the receipt could rightly survive its delete.
            (0..=2, Some(it)) if it.kind == Kind::Receipt && it.attempts == 1 => {
                self.fleet.site.voided.insert(it.key.clone());
                let delete = LocalOp::new(it.key.clone(), Change::Tombstone);
                (Kind::Void, vec![delete])
            }
            (0, Some(it)) if it.kind == Kind::Entry => {
                it.attempts += 1;
                (Kind::Collision, vec![put(it.key.as_str())?])
            }
            (3 | 4, _) => (Kind::Entry, vec![put(&format!("/log/{number}"))?]),
            (5 | 6, _) => (Kind::Price, vec![price]),
            (7, _) => (Kind::Receipt, vec![receipt, price]),
            (8, _) => (Kind::Trespass, vec![put("/trespass")?, receipt]),
            _ => (Kind::Receipt, vec![receipt]),
        };
        let now = self.view().wall(till, self.now);
        let mut random = self.random.split();
        let row = |key: &Key| self.row(till, &database, key);
        let percent = self.fleet.directives.update_percent;
        Some(Sale {
            kind,
            key: ops.first()?.key.clone(),
            write: Write {
                request: Some(request(number)),
                ops: ops::vary(&ops, row, percent, now, &mut random),
                ..Write::default()
            },
            attempts: 0,
            is_done: false,
        })
    }

    fn sold(&mut self, at: usize, result: &Result<Written, WriteError>) {
        let outcome = result.as_ref().ok().and_then(|it| it.ops.first());
        if let Some(sale) = self.fleet.site.sales.get_mut(at) {
            sale.is_done |= matches!(outcome, Some(OpOutcome::Put | OpOutcome::Deleted));
        }
        match (result, outcome) {
            (Err(WriteError::NotGranted { .. }), _) => self.count("sales_not_granted"),
            (Err(WriteError::Refused(crdt::WriteRefusal::AddOnly { .. })), _) => {
                self.count("sales_add_only");
            }
            (_, Some(OpOutcome::Repeated)) => self.count("sales_repeated"),
            (_, Some(OpOutcome::Deleted)) => self.count("sales_deleted"),
            _ => {}
        }
    }

    /// The till whose copy the checks read, while its grant has not arrived. A fleet that has formed late may still be admitting it.
    pub(crate) fn till_without_grant(&self) -> Option<NodeId> {
        let till = self.fleet.directives.site.first().copied();
        till.filter(|id| self.till_database(*id).is_none())
    }

    pub(crate) fn check_grants(&mut self) {
        if let Some(id) = self.till_without_grant() {
            self.note_violation(CHECK, Err(format!("n{id} never got its grant")));
        }
    }

    /// Once all copies are equal, compares one with what the tills have acknowledged.
    pub(crate) fn check_site(&mut self) {
        let Site {
            sales,
            voided,
            archived,
            ..
        } = &self.fleet.site;
        let copy = self.fleet.directives.site.first().copied();
        let Some((till, database)) = copy.and_then(|id| Some((id, self.till_database(id)?))) else {
            return self.check_grants();
        };
        let verdict = sales.iter().try_for_each(|sale| {
            let row = self.row(till, &database, &sale.key);
            let values = row.map_or(0, |row| row.siblings().len());
            let expected = match (sale.kind, sale.is_done) {
                (Kind::Receipt, true) if !voided.contains(&sale.key) => 1..=1,
                (Kind::Receipt, _) => 0..=1,
                (Kind::Void, true) | (Kind::Trespass, _) => 0..=0,
                (Kind::Entry, _) if archived.contains(&sale.key) => 0..=0,
                // Two members may each accept one value at the same time.
                (Kind::Entry | Kind::Collision, true) if !voided.contains(&sale.key) => {
                    1..=usize::MAX
                }
                _ => 0..=usize::MAX,
            };
            expected.contains(&values).then_some(()).ok_or_else(|| {
                let key = &sale.key;
                let kind = sale.kind;
                format!("{key} has {values} values after a {kind:?}, expected {expected:?}")
            })
        });
        self.note_violation(CHECK, verdict);
    }
}
