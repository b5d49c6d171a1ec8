//! The ordered stream of one read. It stalls while its path is cut and breaks with its connection.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;

use bytes::Bytes;

use crate::net::ConnId;
use crate::observe::NodeId;
use crate::time::Time;
use crate::world::World;

/// A message, and when it arrives.
#[derive(Debug)]
struct TimedMessage {
    arrival: Time,
    message: Bytes,
}

type Queue = Rc<RefCell<VecDeque<TimedMessage>>>;

#[derive(Debug)]
pub(super) struct StreamEnd {
    pub(super) node: NodeId,
    remote: NodeId,
    /// `None` within one member.
    conn: Option<ConnId>,
    inbox: Queue,
    outbox: Queue,
}

impl StreamEnd {
    /// The ends at `from` and `to`; `None` without a connection.
    pub(super) fn pair(world: &World, from: NodeId, to: NodeId) -> Option<(Self, Self)> {
        let conn = if from == to {
            None
        } else {
            Some(world.net.conns_of(from, to).next()?.0)
        };
        let near = Self {
            node: from,
            remote: to,
            conn,
            inbox: Queue::default(),
            outbox: Queue::default(),
        };
        let far = Self {
            node: to,
            remote: from,
            conn,
            inbox: Rc::clone(&near.outbox),
            outbox: Rc::clone(&near.inbox),
        };
        Some((near, far))
    }

    pub(super) fn send(&self, world: &mut World, message: Bytes) {
        let arrival = match self.conn.and(world.net.path(self.node, self.remote)) {
            Some(path) => path.send(world.now, message.len(), &mut world.random).1,
            None => world.now,
        };
        self.outbox
            .borrow_mut()
            .push_back(TimedMessage { arrival, message });
        world.wake_reads(self.remote, arrival);
    }

    pub(super) fn receive(&self, world: &World) -> Option<Bytes> {
        let stalled = world.net.is_cut(self.remote, self.node)
            || world.nodes.get(self.node)?.reads_blocked_until > world.now;
        let mut inbox = self.inbox.borrow_mut();
        if inbox.front()?.arrival > world.now || (stalled && self.conn.is_some()) {
            return None;
        }
        inbox.pop_front().map(|it| it.message)
    }

    pub(super) fn is_broken(&self, world: &World) -> bool {
        let mut conns = world.net.conns_of(self.node, self.remote);
        self.conn
            .is_some_and(|own| !conns.any(|(conn, _)| conn == own))
    }

    /// Whether the other end was dropped. Only holders may use this: a requester must detect failures through the network.
    pub(super) fn is_abandoned(&self) -> bool {
        Rc::strong_count(&self.inbox) == 1
    }
}
