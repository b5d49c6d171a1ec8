//! The model: two replicas of a site write offline and then rebase in turn. Within the grant, the fleet must end as if it had
//! merged their blocks, and outside it unchanged.

use crdt::testing::{FakeSigner, MemoryStore, Rig};
use crdt::{DatabaseId, Effect, Expiry, LocalOp, Prefix, Store as _, Terms, WallTime};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;
use crate::edge::image::{decode_excluded, encode_excluded, write_image};
use crate::edge::scope::Scope;
use crate::edge::unsent::{obstacles, unsent_writes};

const DB: DatabaseId = DatabaseId([7; 32]);
const SIGNER: FakeSigner = FakeSigner([1; 32]);

type Values = BTreeMap<Key, Vec<(Option<Bytes>, Stamp, Option<Expiry>)>>;

fn scope() -> Scope {
    Scope::new(b"shop", [Prefix::parse("/in").unwrap()].into())
}

struct Node(Rig<MemoryStore>);

impl Node {
    fn new(random: &mut StdRng) -> Self {
        let mut store = MemoryStore::with_values_apart_above(8);
        store.create(DB);
        let mut rig = Rig::new(store);
        rig.draw_from(random.random::<u64>() >> 2);
        rig.open(DB);
        Self(rig)
    }

    fn view(&self) -> impl View {
        self.0.store.view(&DB).unwrap()
    }

    fn merged(&self) -> crdt::VersionVector {
        self.view().state().unwrap().merged()
    }

    fn pull(&mut self, from: &Self) {
        self.0.deliver(DB, from.0.blocks(DB).to_vec());
    }

    fn write(&mut self, key: &str, value: Option<&str>) -> Vec<Effect> {
        let put = |it: &str| Change::Put {
            value: it.to_owned().into(),
            expiry: None,
        };
        let op = LocalOp::new(key.parse().unwrap(), value.map_or(Change::Tombstone, put));
        self.0.write(DB, None, vec![op])
    }

    fn write_any(&mut self, random: &mut StdRng) {
        let mut op = |_| {
            let key = ["/in/a", "/in/b", "/in/c", "/out/a", "/inn"][random.random_range(0..5)];
            let (key, value) = (
                key.parse().unwrap(),
                random.random::<u32>().to_string().into(),
            );
            let put = Change::Put {
                value,
                expiry: None,
            };
            let beside = Some(Box::new(Terms {
                condition: None,
                seen: Some(Vec::new()),
            }));
            match random.random_range(0..6) {
                0 => LocalOp::new(key, Change::Tombstone),
                1 => LocalOp::touch(key, Expiry::at_unix_ms(random.random_range(5_000..9_000))),
                2 => LocalOp {
                    terms: beside,
                    ..LocalOp::new(key, put)
                },
                _ => LocalOp::new(key, put),
            }
        };
        self.0.write(DB, None, (0..2).map(&mut op).collect());
    }

    fn values(&self, within: bool) -> Values {
        let (view, mut all) = (self.view(), Values::new());
        for row in view.scan(KeyRange::stored(), Order::Ascending, Projection::Rows) {
            let (key, row) = row.unwrap();
            for it in row
                .siblings()
                .iter()
                .filter(|_| scope().covers(&key) == within)
            {
                let values = all.entry(key.clone()).or_default();
                values.push((
                    crate::list::value(&view, &key, it).ok(),
                    it.stamp,
                    it.expiry,
                ));
                values.sort();
            }
        }
        all
    }

    /// Reissues another node's writes here, and returns the excluded ones.
    fn rebase(&mut self, old: &Self, random: &mut StdRng) -> Vec<ExcludedWrite> {
        self.rebase_within(scope(), old, random)
    }

    fn rebase_within(
        &mut self,
        scope: Scope,
        old: &Self,
        random: &mut StdRng,
    ) -> Vec<ExcludedWrite> {
        let header = Header {
            database: DB,
            number: 0,
            scope,
            site: [SIGNER.0].into(),
            writers: old.view().state().unwrap().vv,
        };
        let (mut image, mut excluded) = (Vec::new(), Vec::new());
        write_image(&header, &old.view(), &mut |it| {
            image.push(it);
            Ok(())
        })
        .unwrap();
        let header = Header::decode(image.remove(0)).unwrap();
        let chunks = || image.iter().cloned().map(Ok);
        loop {
            let bytes = random.random_range(0..8_000);
            let env = &mut Env {
                now: WallTime(0),
                signer: &SIGNER,
                random: &mut || random.random(),
            };
            let mut blocks = Rebase::new(&header, &self.view())
                .unwrap()
                .next_blocks(chunks(), bytes, env)
                .unwrap();
            if blocks.is_empty() {
                break;
            }
            assert!(blocks.iter().all(|it| header.scope.permits(it)));
            // A crash loses the rest.
            blocks.truncate(random.random_range(1..=blocks.len()));
            self.0.deliver(DB, blocks);
        }
        let report = &mut |it| decode_excluded(encode_excluded(&it)).map(|it| excluded.push(it));
        Rebase::new(&header, &self.view())
            .unwrap()
            .excluded(chunks(), report)
            .unwrap();
        excluded
    }
}

#[test]
fn rebases_equal_a_merge_within_the_grant_and_report_the_rest() {
    for seed in 0..400 {
        let random = &mut StdRng::seed_from_u64(seed);
        let [mut fleet, mut a, mut b, mut merged] = [(); 4].map(|()| Node::new(random));
        for step in 0..random.random_range(0..30) {
            match random.random_range(0..9) {
                0 => fleet.write_any(random),
                1 | 2 => a.write_any(random),
                3 | 4 => b.write_any(random),
                5 => a.pull(&b),
                6 => b.pull(&a),
                7 if step < 12 => fleet.pull(&a),
                _ => a.pull(&fleet),
            }
        }
        let (outside, sent) = (fleet.values(false), fleet.merged());
        merged.pull(&fleet);
        for till in [&mut a, &mut b] {
            merged.pull(till);
            if random.random() {
                till.pull(&fleet);
            }
            let excluded = fleet.rebase(till, random);
            assert!(
                !excluded.iter().any(|it| scope().covers(&it.key)),
                "seed {seed}"
            );
            assert_eq!(fleet.values(true), merged.values(true), "seed {seed}");
            assert_eq!(fleet.values(false), outside, "seed {seed}");
            let report = &mut |it: ExcludedWrite| {
                let is_new = outside.values().flatten().all(|old| old.0 != it.value);
                let is_due = it.value.is_some() && is_new && !scope().covers(&it.key);
                assert!(!is_due || excluded.contains(&it), "seed {seed}: {it:?}");
                Ok(())
            };
            unsent_writes(&till.view(), &till.merged(), &sent, report).unwrap();
        }
        for key in fleet.values(true).keys() {
            fleet.write(key.as_str(), None);
        }
        fleet.rebase(&a, random);
        assert_eq!(
            fleet.values(true),
            Values::new(),
            "seed {seed}: a deleted value has returned"
        );
    }
}

#[test]
fn excluded_or_compacted_block_is_an_obstacle_once_the_rest_is_sent() {
    let random = &mut StdRng::seed_from_u64(0);
    let [mut fleet, mut till] = [(); 2].map(|()| Node::new(random));
    let count = |till: &Node, fleet: &Node| {
        obstacles(&till.view(), &till.merged(), &fleet.merged(), &scope())
            .unwrap()
            .len()
    };
    fleet.write("/out/price", Some("3"));
    till.pull(&fleet);
    till.write("/in/1", Some("a"));
    let permitted = till.0.blocks(DB).to_vec();
    till.write("/out/price", None);
    assert_eq!(count(&till, &fleet), 0);
    fleet.0.deliver(DB, permitted);
    assert_eq!(count(&till, &fleet), 1);
    assert_eq!(
        fleet.rebase(&till, random),
        [ExcludedWrite::of(&"/out/price".parse().unwrap(), None)]
    );
    fleet.pull(&till);
    till.write("/in/2", Some("b"));
    assert_eq!(count(&till, &fleet), 0);
    till.0.truncate(DB, 9, 9);
    assert_eq!(count(&till, &fleet), 1);
}

#[test]
fn block_may_record_only_its_own_sites_requests() {
    let (mut till, id) = (Node::new(&mut StdRng::seed_from_u64(0)), RequestId([5; 16]));
    let other = Scope::new(b"other", scope().prefixes);
    let permitted = [id, other.request(id), scope().request(id)].map(|request| {
        let put = Change::Put {
            value: Bytes::new(),
            expiry: None,
        };
        till.0.write(
            DB,
            Some(request),
            vec![LocalOp::new("/in/a".parse().unwrap(), put)],
        );
        scope().permits(till.0.blocks(DB).last().unwrap())
    });
    assert_eq!(permitted, [false, false, true]);
}

#[test]
fn value_that_an_earlier_rebase_left_out_under_another_grant_is_reported() {
    let random = &mut StdRng::seed_from_u64(0);
    let [mut fleet, mut till] = [(); 2].map(|()| Node::new(random));
    till.write("/in/a/1", Some("a"));
    till.write("/in/b/1", Some("b"));
    let narrow = Scope::new(b"shop", [Prefix::parse("/in/a").unwrap()].into());
    let excluded = fleet.rebase_within(narrow, &till, random);
    assert_eq!((excluded.len(), fleet.rebase(&till, random)), (1, excluded));
}

#[test]
fn restored_fleet_gets_the_delete_of_a_members_value_and_no_export_of_a_returned_one() {
    let random = &mut StdRng::seed_from_u64(0);
    let [mut fleet, mut a, mut b] = [(); 3].map(|()| Node::new(random));
    let foreign = |nonce, key: &str| {
        let change = Change::Put {
            value: "v".into(),
            expiry: None,
        };
        let ops = vec![Op {
            key: key.parse().unwrap(),
            change,
            superseded: Vec::new(),
            kept: Vec::new(),
        }];
        let author = Author {
            public_key: [2; 32],
            nonce,
        };
        let draft = Draft {
            database: DB,
            author,
            seq: 1,
            stamp: Stamp(1),
            parents: Vec::new(),
            ops,
            answers: Vec::new(),
        };
        Block::seal(draft, &FakeSigner([2; 32])).unwrap()
    };
    a.0.deliver(
        DB,
        vec![foreign(1 << 40, "/in/a"), foreign(1 << 50, "/out/a")],
    );
    b.pull(&a);
    b.write("/in/a", None);
    fleet.0.deliver(DB, vec![foreign((1 << 50) + 1, "/out/a")]);
    assert_eq!(
        (fleet.rebase(&a, random), fleet.values(true).len()),
        (vec![], 1)
    );
    assert_eq!(
        (fleet.rebase(&b, random), fleet.values(true).len()),
        (vec![], 0)
    );
}
