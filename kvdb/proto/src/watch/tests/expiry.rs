//! Events for values that expire.

use super::*;
use crate::limits::{MAX_WATCH_KEYS, WATCH_EXPIRY_INTERVAL_MS};

impl Node {
    pub(super) fn put_for(
        &mut self,
        keys: impl IntoIterator<Item = impl AsRef<str>>,
        ms: u64,
    ) -> Vec<Block> {
        let change = Change::Put {
            value: "x".into(),
            expiry: Expiry::at_unix_ms(self.now.0 + ms),
        };
        let ops = keys
            .into_iter()
            .map(|at| LocalOp::new(key(at.as_ref()), change.clone()));
        self.write_ops(ops.collect())
    }

    fn delete_expired(&mut self) {
        let due = crate::expiry::due(&self.engine.store().view(&id()).unwrap(), self.now).unwrap();
        assert!(!self.write_ops(due.ops).is_empty());
    }
}

#[test]
fn expiry_is_reported_once_and_on_time() {
    let mut node = Node::new(1);
    node.put_for(["/a/gone"], 0);
    node.put_for(["/a/old", "/b/outside"], 1_000);
    let mut watcher = node.watcher("/a").expiring_after(NOW);
    assert!(node.told(&mut watcher).is_empty());
    node.put_for(["/a/new", "/a/renewed"], 500);
    node.put("/a/renewed", "stays");
    assert_eq!(node.told(&mut watcher), ["/a/new=x", "/a/renewed=stays"]);
    for (ms, event) in [(500, "/a/new-"), (1_000, "/a/old-")] {
        node.now.0 = NOW.0 + ms - 1;
        assert!(node.told(&mut watcher).is_empty());
        node.now.0 += 1;
        assert_eq!(node.told(&mut watcher), [event]);
    }
    node.delete_expired();
    assert_eq!(node.told(&mut watcher), ["/a/gone-"]);
    node.now = watcher.deadline().unwrap();
    assert!(node.told(&mut watcher).is_empty());
    assert_eq!(watcher.deadline(), None);
}

#[test]
fn only_the_winners_expiry_is_an_event() {
    let mut node = Node::new(1);
    let mut watcher = node.watcher("/").expiring_after(NOW);
    node.put_for(["/k"], 2_000);
    assert_eq!(node.told(&mut watcher), ["/k=x"]);
    for (seed, ms) in [(2, 1_000), (3, 3_000)] {
        let mut loser = Node::new(seed);
        loser.now.0 -= 1;
        node.receive(loser.put_for(["/k"], ms));
    }
    for events in [&[][..], &["/k=x"], &["/k-"]] {
        node.now.0 += 1_000;
        assert_eq!(node.told(&mut watcher), events);
    }
}

#[test]
fn mass_expiry_reports_each_key_once() {
    let mut node = Node::new(1);
    let count = 2 * MAX_WATCH_KEYS + 7;
    node.put_for((0..count).map(|n| format!("/{n}")), 1_000);
    let mut map = node.list();
    let mut watcher = node.watcher("/").expiring_after(NOW);
    node.now.0 += 1_000;
    let events = node.events(&mut watcher);
    apply(&mut map, &events);
    assert_eq!((events.len(), map.len()), (count, 0));
}

#[test]
fn expiry_is_reported_after_the_clock_was_set_back() {
    let mut node = Node::new(1);
    let mut watcher = node.watcher("/").expiring_after(NOW);
    assert!(node.told(&mut watcher).is_empty());
    node.now.0 -= 60_000;
    node.put_for(["/k"], 1_000);
    assert_eq!(node.told(&mut watcher), ["/k=x"]);
    node.now.0 += 1_000;
    assert_eq!(node.told(&mut watcher), ["/k-"]);
}

#[test]
fn values_that_a_corrected_clock_revives_are_reported() {
    let mut node = Node::new(1);
    let count = 2 * MAX_WATCH_KEYS + 7;
    node.put_for((0..count).map(|n| format!("/{n}")), 1_000);
    node.put_for(["/never-expired"], 9_000);
    node.now.0 += 2_000;
    let mut map = node.list();
    let mut watcher = node.watcher("/").expiring_after(node.now);
    assert!(node.told(&mut watcher).is_empty());
    for ms in [0, 1_000] {
        node.now.0 = NOW.0 + ms;
        let events = node.events(&mut watcher);
        apply(&mut map, &events);
        assert_eq!((events.len(), &map), (count, &node.list()));
    }
}

#[test]
fn events_reproduce_the_listing_while_values_expire_and_the_clock_steps_back() {
    use rand::{RngExt as _, SeedableRng as _};
    let mut random = rand::rngs::SmallRng::seed_from_u64(5);
    let mut nodes = [Node::new(1), Node::new(2)];
    let mut watcher = nodes[0].watcher("/").expiring_after(NOW);
    let mut map = BTreeMap::new();
    for step in 0..400 {
        let [node, peer] = &mut nodes;
        node.now.0 += WATCH_EXPIRY_INTERVAL_MS;
        peer.now.0 = node.now.0 - 1_000;
        let at = format!("/{}", random.random_range(0..4));
        let ms = random.random_range(0..4_000);
        match random.random_range(0..7) {
            0 | 1 => drop(node.put_for([at], ms)),
            2 | 3 => node.receive(peer.put_for([at], ms)),
            4 => drop(node.write(&[(&at, None)])),
            5 => {
                node.now.0 -= ms / 2;
                apply(&mut map, &node.events(&mut watcher));
            }
            _ => {
                let resumed = node.resume(watcher.token().unwrap()).unwrap();
                watcher = resumed.expiring_after(WallTime(0));
                watcher.report_revived(node.now);
                node.now.0 -= ms / 4;
                apply(&mut map, &node.events(&mut watcher));
            }
        }
        if random.random_bool(0.5) {
            apply(&mut map, &node.events(&mut watcher));
            assert_eq!(map, node.list(), "step {step}");
        }
    }
}

#[test]
fn token_stays_behind_until_all_revived_values_are_reported() {
    let mut node = Node::new(1);
    let count = 2 * MAX_WATCH_KEYS + 7;
    node.put_for((0..count).map(|n| format!("/{n}")), 1_000);
    node.now.0 += 1_000;
    let mut watcher = node.watcher("/").expiring_after(node.now);
    assert!(node.told(&mut watcher).is_empty());
    let before = watcher.position().revision;
    node.now = NOW;
    node.put("/later", "x");
    let mut events = node.events(&mut watcher);
    assert!(events.pop().unwrap().token.unwrap().revision() > before);
    assert_eq!(events.len(), count);
    assert!(
        events
            .iter()
            .filter_map(|it| it.token)
            .all(|it| it.revision() == before)
    );
}

#[test]
fn values_that_expire_together_end_one_batch() {
    let count = 2 * MAX_WATCH_KEYS + 1;
    let mut node = Node::new(1);
    node.put_for((0..count).map(|number| format!("/a/{number}")), 1_000);
    let mut watcher = node.watcher("/a").expiring_after(NOW);
    node.now.0 += 1_000;
    let view = node.engine.store().view(&id()).unwrap();
    let mut reported = watcher.read(&view, node.now).unwrap().len();
    while !watcher.has_whole_batches() {
        reported += watcher.read(&view, node.now).unwrap().len();
    }
    assert_eq!(reported, count);
}
