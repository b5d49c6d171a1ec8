//! Faults that stop a process or its disk without an error. They share the [`Kind`](super::Kind) of their closest relative.

use crdt::Durability;
use hoarder_proto::wire::Frame;
use kvdb_proto::engine::internal::Task;
use kvdb_proto::engine::machine::Work;

use super::{FAULTS, Strike};
use crate::fleet::{FleetClient, FleetEvent};
use crate::observe::NodeId;
use crate::time::Time;
use crate::world::{Event, World};

/// How often a hung fsync checks whether it may return.
const RECHECK: Time = Time::ms(100);

/// The steps of a call before which a process can pause, named by their coverage marks.
const STEPS: [&str; 8] = [
    "paused_before_call",
    "paused_before_message",
    "paused_before_read",
    "paused_before_commit",
    "paused_before_replication",
    "paused_before_fsync",
    "paused_after_fsync",
    "paused_before_acknowledgement",
];

/// The step before which a process pauses next, and for how long.
#[derive(Debug, Clone, Copy)]
struct Breakpoint {
    step: &'static str,
    length: Time,
}

/// The stalls of one node.
#[derive(Debug, Default)]
pub(crate) struct Stalls {
    fsync_hangs_until: Time,
    breakpoint: Option<Breakpoint>,
}

fn step_of(event: &Event, turn: &[Task]) -> Option<&'static str> {
    let is_commit = |task: &Task| match task {
        Task::Write(_, write, durability) => {
            write.request.is_some() && *durability == Durability::Buffered
        }
        Task::Mirror(_) => false,
        Task::Work(work) => matches!(
            work,
            Work::Blocks {
                source: crdt::Source::SEALED_HERE | crdt::Source::PROPOSAL,
                ..
            }
        ),
    };
    let step = match event {
        Event::Fleet(FleetEvent::Input(_, _, input))
            if matches!(**input, hoarder_proto::Input::Call { .. }) =>
        {
            0
        }
        Event::Fleet(FleetEvent::Arrive { bytes, .. })
            if !matches!(Frame::decode(bytes.clone()), Ok(Frame::Beat(_))) =>
        {
            1
        }
        Event::Fleet(FleetEvent::Read(..)) => 2,
        Event::Turn(..) if turn.iter().any(is_commit) => 3,
        Event::News(..) => 4,
        Event::BeginSync(..) => 5,
        Event::EndSync(..) => 6,
        Event::Frame(..) => 7,
        _ => return None,
    };
    STEPS.get(step).copied()
}

fn waits_for_fsync(event: &Event, turn: &[Task]) -> bool {
    match event {
        Event::Turn(..) => turn.iter().any(crate::engine::syncs),
        _ => matches!(event, Event::EndSync(..)),
    }
}

impl World {
    /// Injects the fault and returns whether it had an effect, or `None` if it is not a stall.
    pub(super) fn strike_stall(&mut self, strike: &Strike) -> Option<bool> {
        let now = self.now;
        let id = strike.node;
        // From a hiccup to well beyond the failure detector's timeout.
        let length = Time::ms(50 << (strike.size % 10));
        let stalls = &mut self.nodes.get_mut(id)?.stalls;
        match FAULTS.get(strike.number)?.name {
            "hung-sync" => stalls.fsync_hangs_until = now + length,
            "pause-in-call" => {
                let step = *self.random.pick(&STEPS)?;
                stalls.breakpoint = Some(Breakpoint { step, length });
            }
            "suspend" if self.pause(id, length) => self.process_mut(id)?.suspended = Some(now),
            "suspend" => return Some(false),
            _ => return None,
        }
        Some(true)
    }

    /// Hangs a node's fsyncs for a script.
    pub(crate) fn hang_fsyncs(&mut self, id: NodeId, length: Time) {
        if let Some((node, number)) = self.nodes.get_mut(id).zip(super::number_of("hung-sync")) {
            node.stalls.fsync_hangs_until = self.now + length;
            self.observe(&crate::observe::Observation::Fault {
                number,
                node: Some(id),
            });
        }
    }

    /// Stops a running process for a time, and returns whether there was one.
    pub(crate) fn pause(&mut self, id: NodeId, length: Time) -> bool {
        let running = self.nodes.get_mut(id);
        let Some(node) = running.filter(|node| node.process().is_some() && node.frozen.is_none())
        else {
            return false;
        };
        node.frozen = Some(self.now + length);
        self.after(length, Event::Thaw(id));
        true
    }

    /// Returns the event unless the node's process or disk holds it up.
    pub(crate) fn unless_stalled(&mut self, id: NodeId, event: Event) -> Option<Event> {
        let breakpoint = self.nodes.get(id).and_then(|node| node.stalls.breakpoint);
        let turn = self.process(id).map_or(&[][..], |it| it.turn.as_slice());
        let needs_fsync = waits_for_fsync(&event, turn);
        if let Some(Breakpoint { step, length }) = breakpoint
            && step_of(&event, turn) == Some(step)
            && self.fleet.clients.iter().any(FleetClient::is_waiting)
            && self.pause(id, length)
        {
            self.count(step);
            self.nodes.get_mut(id)?.stalls.breakpoint = None;
        }
        match self.nodes.get_mut(id) {
            Some(node) if node.frozen.is_some() => node.stalled.push_back(event),
            Some(node) if self.now < node.stalls.fsync_hangs_until && needs_fsync => {
                self.count("fsyncs_hung");
                self.after(RECHECK, event);
            }
            _ => return Some(event),
        }
        None
    }
}
