//! The model of add-only grants. A thief has a till's key and writers, and sends any blocks. No receipt may be lost, and none may be
//! hidden by a holder that has it.

use crdt::{Answer, Key, Op, Stamp, WriteRefusal};

use super::*;

const GRANT: &str = "/stock +/receipts";

impl Node {
    /// Takes a replica's block as a member does.
    fn judge(&mut self, mut block: Block, grant: &str) {
        if scope(grant).permits(&block) {
            block.only_adding(&scope(grant).add_only);
            self.deliver(vec![block]);
        }
    }

    fn judge_all(&mut self, till: &Self, grant: &str) {
        till.blocks()
            .into_iter()
            .for_each(|it| self.judge(it, grant));
    }

    fn granted(&mut self, id: u64, ops: &[(&str, Action)]) -> Result<OpOutcome, WriteRefusal> {
        let op =
            |(key, action): &(&str, Action)| WriteOp::new(key.parse().unwrap(), action.clone());
        let write = Write {
            request: request(id),
            ops: ops.iter().map(op).collect(),
            origin: Origin::Edge,
            add_only: scope(GRANT).add_only,
            ..Write::default()
        };
        let writes = vec![QueuedWrite {
            token: Token(0),
            write,
        }];
        let ((), effects) = self.turn(|replica, env, view, turn| {
            replica.handle_writes(writes, env, view, turn).unwrap();
        });
        let outcome = |effect| match effect {
            Effect::Written { mut outcome, .. } => outcome.ops.pop().map(Ok),
            Effect::Refused { refusal, .. } => Some(Err(refusal)),
            _ => None,
        };
        effects.into_iter().find_map(outcome).unwrap()
    }

    fn obstacles(&self, holder: &Self) -> Vec<Dot> {
        let merged = self.replica.vv();
        let fleet = holder.replica.vv();
        obstacles(&self.view(), &merged, &fleet, &scope(GRANT)).unwrap()
    }

    /// Rebases, and returns the excluded values.
    fn set_aside(&mut self, holder: &Self) -> Vec<Bytes> {
        let excluded = self.rebase(holder, GRANT).into_iter();
        excluded.filter_map(|it| it.value).collect()
    }

    fn dots(&self, key: &Key) -> Vec<Dot> {
        self.view().row(key).unwrap().dots().collect()
    }
}

/// A block that a holder can merge next. It is the till's writer's, or a new writer's.
fn forge(
    holder: &Node,
    till: &Node,
    receipts: &[(Key, Dot)],
    random: &mut StdRng,
) -> Option<Block> {
    let (key, dot) = receipts.choose(random)?.clone();
    let stolen = till.replica.writer()?.0;
    let author = Author {
        nonce: *[stolen.nonce, 1, 2, random.random_range(3..1 << 40)].choose(random)?,
        ..stolen
    };
    let seq = holder.replica.vv().get(&author.replica(&DB)) + 1;
    let change = Change::Put {
        value: "forged".into(),
        expiry: None,
    };
    let mut op = Op {
        key: [key.clone(), "/stock/a".parse().ok()?]
            .choose(random)?
            .clone(),
        change,
        superseded: Vec::new(),
        kept: Vec::new(),
    };
    let mut stamp = Stamp(u64::MAX >> 2);
    let mut answers = Vec::new();
    match random.random_range(0..7) {
        0 => op.superseded.push(dot),
        1 => {
            op.change = Change::Tombstone;
            op.superseded = vec![dot];
        }
        2 => {
            op = Op::touching(
                key,
                vec![dot],
                Touch {
                    generation: 9_000,
                    expiry: Expiry::at_unix_ms(1),
                },
            );
        }
        3 => {
            let prefixes = scope(["/", "/receipts", "/stock", "+/"].choose(random)?).prefixes;
            let is_carried = random.random();
            op = Manifest::op(&prefixes, &[ListedOriginal { dot, is_carried }]);
            stamp = Manifest::STAMP;
        }
        4 | 5 => {
            let original = till.blocks().into_iter().find(|it| it.dot() == dot)?;
            stamp = Stamp(original.stamp().0 + 1);
            answers.push(Answer {
                request: original.answers().first()?.request,
                ops: Vec::from_iter(random.random::<bool>().then_some(0)),
            });
        }
        _ => {}
    }
    let draft = Draft {
        database: *DB,
        author,
        seq,
        stamp,
        parents: Vec::new(),
        ops: vec![op],
        answers,
    };
    Block::seal(draft, &FakeSigner([till.number; 32])).ok()
}

/// Returns the number of receipts that were lost, changed or hidden.
fn theft(seed: u64, grant: &str) -> usize {
    let [mut first, mut second, mut till, ..] = nodes(seed);
    let mut random = StdRng::seed_from_u64(seed);
    let mut receipts = Vec::new();
    for number in 0..4 {
        let key = format!("/receipts/{number}");
        let ops = [("/stock/a", put("1")), (&*key, put("paid"))];
        till.granted(number, &ops[random.random_range(0..2)..])
            .unwrap();
        let key = key.parse().unwrap();
        let dot = till.dots(&key)[0];
        receipts.push((key, dot));
    }
    first.judge_all(&till, GRANT);
    let before = first.entries("/receipts");
    let known = random.random_range(0..=receipts.len());
    second.fetch(&first, known);
    for _ in 0..12 {
        let holder = [&mut first, &mut second]
            .into_iter()
            .nth(random.random_range(0..2))
            .unwrap();
        // Two blocks with one dot are a fault of their own, which the quarantine reports.
        let is_fork = |block: &Block| till.replica.covers(&block.dot());
        if let Some(block) = forge(holder, &till, &receipts, &mut random).filter(|it| !is_fork(it))
        {
            holder.judge(block, grant);
        }
    }
    for _ in 0..3 {
        first.pull(&second);
        second.pull(&first);
    }
    let is_harmed = |holder: &Node, (index, (key, dot)): (usize, &(Key, Dot))| {
        let dots = holder.dots(key);
        !dots.contains(dot) || (index < known && dots.len() > 1)
    };
    let harmed = |holder: &Node| {
        let kept = holder.entries("/receipts");
        let changed = before.len() - kept.iter().filter(|it| **it == before[0]).count();
        changed
            + receipts
                .iter()
                .enumerate()
                .filter(|it| is_harmed(holder, *it))
                .count()
    };
    harmed(&first) + harmed(&second)
}

#[test]
fn stolen_till_cannot_remove_or_hide_a_receipt() {
    for seed in 0..500 {
        assert_eq!(theft(seed, GRANT), 0, "seed {seed}");
    }
    assert!((0..20).all(|seed| theft(seed, "/") > 0));
}

#[test]
fn till_refuses_all_but_new_keys_and_recognises_retries() {
    let [mut holder, _, mut till, ..] = nodes(0);
    let sale = [("/stock/a", put("1")), ("/receipts/1", put("paid"))];
    assert_eq!(till.granted(1, &sale), Ok(OpOutcome::Put));
    assert_eq!(till.granted(1, &sale), Ok(OpOutcome::Repeated));
    for (id, action) in (2..).zip([put("void"), Action::Delete, touch(1)]) {
        let refusal = till.granted(id, &[("/stock/b", put("2")), ("/receipts/1", action)]);
        assert!(matches!(refusal, Err(WriteRefusal::AddOnly { .. })));
    }
    holder.judge_all(&till, GRANT);
    assert_eq!(holder.values(), ["1", "paid"]);
}

#[test]
fn receipt_whose_key_is_taken_is_set_aside_unless_it_is_equal() {
    for seed in 0..20 {
        let [mut holder, _, mut till, mut other, _] = nodes(seed);
        let add = |key, value| [(key, put(value))];
        other.granted(1, &add("/receipts/1", "first")).unwrap();
        other
            .granted(2, &add("/receipts/2", "the same long value"))
            .unwrap();
        till.granted(3, &add("/receipts/1", "second")).unwrap();
        till.granted(2, &add("/receipts/2", "the same long value"))
            .unwrap();
        till.granted(4, &add("/receipts/3", "later")).unwrap();
        till.granted(5, &[("/receipts/4", put("sale")), ("/stock/a", put("1"))])
            .unwrap();
        let stamp = |node: &Node| {
            node.view()
                .row(&"/receipts/3".parse().unwrap())
                .unwrap()
                .siblings()[0]
                .stamp
        };
        let original = stamp(&till);
        assert_eq!(till.obstacles(&holder), []);

        holder.judge_all(&other, GRANT);
        holder.judge_all(&till, GRANT);
        till.pull(&holder);
        assert_eq!(holder.values(), ["first", "the same long value"]);
        assert_eq!(till.obstacles(&holder).len(), 1);

        assert_eq!(till.set_aside(&holder), ["second"]);
        assert_eq!(
            till.granted(4, &add("/receipts/3", "later")),
            Ok(OpOutcome::Repeated)
        );
        holder.judge_all(&till, GRANT);
        assert_eq!(holder.replica.vv(), till.replica.vv());
        assert_eq!(
            holder.values(),
            ["1", "first", "later", "sale", "the same long value"]
        );
        assert_eq!(stamp(&holder), original);
        assert_eq!(till.release_deletes(GRANT), []);
    }
}

#[test]
fn grant_that_becomes_add_only_keeps_new_receipts_and_sets_changes_aside() {
    let [mut holder, _, mut till, ..] = nodes(0);
    for key in ["/receipts/changed", "/receipts/deleted"] {
        till.write(key, put("old"));
    }
    holder.pull(&till);
    till.write("/receipts/changed", put("new"));
    till.write("/receipts/deleted", Action::Delete);
    till.attempt(request(1), "/receipts/added", put("draft"));
    till.attempt(request(2), "/receipts/added", put("final"));
    holder.judge_all(&till, "+/receipts");
    assert_eq!(till.obstacles(&holder).len(), 1);
    let excluded = till.rebase(&holder, "+/receipts");
    let excluded: Vec<_> = excluded.iter().map(|it| it.key.as_str()).collect();
    assert_eq!(excluded, ["/receipts/changed", "/receipts/deleted"]);
    holder.judge_all(&till, "+/receipts");
    assert_eq!(holder.values(), ["final", "old", "old"]);
}

#[test]
fn late_mate_does_not_return_a_receipt_that_was_deleted_or_corrected() {
    for (seed, is_collision_deleted) in (0..20).flat_map(|seed| [(seed, false), (seed, true)]) {
        let [mut holder, _, mut till, mut mate, _] = nodes(seed);
        holder.write("/receipts/0", put("equal"));
        for (id, value) in (0..).zip(["equal", "archived", "corrected", "kept"]) {
            let key = format!("/receipts/{id}");
            till.granted(id, &[(&key, put(value))]).unwrap();
        }
        mate.pull(&till);
        assert_eq!(till.rebase(&holder, GRANT), []);
        holder.judge_all(&till, GRANT);
        holder.write("/receipts/1", Action::Delete);
        holder.write("/receipts/2", put("right"));
        if is_collision_deleted {
            holder.write("/receipts/0", Action::Delete);
        }
        let expected = holder.values();

        holder.judge_all(&mate, GRANT);
        mate.pull(&holder);
        assert_eq!(mate.obstacles(&holder).len(), 1);
        assert_eq!(mate.set_aside(&holder), ["corrected"]);
        holder.judge_all(&mate, GRANT);
        assert_eq!(
            (holder.values(), mate.values()),
            (expected.clone(), expected)
        );
    }
}

#[test]
fn equal_receipt_is_set_aside_if_the_fleets_expires_sooner() {
    let [mut holder, _, mut till, ..] = nodes(0);
    holder.write("/receipts/1", put("equal"));
    let lasting = Action::Put("equal".into(), None.into());
    till.granted(1, &[("/receipts/1", lasting)]).unwrap();
    assert_eq!(till.rebase(&holder, GRANT).len(), 1);
}

#[test]
fn manifest_of_another_site_cannot_make_a_till_drop_a_receipt() {
    let [mut holder, _, mut till, ..] = nodes(0);
    till.granted(1, &[("/receipts/1", put("paid"))]).unwrap();
    let draft = Draft {
        database: *DB,
        author: Author {
            public_key: [9; 32],
            nonce: 1,
        },
        seq: 1,
        stamp: Manifest::STAMP,
        parents: Vec::new(),
        ops: vec![Manifest::op(
            &BTreeSet::new(),
            &[ListedOriginal {
                dot: till.blocks()[0].dot(),
                is_carried: false,
            }],
        )],
        answers: Vec::new(),
    };
    holder.judge(Block::seal(draft, &FakeSigner([9; 32])).unwrap(), GRANT);
    till.pull(&holder);
    assert_eq!(till.obstacles(&holder).len(), 1);
    assert_eq!(till.set_aside(&holder), ["paid"]);
}

#[test]
fn mates_that_both_rebase_deliver_a_receipt_once_and_both_keep_the_one_that_collided() {
    for (seed, has_rebased) in (0..20).flat_map(|seed| [(seed, false), (seed, true)]) {
        let [mut holder, _, mut till, mut mate, _] = nodes(seed);
        holder.write("/receipts/0", put("office"));
        let sale = [("/receipts/0", put("sale")), ("/receipts/1", put("new"))];
        till.granted(1, &sale).unwrap();
        mate.pull(&till);
        let mut excluded = Vec::new();
        if has_rebased {
            excluded = till.set_aside(&holder);
        }
        assert_eq!(mate.set_aside(&holder), ["sale"]);
        holder.judge_all(&mate, GRANT);
        assert_eq!(holder.values(), ["new", "office"]);
        holder.write("/receipts/1", Action::Delete);

        holder.judge_all(&till, GRANT);
        till.pull(&holder);
        assert_ne!(till.obstacles(&holder), []);
        excluded.extend(till.set_aside(&holder));
        holder.judge_all(&till, GRANT);
        assert_eq!(excluded, ["sale"]);
        assert_eq!(
            (holder.values(), till.values()),
            (vec!["office".into()], vec!["office".into()])
        );
    }
}

#[test]
fn late_mate_lists_only_undelivered_receipts_after_the_prefix_has_left_the_grant() {
    let [mut holder, _, mut till, mut mate, _] = nodes(0);
    holder.write("/receipts/0", put("equal"));
    for (id, value) in (0..).zip(["equal", "archived", "kept"]) {
        let key = format!("/receipts/{id}");
        till.granted(id, &[(&key, put(value))]).unwrap();
    }
    mate.pull(&till);
    mate.granted(3, &[("/receipts/3", put("unsent"))]).unwrap();
    assert_eq!(till.rebase(&holder, GRANT), []);
    holder.judge_all(&till, GRANT);
    holder.write("/receipts/1", Action::Delete);
    let excluded = mate.rebase(&holder, "/stock");
    let excluded: Vec<_> = excluded.iter().map(|it| it.key.as_str()).collect();
    assert_eq!(excluded, ["/receipts/3"]);
}

#[test]
fn retry_after_a_rebase_does_not_return_an_archived_receipt() {
    for seed in 0..20 {
        let [mut holder, _, mut till, ..] = nodes(seed);
        let sale = [("/receipts/1", put("paid"))];
        till.granted(1, &sale).unwrap();
        assert_eq!(till.rebase(&holder, GRANT), []);
        holder.judge_all(&till, GRANT);
        holder.write("/receipts/1", Action::Delete);
        till.pull(&holder);
        assert_eq!(till.granted(1, &sale), Ok(OpOutcome::Repeated));
    }
}

#[test]
fn till_rebases_again_if_another_has_delivered_its_retried_receipt() {
    for seed in 0..20 {
        let [mut holder, _, mut first, mut second, _] = nodes(seed);
        let sale = [("/receipts/1", put("paid"))];
        for till in [&mut first, &mut second] {
            till.granted(1, &sale).unwrap();
            assert_eq!(till.rebase(&holder, GRANT), []);
        }
        holder.judge_all(&first, GRANT);
        holder.judge_all(&second, GRANT);
        second.pull(&holder);
        let is_permitted = |block: &Block| scope(GRANT).permits(block);
        assert!(second.blocks().iter().all(is_permitted), "seed {seed}");
        assert_eq!(second.obstacles(&holder).len(), 1, "seed {seed}");

        assert_eq!(second.rebase(&holder, GRANT), []);
        holder.judge_all(&second, GRANT);
        assert_eq!(holder.replica.vv(), second.replica.vv());
        assert_eq!(holder.values(), ["paid"]);
    }
}
