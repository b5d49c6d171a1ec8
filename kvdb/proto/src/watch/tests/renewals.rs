//! What touches cost watchers, and the events of touches that arrive late.

use super::*;
use crate::watch::internal::ParkingId;

impl Node {
    fn touch(&mut self, at: &str, ms: u64) -> Vec<Block> {
        let expiry = Expiry::at_unix_ms(self.now.0 + ms);
        self.write_ops(vec![LocalOp::touch(key(at), expiry)])
    }

    fn park(&mut self, watcher: &mut Watcher, number: usize) -> ParkingId {
        assert!(self.told(watcher).is_empty());
        self.idle.park(watcher, &self.recent, number).unwrap()
    }

    fn unpark(&mut self, watcher: &mut Watcher, ticket: ParkingId) {
        self.idle.catch_up(ticket, watcher, &self.recent);
        self.idle.remove(ticket);
    }
}

/// A node whose value `/k` expires in a second, and a renewal that it has not received.
fn lagging() -> (Node, Vec<Block>) {
    let mut node = Node::new(1);
    let mut peer = Node::new(2);
    peer.receive(node.put_for(["/k"], 1_000));
    (node, peer.touch("/k", 9_000))
}

#[test]
fn renewals_cause_no_wake_up_no_read_and_no_buffering() {
    let mut node = Node::new(1);
    node.put_for(["/k"], 1_000);
    let mut watcher = node.watcher("/").expiring_after(NOW);
    let ticket = node.park(&mut watcher, 0);
    let bytes = node.recent.bytes();
    (1_001..1_100).for_each(|ms| drop(node.touch("/k", ms)));
    assert_eq!((node.woken.len(), node.recent.bytes()), (0, bytes));
    let token = node.idle.token(ticket, &watcher, &node.recent);
    assert_eq!(token, node.position().token());
    assert!(!watcher.look(&node.recent) && !watcher.is_due(node.now));
    node.now.0 += 1_099;
    assert_eq!(node.told(&mut watcher), ["/k-"]);
}

#[test]
fn commit_wakes_only_the_watchers_of_its_keys() {
    let mut node = Node::new(1);
    let prefixes = ["/", "/a", "/a/b", "/ab"].map(|it| node.watcher(it));
    let keys = ["/a", "/a/b"].map(|path| node.watcher("/").only(key(path)));
    for (number, mut watcher) in prefixes.into_iter().chain(keys).enumerate() {
        node.park(&mut watcher, number);
    }
    node.put("/a/b", "x");
    assert_eq!(node.woken, [0, 1, 5]);
    // The keys of an unwatched turn are unknown.
    node.engine.set_watched(BTreeSet::new());
    node.put("/z", "x");
    assert_eq!(node.woken, [0, 1, 5, 2, 3, 4]);
}

#[test]
fn parked_watcher_does_not_fall_behind_the_buffer() {
    let mut node = Node::new(1);
    let mut watcher = node.watcher("/a");
    let ticket = node.park(&mut watcher, 0);
    node.put_for((0..400).map(|n| format!("/b/{n:0900}")), 1_000);
    assert!(node.recent.since(0).is_none());
    node.put("/a/1", "x");
    node.put("/a/2", "x");
    node.unpark(&mut watcher, ticket);
    assert_eq!(watcher.position().revision, 1);
    assert_eq!(node.told(&mut watcher), ["/a/1=x", "/a/2=x"]);
}

#[test]
fn shortened_lifetimes_wake_a_watcher_once_per_scan() {
    let mut node = Node::new(1);
    node.put("/k", "x");
    let mut watcher = node.watcher("/").expiring_after(NOW);
    for ms in (1_000..1_020).rev() {
        let ticket = node.park(&mut watcher, 0);
        node.touch("/k", ms);
        node.unpark(&mut watcher, ticket);
    }
    assert_eq!(node.woken, [0]);
    node.now.0 += 1_000;
    assert_eq!(node.told(&mut watcher), ["/k-"]);
}

#[test]
fn expiry_waits_for_a_check_that_began_after_it() {
    for (is_renewed, expected) in [(true, "/k=x"), (false, "/k-")] {
        let (mut node, renewal) = lagging();
        let mut watcher = node.watcher("/").expiring_after(NOW);
        node.now.0 += 2_000;
        let mut read = |node: &Node, checked| {
            let view = node.engine.store().view(&id()).unwrap();
            watcher
                .read_checked(&view, node.now, WallTime(NOW.0 + checked))
                .unwrap()
        };
        let early = read(&node, 999);
        assert!(early.needs_check && early.events.is_empty());
        if is_renewed {
            node.receive(renewal);
        }
        let late = read(&node, 1_000);
        assert!(!late.needs_check);
        assert_eq!(text(&late.events[0].0), expected);
    }
}

#[test]
fn reviving_touch_is_a_put_for_live_listed_and_resumed_watchers() {
    for is_buffered in [true, false] {
        let (mut node, renewal) = lagging();
        let mut live = node.watcher("/").expiring_after(NOW);
        node.now.0 += 2_000;
        assert_eq!(node.told(&mut live), ["/k-"]);
        let listed = node.watcher("/").expiring_after(node.now);
        node.receive(renewal);
        if !is_buffered {
            node.recent.clear();
        }
        let resumed = node.resume(live.token().unwrap()).unwrap();
        for mut watcher in [live, listed, resumed.expiring_after(WallTime(0))] {
            assert_eq!(node.told(&mut watcher), ["/k=x"]);
        }
    }
}

#[test]
fn resumed_watcher_gets_a_put_for_a_value_that_expired_only_elsewhere() {
    let (mut node, renewal) = lagging();
    let token = node.position().token().unwrap();
    node.receive(renewal);
    let mut resumed = node.resume(token).unwrap().expiring_after(WallTime(0));
    assert_eq!(node.told(&mut resumed), ["/k=x"]);
}

#[test]
fn value_that_is_touched_just_after_a_corrected_clock_has_revived_it_is_reported() {
    let mut node = Node::new(1);
    node.put_for(["/k"], 1_000);
    let mut live = node.watcher("/").expiring_after(NOW);
    node.now.0 += 2_000;
    assert_eq!(node.told(&mut live), ["/k-"]);
    let mut listed = node.watcher("/").expiring_after(node.now);
    assert!(node.told(&mut listed).is_empty());
    node.now = NOW;
    assert!(!node.touch("/k", 9_000).is_empty());
    assert_eq!(node.told(&mut live), ["/k=x"]);
    assert_eq!(node.told(&mut listed), ["/k=x"]);
}
