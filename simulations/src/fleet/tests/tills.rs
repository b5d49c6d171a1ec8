//! A site of two edge replicas that run their whole state machine, and never stop selling.

use std::cell::RefCell;
use std::rc::Rc;

use crdt::internal::{Action, Lifetime, WriteOp};
use crdt::{Change, DatabaseId, Durability, Expiry, Key, LocalOp, Prefix, Store as _, View as _};
use hoarder_proto::internal::Grant;
use hoarder_proto::replicas::ReplicaGrant;
use kvdb_proto::engine::internal::Space;
use kvdb_proto::internal::CopyRecord;

use super::harness::{Harness, SECOND, TIMEOUT, Write, name, put};
use crate::fleet::request;
use crate::observe::{End, NodeId};
use crate::time::Time;

const MEMBERS: usize = 3;
const TILLS: [NodeId; 2] = [3, 4];

struct Shop {
    fleet: Harness,
    sales: DatabaseId,
    /// The keys of the acknowledged receipts.
    receipts: Rc<RefCell<Vec<Key>>>,
}

/// A prefix that starts with `+` is add-only.
fn grant(database: &str, prefixes: &[&str]) -> Grant {
    let entry = |prefix| (name(database), Prefix::parse(prefix).unwrap());
    let all = prefixes.iter().copied();
    Grant {
        base: ReplicaGrant {
            databases: [name(database)].into(),
            read_only: false,
        },
        writable: all
            .clone()
            .filter(|it| !it.starts_with('+'))
            .map(entry)
            .collect(),
        add_only: all
            .filter_map(|it| it.strip_prefix('+'))
            .map(entry)
            .collect(),
        site: "shop".parse().ok(),
    }
}

impl Shop {
    /// The database fills several chunks of a snapshot.
    fn open() -> Self {
        let mut fleet = Harness::with_outsiders(MEMBERS, TILLS.len());
        let sales = fleet.create_with_quorum(0, "sales", 3, 2).0;
        fleet.until_ready(sales, MEMBERS, 120);
        for number in 0..8 {
            let op = Some(put(
                format!("/old/{number}").parse().unwrap(),
                vec![7; 100_000],
            ));
            let token = fleet.write(
                0,
                sales,
                Write {
                    op,
                    ..Write::default()
                },
            );
            fleet.await_done(token, 10);
        }
        let receipts = Rc::default();
        let mut shop = Self {
            fleet,
            sales,
            receipts,
        };
        for till in TILLS {
            let peer = shop.fleet.peer(till);
            let token = shop.fleet.world.fleet.number();
            let grant = grant("sales", &["/in", "/out"]);
            shop.fleet.world.run_controller(0, |it, now| {
                (
                    (),
                    it.add_replica(token, peer, &grant.base, None, now + TIMEOUT),
                )
            });
            shop.fleet.await_record(token, 20).unwrap();
        }
        shop.regrant("sales", &["/in", "/out"]);
        for till in TILLS {
            shop.fleet.world.fleet.edges.entry(till).or_default();
            shop.fleet.world.boot(till);
        }
        shop.until(60, |shop| {
            TILLS
                .iter()
                .all(|till| shop.record(*till).is_some_and(|it| it.is_complete()))
        });
        shop.settle();
        shop
    }

    fn record(&self, till: NodeId) -> Option<CopyRecord> {
        CopyRecord::all(&*self.fleet.world.fleet.edges[&till].records)
            .unwrap()
            .remove(&self.sales)
    }

    fn reports_split(&self, till: NodeId) -> bool {
        let edge = &self.fleet.world.fleet.edges[&till];
        let records = CopyRecord::all(&*edge.records).unwrap();
        let health = edge
            .machine
            .as_ref()
            .map(|machine| machine.health(&[].into(), &records));
        format!("{health:?}").contains("SiteSplit")
    }

    fn count(&self, mark: &str) -> u64 {
        self.fleet.world.counters.get(mark).copied().unwrap_or(0)
    }

    fn regrant(&mut self, database: &str, prefixes: &[&str]) {
        for till in TILLS {
            let token = self.fleet.world.fleet.number();
            let peer = Some(self.fleet.peer(till));
            self.fleet.world.run_controller(0, |controller, now| {
                (
                    (),
                    controller.change_grant(token, peer, &grant(database, prefixes), now + TIMEOUT),
                )
            });
            self.fleet.await_record(token, 20).unwrap();
        }
    }

    fn set_online(&mut self, till: NodeId, is_online: bool) {
        for member in 0..MEMBERS {
            self.fleet.world.cut_path(till, member, !is_online);
            self.fleet.world.cut_path(member, till, !is_online);
            if !is_online {
                self.fleet.world.disconnect(till, member);
            }
        }
    }

    fn set_all_online(&mut self, is_online: bool) {
        for till in TILLS {
            self.set_online(till, is_online);
        }
    }

    /// A till whose copy is open must accept the write.
    fn write(&mut self, till: NodeId, op: LocalOp) {
        let world = &mut self.fleet.world;
        let key = op.key.clone();
        let id = request(world.fleet.number());
        if world.view().replica(till, &self.sales).is_none() {
            return;
        }
        let write = crdt::internal::Write::from_local(vec![op], Some(id));
        let receipts = Rc::clone(&self.receipts);
        world.write_locally(
            till,
            self.sales,
            write,
            Durability::Sync,
            move |_, result| {
                assert!(result.is_ok(), "{result:?}");
                receipts
                    .borrow_mut()
                    .extend(key.as_str().starts_with("/in").then_some(key));
            },
        );
    }

    fn put(&mut self, till: NodeId, key: &str) {
        self.write(till, put(key.parse().unwrap(), "sold"));
        self.fleet.run(100);
    }

    fn sell(&mut self) {
        for till in TILLS {
            let number = self.fleet.world.fleet.number();
            self.put(till, &format!("/in/{number}"));
        }
    }

    #[track_caller]
    fn until(&mut self, seconds: u64, condition: impl Fn(&Self) -> bool) {
        for _ in 0..seconds * 5 {
            if condition(self) {
                return;
            }
            self.sell();
        }
        panic!(
            "timed out after {seconds} s: {:?}",
            self.fleet.world.counters
        );
    }

    /// The number of siblings on the first member.
    fn siblings(&self, key: &Key) -> usize {
        let view = self
            .fleet
            .world
            .process(0)
            .unwrap()
            .engine
            .store()
            .view(&self.sales);
        view.unwrap().row(key).unwrap().siblings().len()
    }

    /// Waits until all copies are equal, and checks that each receipt exists once.
    #[track_caller]
    fn settle(&mut self) {
        let sales = self.sales;
        self.fleet.until(120, |fleet| {
            (1..5).all(|node| {
                fleet.world.process(node).is_some() && fleet.vv(node, sales) == fleet.vv(0, sales)
            })
        });
        for key in self.receipts.borrow().iter() {
            assert_eq!(self.siblings(key), 1, "{key}");
        }
    }

    /// Both tills have a write that the grant then excludes, and receipts that follow it.
    fn with_obstacle() -> Self {
        let mut shop = Self::open();
        shop.set_all_online(false);
        shop.put(TILLS[0], "/out/price");
        (0..5).for_each(|_| shop.sell());
        shop.regrant("sales", &["/in"]);
        shop.set_all_online(true);
        shop
    }

    #[track_caller]
    fn finish_rebases(&mut self) {
        self.until(180, |shop| {
            TILLS
                .iter()
                .all(|till| shop.record(*till).is_some_and(|it| it.excluded > 0))
        });
        self.settle();
        assert_eq!(self.siblings(&"/out/price".parse().unwrap()), 0);
        for till in TILLS {
            assert_eq!(
                self.record(till)
                    .map(|record| (record.excluded, record.lost)),
                Some((1, 0))
            );
        }
    }
}

#[test]
fn site_rebases_while_it_sells_with_a_power_failure_at_any_step() {
    for till in TILLS {
        for step in 0.. {
            let mut shop = Shop::with_obstacle();
            shop.fleet
                .world
                .fleet
                .edges
                .get_mut(&till)
                .unwrap()
                .writes_left = Some(step);
            shop.finish_rebases();
            if shop.count("edge_crashes") == 0 {
                assert!(step >= 6, "a rebase has only {step} steps");
                break;
            }
        }
    }
}

#[test]
fn members_refuse_a_second_value_below_an_add_only_prefix_with_a_power_failure_at_any_step() {
    for step in 0.. {
        let mut shop = Shop::open();
        let key = Key::parse("/in/taken").unwrap();
        shop.regrant("sales", &["+/in"]);
        shop.fleet.run(5 * SECOND);
        shop.set_all_online(false);
        let op = Some(put(key.clone(), "first"));
        let write = Write {
            op,
            ..Write::default()
        };
        let token = shop.fleet.write(0, shop.sales, write);
        shop.fleet.await_done(token, 10);
        shop.put(TILLS[0], key.as_str());
        let till = shop.fleet.world.fleet.edges.get_mut(&TILLS[0]).unwrap();
        till.writes_left = Some(step);
        (0..5).for_each(|_| shop.sell());
        shop.set_all_online(true);
        // This checks that each receipt has one value.
        shop.finish_rebases();
        let copy = shop.fleet.world.process(0).unwrap().engine.store();
        let row = copy.view(&shop.sales).unwrap().row(&key).unwrap();
        assert_eq!(row.siblings()[0].len as usize, "first".len());
        if shop.count("edge_crashes") == 0 {
            assert!(step >= 4, "a rebase has only {step} steps");
            break;
        }
    }
}

#[test]
fn member_that_is_cut_off_takes_no_second_value_for_a_confirmed_add_only_key() {
    let mut shop = Shop::open();
    let key = Key::parse("/in/taken").unwrap();
    let sales = shop.sales;
    let till = TILLS[0];
    shop.regrant("sales", &["+/in"]);
    shop.fleet.run(5 * SECOND);
    shop.set_all_online(false);
    (0..2).for_each(|it| shop.fleet.cut(2, it));
    let op = Some(put(key.clone(), "first"));
    let token = shop.fleet.write(
        0,
        sales,
        Write {
            op,
            ..Write::default()
        },
    );
    shop.fleet.await_done(token, 10);
    shop.put(till, key.as_str());
    let before = shop.fleet.vv(2, sales);
    shop.fleet.world.cut_path(till, 2, false);
    shop.fleet.world.cut_path(2, till, false);
    shop.fleet.run(60 * SECOND);
    assert_eq!(shop.fleet.vv(2, sales), before);
    shop.fleet.reconnect();
    shop.set_all_online(true);
    shop.finish_rebases();
}

#[test]
fn till_that_cannot_rebase_stops_resending_and_continues_once_it_can() {
    for is_grant_restored in [false, true] {
        let mut shop = Shop::with_obstacle();
        let set_lacks_space = |shop: &mut Shop, lacks_space| {
            let edges = shop.fleet.world.fleet.edges.values_mut();
            edges.for_each(|it| it.lacks_space = lacks_space);
        };
        set_lacks_space(&mut shop, true);
        shop.fleet.run(60 * SECOND);
        let before = shop.count("blocks_from_edges");
        (0..100).for_each(|_| shop.sell());
        assert!(before > 0);
        assert_eq!(shop.count("blocks_from_edges"), before);
        if is_grant_restored {
            shop.regrant("sales", &["/in", "/out"]);
            shop.settle();
        } else {
            set_lacks_space(&mut shop, false);
            shop.finish_rebases();
        }
    }
}

#[test]
fn full_till_evicts_and_returns_with_a_power_failure_at_any_step() {
    let grants: [&[&str]; 3] = [&[], &["/in", "/out"], &["+/in", "+/out"]];
    for step in 0.. {
        let mut shop = Shop::open();
        let till = TILLS[0];
        let key = Key::parse("/out/reading").unwrap();
        shop.regrant("sales", grants[step as usize % grants.len()]);
        shop.fleet.run(5 * SECOND);
        shop.set_all_online(false);
        let now = shop.fleet.world.view().wall(till, shop.fleet.world.now);
        let value = vec![7; 100_000].into();
        let expiry = Expiry::at_unix_ms(now.0 + SECOND);
        shop.write(
            till,
            LocalOp::new(key.clone(), Change::Put { value, expiry }),
        );
        shop.fleet.run(2 * SECOND);
        let edge = shop.fleet.world.fleet.edges.get_mut(&till).unwrap();
        edge.space = Space::default().measured(30 << 20, 64 << 20);
        edge.writes_left = Some(step);
        shop.until(60, |shop| shop.record(till).unwrap().dropped > 0);
        shop.until(60, |shop| {
            TILLS.iter().all(|till| shop.reports_split(*till))
        });
        shop.fleet.world.fleet.edges.get_mut(&till).unwrap().space = Space::default();
        shop.set_all_online(true);
        shop.until(120, |shop| shop.record(till).unwrap().eviction.is_none());
        shop.settle();
        shop.until(60, |shop| {
            !TILLS.iter().any(|till| shop.reports_split(*till))
        });
        assert_eq!(shop.siblings(&key), 1, "the other till has delivered it");
        let record = shop.record(till).unwrap();
        assert_eq!((record.dropped, record.excluded, record.lost), (1, 0, 0));
        if shop.count("edge_crashes") == 0 {
            assert!(step >= 8, "there are only {step} steps");
            break;
        }
    }
}

#[test]
fn till_omits_an_expired_value_until_an_absent_till_renews_it() {
    for step in (0..).step_by(3) {
        let mut shop = Shop::open();
        let [till, absent] = TILLS;
        let key = Key::parse("/out/session").unwrap();
        shop.fleet.run(5 * SECOND);
        let now = shop.fleet.world.view().wall(till, shop.fleet.world.now);
        let value = vec![7; 100_000].into();
        let expiry = Expiry::at_unix_ms(now.0 + 20 * SECOND);
        shop.write(
            till,
            LocalOp::new(key.clone(), Change::Put { value, expiry }),
        );
        shop.fleet.run(15 * SECOND);
        shop.set_all_online(false);
        shop.fleet.world.cut_path(till, absent, true);
        shop.fleet.world.cut_path(absent, till, true);
        shop.fleet.world.disconnect(till, absent);
        let mut touch = crdt::internal::Write::default();
        touch
            .ops
            .push(WriteOp::new(key.clone(), Action::Touch(Lifetime::Forever)));
        shop.fleet
            .world
            .write_locally(absent, shop.sales, touch, Durability::Sync, |_, result| {
                assert!(result.is_ok());
            });
        let edge = shop.fleet.world.fleet.edges.get_mut(&till).unwrap();
        edge.space = Space::default().measured(30 << 20, 64 << 20);
        shop.until(60, |shop| shop.record(till).unwrap().eviction.is_some());
        let edge = shop.fleet.world.fleet.edges.get_mut(&till).unwrap();
        edge.space = Space::default();
        edge.writes_left = Some(step);
        shop.set_online(till, true);
        shop.until(120, |shop| shop.record(till).unwrap().omissions.is_some());
        shop.fleet.until(120, |fleet| {
            fleet.world.process(till).is_some()
                && fleet.vv(till, shop.sales) == fleet.vv(0, shop.sales)
        });
        shop.set_online(absent, true);
        shop.until(120, |shop| shop.record(till).unwrap().omissions.is_none());
        shop.settle();
        assert_eq!(shop.siblings(&key), 1);
        let digest = |node| {
            shop.fleet
                .world
                .view()
                .replica(node, &shop.sales)
                .unwrap()
                .meta()
                .digest
        };
        assert_eq!(digest(till), digest(0));
        if shop.count("edge_crashes") == 0 {
            break;
        }
    }
}

#[test]
fn till_that_joins_again_is_incomplete_until_it_has_caught_up() {
    let mut shop = Shop::open();
    let till = TILLS[0];
    shop.fleet.world.end_process(till, End::Process);
    let token = shop.fleet.write(0, shop.sales, Write::default());
    shop.fleet.await_done(token, 10);
    let sales = shop.sales;
    let confirmed = shop.fleet.vv(0, shop.sales);
    shop.fleet
        .world
        .fleet
        .edges
        .get_mut(&till)
        .unwrap()
        .file
        .clear();
    shop.fleet.world.boot(till);
    let is_complete = |fleet: &Harness| {
        CopyRecord::all(&*fleet.world.fleet.edges[&till].records).unwrap()[&sales].is_complete()
    };
    shop.fleet.until_exactly(10, |it| !is_complete(it));
    let records = CopyRecord::all(&*shop.fleet.world.fleet.edges[&till].records).unwrap();
    assert!(records[&sales].is_downloaded(), "it is old, not partial");
    shop.fleet.until_exactly(60, is_complete);
    assert!(shop.fleet.vv(till, sales).dominates(&confirmed));
}

#[test]
fn rebase_finishes_after_a_cut_or_a_crash_at_any_step_of_its_download() {
    for (millis, crashes) in (0..6).flat_map(|millis| [(millis, false), (millis, true)]) {
        let mut shop = Shop::with_obstacle();
        let sales = shop.sales;
        let has_staged = |fleet: &Harness, till| {
            let view = (fleet.world.process(till))
                .and_then(|process| process.engine.store().view(&sales).ok());
            view.is_some_and(|view| view.staged().unwrap().is_some())
        };
        shop.fleet
            .until_exactly(60, |fleet| TILLS.iter().any(|it| has_staged(fleet, *it)));
        let till = TILLS
            .into_iter()
            .find(|it| has_staged(&shop.fleet, *it))
            .unwrap();
        shop.fleet.run(millis);
        shop.set_online(till, false);
        if crashes {
            shop.fleet.world.crash(till, End::Process);
        }
        (0..100).for_each(|_| shop.sell());
        shop.set_online(till, true);
        shop.finish_rebases();
        assert_eq!(shop.count("rebases_failed"), 0);
    }
}

#[test]
fn large_receipt_goes_in_pieces_after_repeated_cuts() {
    let mut shop = Shop::open();
    let till = TILLS[0];
    shop.fleet.world.end_process(TILLS[1], End::Process);
    // A connection carries at most a third of the value.
    for member in 0..MEMBERS {
        shop.fleet.world.net.path(till, member).unwrap().bandwidth = 10_000;
    }
    shop.write(till, put("/in/scan".parse().unwrap(), vec![7; 300_000]));
    for _ in 0..30 {
        shop.fleet.run(10 * SECOND);
        for member in 0..MEMBERS {
            shop.fleet.world.disconnect(member, till);
            shop.fleet.world.disconnect(till, member);
            // The rest of the frame is never sent.
            let path = shop.fleet.world.net.path(till, member).unwrap();
            *path = crate::net::Path::new(path.latency, path.bandwidth);
        }
    }
    assert_eq!(shop.siblings(&"/in/scan".parse().unwrap()), 1);
    assert!(shop.count("block_pieces") > 0);
}

#[test]
fn tills_sync_with_each_other_when_head_office_is_lost_during_a_download() {
    let mut shop = Shop::with_obstacle();
    let sales = shop.sales;
    shop.fleet.until_exactly(60, |it| {
        it.world.counters.contains_key("snapshot_views_opened")
    });
    shop.set_all_online(false);
    shop.sell();
    shop.fleet.until(60, |fleet| {
        fleet.vv(TILLS[0], sales) == fleet.vv(TILLS[1], sales)
    });
    shop.set_all_online(true);
    shop.finish_rebases();
}

#[test]
fn held_delete_is_repeated_when_the_other_till_brings_the_value() {
    for step in 0.. {
        let mut shop = Shop::open();
        let [first, second] = TILLS;
        let key: Key = "/out/voucher".parse().unwrap();
        shop.set_all_online(false);
        shop.put(first, key.as_str());
        shop.fleet.run(SECOND);
        shop.fleet.world.end_process(second, End::Process);
        shop.write(first, LocalOp::new(key.clone(), Change::Tombstone));
        shop.regrant("sales", &["/in"]);
        shop.fleet
            .world
            .fleet
            .edges
            .get_mut(&first)
            .unwrap()
            .writes_left = Some(step);
        shop.set_all_online(true);
        shop.until(120, |shop| {
            shop.record(first).is_some_and(|it| it.holds_deletes)
        });
        shop.regrant("sales", &["/in", "/out"]);
        shop.fleet.run(30 * SECOND);
        shop.fleet.world.boot(second);
        shop.until(120, |it| it.count("held_deletes_released") > 0);
        shop.settle();
        assert_eq!(shop.siblings(&key), 0);
        if shop.count("edge_crashes") == 0 {
            break;
        }
    }
}

#[test]
fn copy_that_leaves_the_grant_lists_exactly_its_unsent_writes() {
    for (is_sent, step) in (0..3).flat_map(|step| [(true, step), (false, step)]) {
        let mut shop = Shop::open();
        let till = TILLS[0];
        shop.fleet.world.end_process(TILLS[1], End::Process);
        shop.set_online(till, is_sent);
        shop.put(till, "/in/last");
        shop.fleet.run(3 * SECOND);
        shop.fleet
            .world
            .fleet
            .edges
            .get_mut(&till)
            .unwrap()
            .writes_left = Some(step);
        shop.regrant("other", &[]);
        shop.set_online(till, true);
        shop.fleet.run(60 * SECOND);
        let expected = kvdb_proto::internal::CopyPhase::Revoked(u64::from(!is_sent));
        assert_eq!(shop.record(till).unwrap().phase, expected, "step {step}");
    }
}

#[test]
fn till_changes_a_source_that_is_frozen_or_cut_off_from_the_other_holders() {
    for (member, is_frozen) in (0..MEMBERS).flat_map(|member| [(member, true), (member, false)]) {
        let mut shop = Shop::open();
        let till = TILLS[0];
        let sales = shop.sales;
        let other = (member + 1) % MEMBERS;
        shop.fleet.world.end_process(TILLS[1], End::Process);
        if is_frozen {
            shop.fleet.pause(member, 60 * SECOND);
        } else {
            (0..MEMBERS)
                .filter(|it| *it != member)
                .for_each(|it| shop.fleet.cut(member, it));
        }
        shop.put(till, "/in/last");
        let sold = shop.fleet.vv(till, sales);
        shop.fleet
            .until(8, |fleet| fleet.vv(other, sales).dominates(&sold));
    }
}

#[test]
fn idle_till_polls_each_member_every_two_minutes_and_learns_of_a_change_at_once() {
    let mut shop = Shop::open();
    shop.fleet.run(60 * SECOND);
    let before = shop.count("edge_polls");
    shop.fleet.run(600 * SECOND);
    assert!(
        (24..=36).contains(&(shop.count("edge_polls") - before)),
        "{}",
        shop.count("edge_polls") - before
    );
    shop.regrant("sales", &["/in"]);
    let sales = shop.sales;
    let key = "/out/a".parse().unwrap();
    shop.fleet.until(3, |fleet| {
        !fleet
            .world
            .process(TILLS[0])
            .unwrap()
            .machine
            .access()
            .own_scope(&sales)
            .unwrap()
            .covers(&key)
    });
}

#[test]
fn till_learns_a_grant_only_once_a_majority_stores_it() {
    let mut shop = Shop::open();
    let sales = shop.sales;
    let key = "/new/a".parse().unwrap();
    let may_write = |fleet: &Harness| {
        let policy = fleet.world.process(TILLS[0]).unwrap().machine.access();
        policy.own_scope(&sales).unwrap().covers(&key)
    };
    (1..MEMBERS).for_each(|it| shop.fleet.cut(0, it));
    let token = shop.fleet.world.fleet.number();
    let wider = grant("sales", &["/in", "/new"]);
    shop.fleet.world.run_controller(0, |it, now| {
        ((), it.change_grant(token, None, &wider, now + TIMEOUT))
    });
    for _ in 0..10 {
        shop.fleet.run(SECOND);
        assert!(!may_write(&shop.fleet));
    }
    shop.fleet.reconnect();
    shop.fleet.until(60, may_write);
}

/// Whether a node's keys show a whole number of the batches of `rebase_arrives_whole_on_every_node`.
fn has_whole_orders(shop: &Shop, node: NodeId, orders: usize) -> bool {
    let store = shop.fleet.world.process(node).unwrap().engine.store();
    let view = store.view(&shop.sales).unwrap();
    let length = |key: &str| {
        let row = view.row(&key.parse().unwrap()).unwrap();
        row.siblings().first().map(|it| it.len as usize)
    };
    let count = |prefix: &str| {
        let keys = (0..orders).map(|number| format!("{prefix}/{number}"));
        keys.filter_map(|key| length(&key)).count()
    };
    let closed = length("/in/closed").unwrap_or(0);
    count("/in/done") == closed && count("/in/open") == orders - closed
}

#[test]
fn rebase_arrives_whole_on_every_node() {
    const ORDERS: usize = 12;
    let [till, other] = TILLS;
    let key = |text: String| Key::parse(&text).unwrap();
    for len in [10, 10_000, 300_000] {
        let mut shop = Shop::open();
        for number in 0..ORDERS {
            shop.write(other, put(key(format!("/in/open/{number}")), "new"));
        }
        shop.fleet.run(5 * SECOND);
        shop.settle();
        shop.receipts.take();
        shop.set_online(till, false);
        shop.fleet.cut(till, other);
        shop.put(till, "/out/price");
        for number in 0..ORDERS {
            let batch = vec![
                put(key("/in/closed".into()), vec![0; number + 1]),
                put(key(format!("/in/done/{number}")), vec![7; len]),
                LocalOp::new(key(format!("/in/open/{number}")), Change::Tombstone),
            ];
            let id = request(shop.fleet.world.fleet.number());
            let write = crdt::internal::Write::from_local(batch, Some(id));
            let check = |_: &mut _, result: Result<_, _>| assert!(result.is_ok());
            (shop.fleet.world).write_locally(till, shop.sales, write, Durability::Sync, check);
            shop.fleet.run(100);
        }
        shop.regrant("sales", &["/in"]);
        shop.set_online(till, true);
        for _ in 0..600 {
            let next = shop.fleet.world.now + Time::ms(100);
            shop.fleet.world.retry_withheld_work();
            while shop.fleet.world.step(next) {
                for node in (0..MEMBERS).chain([other]) {
                    assert!(has_whole_orders(&shop, node, ORDERS), "{len}: node {node}");
                }
            }
            shop.fleet.world.rest_until(next);
        }
        assert_eq!(shop.record(till).unwrap().excluded, 1);
        assert_eq!(
            shop.fleet.vv(other, shop.sales),
            shop.fleet.vv(till, shop.sales)
        );
        assert_eq!(shop.siblings(&key("/in/closed".into())), 1);
    }
}

#[test]
fn rebase_releases_the_view_of_its_download() {
    let mut shop = Shop::with_obstacle();
    shop.finish_rebases();
    shop.fleet.run(5 * SECOND);
    for member in 0..MEMBERS {
        assert!(shop.fleet.world.process(member).unwrap().views.is_empty());
    }
}
