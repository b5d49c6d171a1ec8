//! The model of eviction. Replicas evict at any time, while any node renews, shortens and deletes values. In the end, each value that
//! has not expired exists once, no deleted value exists, and nothing is set aside.

use crdt::VersionVector;
use crdt::internal::mirror::Omit;
use kvdb_proto::clock::internal::Elapsed;
use kvdb_proto::engine::internal::Space;
use kvdb_proto::engine::machine::Work;
use kvdb_proto::internal::{CopyPhase, EvictionScan, refuse_missed};

use super::*;

/// The time of each eviction. A [`put`] has expired by then.
const HORIZON: WallTime = WallTime(6_000);

/// What a rebase omits after its download did not fit.
const SENDS_FIRST: Omit = Omit {
    expired_by: HORIZON,
    merged: true,
    new_keys: true,
};

fn lasting(value: &str) -> Action {
    Action::Put(value.to_owned().into(), None.into())
}

impl Node {
    fn refuses_delete(&self, key: &str, seen: Option<Dot>) -> bool {
        let mut write = Write::default();
        write.push(WriteOp {
            seen: seen.map(|it| vec![it]),
            ..WriteOp::new(key.parse().unwrap(), Action::Delete)
        });
        refuse_missed(&write, &self.records, *DB, &self.view())
            .unwrap()
            .is_some()
    }

    fn is_evicted(&self) -> bool {
        self.record().eviction.is_some()
    }

    /// Whether a rebase would set part of a batch aside, because the holder lacks the batch and the other part is omitted.
    fn would_split_batch(&self, holder: &Self) -> bool {
        let view = self.view();
        let mut all = crdt::internal::Manifests::default();
        all.read(&view.row(&crdt::Key::ballots()).unwrap(), &view)
            .unwrap();
        let omitted = self.record().omissions.unwrap_or_default().values;
        let rows = view.scan(KeyRange::stored(), Order::Ascending, Projection::Keys);
        rows.map(Result::unwrap).any(|(key, row)| {
            let mut lost = row.dots().filter(|it| !holder.replica.covers(it));
            lost.any(|dot| {
                omitted
                    .values()
                    .any(|it| it.id.original == all.original(&key, dot))
            })
        })
    }

    /// Rebases in place, and returns the most bytes that its records have taken.
    fn reconnect(&mut self, holder: &Self, grant: &str) -> usize {
        let omit = Omit {
            expired_by: HORIZON,
            merged: self.is_evicted(),
            new_keys: false,
        };
        let (excluded, peak) = self.rebase_in_place(holder, grant, omit);
        assert_eq!(excluded, []);
        peak
    }

    /// Evicts on a full disk, after an expired put that makes this worthwhile.
    fn evict(&mut self, confirmed: VersionVector, grant: &str) {
        self.evict_at(confirmed, grant, Some(HORIZON), None);
    }

    fn evict_at(
        &mut self,
        confirmed: VersionVector,
        grant: &str,
        now: Option<WallTime>,
        exposed: Option<VersionVector>,
    ) {
        self.write("/in/garbage", put(&"x".repeat(70_000)));
        let record = self.record();
        Update::new(&self.records, *DB).commit(&record).unwrap();
        let space = Space::default().measured(30 << 20, 64 << 20);
        let survey = EvictionScan {
            record,
            scope: scope(grant),
            confirmed,
            space,
            set_aside: 0,
            exposed,
            is_stuck: false,
        };
        let mut evictor = survey
            .run(&self.view(), &[self.number; 32], now.map(Elapsed::until), 0)
            .unwrap()
            .unwrap();
        loop {
            let work = evictor.next_work(&self.view(), &self.records, &[self.number; 32]);
            match work.unwrap() {
                Some(Work::Write { ops, .. }) => {
                    _ = self.batch(None, Write::from_local(ops, None).ops);
                }
                Some(Work::Truncate { .. }) => self.compact(),
                Some(Work::Forget {
                    before,
                    keep,
                    limit,
                    ..
                }) => self.handle(Input::Forget {
                    token: Token(0),
                    before,
                    keep,
                    limit,
                }),
                Some(_) => {}
                None => return,
            }
        }
    }
}

fn check_history(seed: u64) {
    let random = &mut StdRng::seed_from_u64(!seed);
    let mut nodes = nodes(seed);
    let mut model = Model::default();
    for step in 0..random.random_range(10..90) {
        let [a, b] = [0, 1].map(|it| nodes[it].replica.vv());
        let confirmed = a.iter().map(|(id, seq)| (id, seq.min(b.get(&id))));
        let chosen = [(); 2].map(|()| random.random_range(0..5));
        let Ok([node, other]) = nodes.get_disjoint_mut(chosen) else {
            continue;
        };
        let is_replica = node.number >= HOLDERS;
        let meets_holder = other.number < HOLDERS;
        node.now = WallTime(1_000 + 2 * step);
        match random.random_range(0..16) {
            0..4 => model.write(node, step, random),
            4 | 5 => {
                let key = *["/in/all/a", "/in/all/b", "/out/a"].choose(random).unwrap();
                node.write(key, touch(9_000));
                model.touched(node, key);
            }
            6 | 7 if is_replica => node.evict(confirmed.collect(), "/"),
            8..11 if node.would_split_batch(other) => {}
            8 if is_replica && meets_holder => assert_eq!(node.rebase(other, "/"), []),
            9 if is_replica && meets_holder && seed % 2 == 1 => {
                assert_eq!(node.rebase_in_place(other, "/", SENDS_FIRST).0, []);
            }
            9 | 10 if is_replica && meets_holder => _ = node.reconnect(other, "/"),
            _ if !other.is_evicted() && (meets_holder || !node.is_evicted()) => {
                if other.record().omissions.is_some() {
                    node.fetch(other, usize::MAX);
                } else {
                    node.pull(other);
                }
                node.release_deletes("/");
            }
            _ => {}
        }
        node.omissions("/");
    }
    let [holder, other, tills @ ..] = &mut nodes;
    for till in tills
        .iter_mut()
        .filter(|till| till.is_evicted() || till.record().omissions.is_some())
    {
        if till.would_split_batch(holder) {
            holder.pull(other);
        }
        assert_eq!(till.rebase(holder, "/"), []);
    }
    converge(&mut nodes);
    for node in &mut nodes {
        node.release_deletes("/");
    }
    converge(&mut nodes);
    let values = nodes[0].values();
    for value in &values {
        assert!(
            model.alive.contains(value),
            "seed {seed}: {value} was replaced"
        );
    }
    for value in &model.alive {
        let expiry = model.touches.get(value).and_then(|it| it.expiry);
        if expiry.is_some_and(|it| it.unix_ms() > HORIZON.0) {
            let count = values.iter().filter(|it| *it == value).count();
            assert_eq!(count, 1, "seed {seed}: {value}");
        }
    }
}

#[test]
fn eviction_loses_no_live_value_and_no_delete() {
    (0..std::env::var("SEEDS").map_or(300, |count| count.parse().unwrap())).for_each(check_history);
}

#[test]
fn eviction_is_neither_reissued_nor_set_aside_under_any_grant() {
    for grant in ["/", "/in", "+/in"] {
        let [mut holder, _, mut till, ..] = nodes(0);
        till.write("/in/renewed", put("own"));
        holder.pull(&till);
        holder.write("/out/renewed", put("foreign"));
        till.pull(&holder);
        for key in ["/in/renewed", "/out/renewed"] {
            holder.write(key, touch(9_000));
        }
        for round in 1..3 {
            till.write(&format!("/in/live/{round}"), lasting("live"));
            till.evict(holder.replica.vv(), grant);
            assert_eq!(till.record().dropped, round);
        }
        assert_eq!(till.values(), ["live", "live"]);
        assert_eq!(till.rebase(&holder, grant), []);
        assert_eq!(till.release_deletes(grant), []);
        holder.pull(&till);
        assert_eq!(holder.values(), ["foreign", "live", "live", "own"]);
    }
}

#[test]
fn unsent_touch_of_an_evicted_value_reaches_the_fleet() {
    let [mut holder, _, mut till, ..] = nodes(0);
    holder.write("/in/a", lasting("shortened"));
    till.pull(&holder);
    till.write("/in/a", touch(4_000));
    till.evict(holder.replica.vv(), "/in");
    assert!(till.values().is_empty());
    till.rebase(&holder, "/in");
    holder.pull(&till);
    assert_eq!(holder.entries("/")[0].1.expiry, Expiry::at_unix_ms(4_000));
}

#[test]
fn replica_with_an_unsent_renewal_releases_no_expired_values() {
    for (expiry, released) in [(9_000, WallTime(0)), (5_500, HORIZON)] {
        let [mut holder, _, mut till, ..] = nodes(0);
        holder.write("/in/a", put("renewed"));
        till.pull(&holder);
        till.write("/in/a", touch(expiry));
        till.evict(holder.replica.vv(), "/in");
        assert_eq!(till.record().eviction.unwrap().released, released);
    }
}

#[test]
fn replica_without_a_time_evicts_no_later_expiries() {
    let [holder, _, mut till, ..] = nodes(0);
    till.write("/in/a", put("perhaps live"));
    // The history is still worth evicting.
    till.write("/in/b", lasting(&"x".repeat(200_000)));
    till.write("/in/b", lasting("live"));
    till.evict_at(holder.replica.vv(), "/in", None, None);
    assert!(till.values().iter().any(|it| it == "perhaps live"));
}

#[test]
fn rebase_of_an_evicted_copy_stores_no_unsent_deleted_or_expired_value() {
    let [mut holder, _, mut till, ..] = nodes(0);
    let large = "x".repeat(10_000);
    till.write("/in/expired", put(&large));
    till.write("/in/deleted", lasting(&large));
    till.write("/in/replaced", lasting(&large));
    holder.pull(&till);
    holder.write("/out/expired", put(&large));
    till.write("/in/deleted", Action::Delete);
    for key in ["/in/replaced", "/in/unsent", "/log/unsent"] {
        till.write(key, lasting(&large));
    }
    till.evict(holder.replica.vv(), "/in +/log");
    assert!(till.reconnect(&holder, "/in +/log") < large.len());
    assert!(holder.fetch(&till, usize::MAX));
    assert_eq!([&till, &holder].map(|node| node.values().len()), [3, 5]);
    for key in ["/in/expired", "/out/expired"] {
        assert!(!till.omissions("/in").unwrap().is_due);
        holder.write(key, Action::Delete);
        till.pull(&holder);
    }
    assert_eq!(till.omissions("/in"), None);
    assert_eq!(till.replica.meta().digest, holder.replica.meta().digest);
}

#[test]
fn rebase_of_an_evicted_copy_stores_no_sibling_and_no_value_that_its_site_has_delivered() {
    let [mut holder, _, mut first, mut second, _] = nodes(0);
    let large = "x".repeat(10_000);
    for key in ["/in/conflict", "/in/alone", "/log/added"] {
        first.write(key, lasting(&large));
    }
    second.now = WallTime(3_000);
    second.write("/in/conflict", lasting(&large));
    first.pull(&second);
    second.pull(&first);
    for till in [&mut first, &mut second] {
        till.evict(VersionVector::default(), "/in +/log");
        assert!(till.reconnect(&holder, "/in +/log") < large.len());
        holder.fetch(till, usize::MAX);
        assert_eq!(till.values(), [large.as_str(); 4]);
        assert_eq!(till.replica.meta().digest, holder.replica.meta().digest);
    }
}

#[test]
fn omitted_value_returns_once_it_is_renewed() {
    for is_compacted in [false, true] {
        let [mut holder, _, mut till, ..] = nodes(0);
        holder.write("/in/a", put("renewed"));
        holder.write("/in/b", put("expired"));
        till.pull(&holder);
        till.evict(holder.replica.vv(), "/in");
        till.reconnect(&holder, "/in");
        holder.write("/in/a", touch(9_000));
        if is_compacted {
            holder.compact();
        }
        till.pull(&holder);
        assert!(till.omissions("/in").unwrap().is_due);
        till.reconnect(&holder, "/in");
        assert_eq!(till.values(), ["renewed"]);
        assert!(!till.omissions("/in").unwrap().is_due);
    }
}

#[test]
fn renewed_values_return_in_parts_that_fit() {
    let [mut holder, _, mut till, ..] = nodes(0);
    let keys = ["/in/a", "/in/b", "/out/c"];
    for key in keys {
        holder.write(key, put(&"x".repeat(10_000)));
    }
    till.pull(&holder);
    till.evict(holder.replica.vv(), "/in");
    for key in keys {
        holder.write(key, touch(9_000));
    }
    for count in 0..=3 {
        till.reconnect(&holder, "/in");
        assert_eq!(till.values().len(), count);
        assert_eq!(till.omissions("/in").is_some_and(|it| it.is_due), count < 3);
    }
    assert_eq!(till.replica.meta().digest, holder.replica.meta().digest);
}

#[test]
fn revoked_copy_lists_its_unsent_writes_only_if_they_fit() {
    for (free_mib, phase) in [(9, CopyPhase::Unlisted(1)), (11, CopyPhase::Revoked(1))] {
        let [_, _, mut till, ..] = nodes(0);
        till.write("/in/a", lasting(&"x".repeat(1_000_000)));
        let space = Space::default().measured(free_mib << 20, 64 << 20);
        let me = &[till.number; 32];
        let sent = &VersionVector::default();
        till.record()
            .revoke(&till.records, &till.view(), me, sent, space)
            .unwrap();
        assert_eq!(till.record().phase, phase);
    }
}

#[test]
fn site_pins_an_expired_value_only_if_a_peer_may_have_its_batch() {
    let [holder, _, mut till, ..] = nodes(0);
    let [exposed, _] = ["shared", "private"].map(|name| {
        let ops = [("a", put(name)), ("b", lasting("live"))];
        let op = |(key, action)| WriteOp::new(format!("/in/{name}/{key}").parse().unwrap(), action);
        till.batch(None, ops.map(op).into());
        till.replica.vv()
    });
    till.evict_at(holder.replica.vv(), "/in", Some(HORIZON), Some(exposed));
    assert_eq!(till.values(), ["live", "live", "shared"]);
}

#[test]
fn eviction_keeps_the_requests_of_two_hours() {
    let [holder, _, mut till, ..] = nodes(0);
    for number in 0..4_200 {
        till.attempt(request(number), "/in/a", lasting("v"));
    }
    for (minutes, is_kept) in [(119, true), (121, false)] {
        till.evict_at(
            holder.replica.vv(),
            "/in",
            Some(WallTime(minutes * 60_000)),
            None,
        );
        let retry = till.attempt(request(0), "/in/a", lasting("v"));
        assert_eq!(retry == OpOutcome::Repeated, is_kept);
    }
}

#[test]
fn site_pins_a_batch_that_arrives_after_the_first_eviction() {
    let [mut holder, _, mut till, ..] = nodes(0);
    till.evict(VersionVector::default(), "/in");
    let ops = [("/in/a", put("expired")), ("/in/b", lasting("live"))];
    holder.batch(
        None,
        ops.map(|(key, action)| WriteOp::new(key.parse().unwrap(), action))
            .into(),
    );
    till.pull(&holder);
    till.evict(VersionVector::default(), "/in");
    assert_eq!(till.values(), ["expired", "live"]);
}

#[test]
fn unsent_writes_leave_before_the_fleets_new_keys_arrive() {
    let [mut holder, _, mut till, ..] = nodes(0);
    let large = "x".repeat(10_000);
    holder.write("/out/config", lasting("old"));
    till.pull(&holder);
    till.write("/in/a", lasting("reading"));
    till.evict(holder.replica.vv(), "/in");
    holder.write("/out/config", lasting("new"));
    holder.write("/in/large", lasting(&large));
    let (excluded, peak) = till.rebase_in_place(&holder, "/in", SENDS_FIRST);
    assert!(excluded.is_empty() && peak < large.len());
    assert_eq!(till.values(), ["new", "reading"]);
    assert!(holder.fetch(&till, usize::MAX));
    assert_eq!(holder.values(), ["new", "reading", &large]);
    assert!(till.omissions("/in").unwrap().is_due);
    till.reconnect(&holder, "/in");
    assert_eq!(till.replica.meta().digest, holder.replica.meta().digest);
}

#[test]
fn renewal_survives_when_an_evicting_replica_returns_its_batch_to_a_restored_fleet() {
    for has_batch in [true, false] {
        let [mut lost, mut restored, mut till, mut renewer, _] = nodes(0);
        let ops = [("/in/a", put("renewed")), ("/in/b", lasting("live"))];
        lost.batch(
            None,
            ops.map(|(key, action)| WriteOp::new(key.parse().unwrap(), action))
                .into(),
        );
        renewer.pull(&lost);
        renewer.write("/in/a", touch(9_000));
        if has_batch {
            till.pull(&lost);
        }
        till.evict(lost.replica.vv(), "/in");
        till.reconnect(&lost, "/in");
        let (listed, _) = till.rebase_in_place(&restored, "/in", SENDS_FIRST);
        assert!(restored.fetch(&till, usize::MAX));
        restored.pull(&renewer);
        assert_eq!(restored.values(), ["live", "renewed"]);
        assert_eq!(listed.len(), usize::from(!has_batch));
    }
}

#[test]
fn delete_is_refused_while_the_fleet_may_have_an_evicted_value_of_its_key() {
    let [mut holder, _, mut till, ..] = nodes(0);
    holder.write("/in/session", put("renewed"));
    till.pull(&holder);
    let dot = holder.blocks()[0].dot();
    holder.write("/in/session", touch(9_000));
    till.evict(holder.replica.vv(), "/in");
    // The value is evicted, then omitted, and then back.
    for is_refused in [true, true, false] {
        for seen in [None, Some(dot)] {
            assert_eq!(till.refuses_delete("/in/session", seen), is_refused);
            assert!(!till.refuses_delete("/in/other", seen));
        }
        till.reconnect(&holder, "/in");
    }
}

#[test]
fn seen_dot_is_refused_if_a_second_rebase_has_discarded_its_manifest() {
    let [holder, _, mut till, ..] = nodes(0);
    till.write("/in/a", lasting("v"));
    let [original, reissue] = [(); 2].map(|()| {
        let dot = till.blocks().pop().unwrap().dot();
        till.reconnect(&holder, "/in");
        dot
    });
    assert!(!till.refuses_delete("/in/a", Some(original)));
    assert!(till.refuses_delete("/in/a", Some(reissue)));
}
