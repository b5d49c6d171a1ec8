//! The model of eviction. Replicas evict at any time, while any node renews, shortens and deletes values. In the end, each value that
//! has not expired exists once, no deleted value exists, and nothing is set aside.

use crdt::VersionVector;
use kvdb_proto::clock::internal::Elapsed;
use kvdb_proto::engine::internal::Space;
use kvdb_proto::engine::machine::Work;
use kvdb_proto::internal::{CopyRecord, Survey};

use super::*;

/// The time of each eviction. A [`put`] has expired by then.
const HORIZON: WallTime = WallTime(6_000);

fn lasting(value: &str) -> Action {
    Action::Put(value.to_owned().into(), None.into())
}

impl Node {
    fn record(&self) -> Option<CopyRecord> {
        CopyRecord::all(&self.records).unwrap().remove(&DB)
    }

    /// Evicts on a full disk, after an expired put that makes this worthwhile.
    fn evict(&mut self, confirmed: VersionVector, grant: &str) {
        self.evict_at(confirmed, grant, Some(HORIZON));
    }

    fn evict_at(&mut self, confirmed: VersionVector, grant: &str, now: Option<WallTime>) {
        self.write("/in/garbage", put(&"x".repeat(70_000)));
        let mut record = self
            .record()
            .unwrap_or_else(|| CopyRecord::new("shop".parse().unwrap(), 0));
        record.site = site();
        Update::new(&self.records, *DB).commit(&record).unwrap();
        let space = Space::default().measured(30 << 20, 64 << 20);
        let survey = Survey {
            record,
            scope: scope(grant),
            confirmed,
            space,
            set_aside: 0,
        };
        let mut evictor = survey
            .run(&self.view(), now.map(Elapsed::until), 0)
            .unwrap()
            .unwrap();
        loop {
            let work = evictor.next_work(&self.view(), &self.records, &[self.number; 32]);
            match work.unwrap() {
                Some(Work::Write { ops, .. }) => {
                    _ = self.batch(None, Write::from_local(ops, None).ops);
                }
                Some(Work::Truncate { .. }) => self.compact(),
                Some(_) => {}
                None => return,
            }
        }
    }
}

fn check_history(seed: u64) {
    let (random, mut nodes) = (&mut StdRng::seed_from_u64(!seed), nodes(seed));
    let mut model = Model::default();
    for step in 0..random.random_range(10..90) {
        let [a, b] = [0, 1].map(|it| nodes[it].replica.vv());
        let confirmed = a.iter().map(|(id, seq)| (id, seq.min(b.get(&id))));
        let chosen = [(); 2].map(|()| random.random_range(0..5));
        let Ok([node, other]) = nodes.get_disjoint_mut(chosen) else {
            continue;
        };
        let (is_replica, meets_holder) = (node.number >= HOLDERS, other.number < HOLDERS);
        node.now = WallTime(1_000 + 2 * step);
        match random.random_range(0..16) {
            0..4 => model.write(node, step, random),
            4 | 5 => {
                let key = *["/in/all/a", "/in/all/b", "/out/a"].choose(random).unwrap();
                node.write(key, touch(9_000));
                model.touched(node, key);
            }
            6 | 7 if is_replica => node.evict(confirmed.collect(), "/"),
            8..11 if is_replica && meets_holder => assert_eq!(node.rebase(other, "/"), []),
            _ if other.record().is_none() && (meets_holder || node.record().is_none()) => {
                node.pull(other);
                node.release_deletes("/");
            }
            _ => {}
        }
    }
    let [holder, _, tills @ ..] = &mut nodes;
    for till in tills.iter_mut().filter(|it| it.record().is_some()) {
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
    (0..std::env::var("SEEDS").map_or(300, |it| it.parse().unwrap())).for_each(check_history);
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
            assert_eq!(till.record().unwrap().dropped, round);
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
        assert_eq!(till.record().unwrap().eviction.unwrap().released, released);
    }
}

#[test]
fn replica_without_a_time_evicts_no_later_expiries() {
    let [holder, _, mut till, ..] = nodes(0);
    till.write("/in/a", put("perhaps live"));
    // The history is still worth evicting.
    till.write("/in/b", lasting(&"x".repeat(200_000)));
    till.write("/in/b", lasting("live"));
    till.evict_at(holder.replica.vv(), "/in", None);
    assert!(till.values().iter().any(|it| it == "perhaps live"));
}
