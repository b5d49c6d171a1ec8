//! Rare orders of departures and restrictions, step by step.

use super::*;
use crate::groups::Operation;

impl GroupWorld {
    /// Node 0 and its subscribers with these rights, and strangers up to `nodes`.
    fn founded(nodes: usize, rights: &[Right]) -> Self {
        let mut group = Self::new(nodes, "group share 1e9");
        group.0.groups.is_calm = true;
        for (index, right) in rights.iter().enumerate() {
            group.admit(0, index + 1, *right);
        }
        group.run(10_000);
        group
    }

    fn operate(&mut self, node: NodeId, operation: Operation) {
        assert!(self.0.run_operation(node, operation).is_some());
        self.run(10_000);
    }

    fn remove(&mut self, writer: NodeId, node: NodeId) {
        let peer = self.0.nodes[node].peer;
        let removed = self.0.update_group(writer, |group, host| {
            group.as_mut().unwrap().restrict(peer, Right::Removed, host)
        });
        assert_eq!(removed, Some(Ok(())));
    }

    fn isolate(&mut self, node: NodeId, is_cut: bool) {
        for other in (0..self.0.nodes.len()).filter(|it| *it != node) {
            self.cut(node, other, is_cut);
        }
    }

    fn lists(&self, viewer: NodeId, node: NodeId) -> bool {
        let roster = self.0.groups.group(viewer).unwrap().roster();
        roster.subscribers().contains_key(&self.0.nodes[node].peer)
    }
}

#[test]
fn writers_that_each_believe_the_other_has_left_converge() {
    let mut group = GroupWorld::founded(3, &[Right::Write; 2]);
    group.operate(1, Operation::Unsubscribe);
    group.operate(2, Operation::Unsubscribe);
    group.isolate(2, true);
    group.operate(1, Operation::Resume);
    group.isolate(0, true);
    group.operate(2, Operation::Resume);
    group.put(1);
    group.put(2);
    group.run(10_000);
    assert!(!group.lists(1, 2) && !group.lists(2, 1) && !group.is_equal(1..3));

    group.cut(1, 2, false);
    group.run(330_000);
    assert!(group.lists(1, 2) && group.lists(2, 1) && group.is_equal(1..3));
}

#[test]
fn reader_undoes_refused_blocks_once_the_writer_that_it_names_as_split_off_is_removed() {
    let mut group = GroupWorld::founded(5, &[Right::Write]);
    group.isolate(1, true);
    group.remove(1, 0);
    group.admit(0, 2, Right::Write);
    group.admit(0, 3, Right::Read);
    group.admit(0, 4, Right::Write);
    group.run(10_000);
    group.remove(2, 0);
    group.isolate(0, true);
    group.run(10_000);

    group.isolate(2, true);
    group.remove(2, 4);
    group.put(4);
    group.run(10_000);
    group.isolate(4, true);
    group.cut(2, 3, false);
    group.run(60_000);
    assert!(
        !group.lists(3, 4) && !group.is_equal(2..4),
        "writer 1 is absent"
    );

    group.cut(1, 2, false);
    group.cut(1, 3, false);
    group.run(60_000);
    assert!(group.lists(3, 1) && !group.lists(1, 3) && !group.is_equal(2..4));
    let has_followed = (0..60).any(|_| {
        group.run(1_000);
        group.0.follow_split_advice(3).is_some()
    });
    assert!(has_followed);
    group.run(30_000);
    assert!(group.is_equal(2..4));
}
