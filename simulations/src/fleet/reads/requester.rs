//! The requester's end of a read: runs a [`HolderSearch`], then receives records while it monitors the holder.

use std::time::Duration;

use hoarder_proto::PeerId;
use hoarder_proto::limits::{
    LINK_PROBE_INTERVAL, LISTING_GRACE, STREAM_PROBE_INTERVAL, WATCH_GRACE,
};
use hoarder_proto::read::{FailureKind, HolderSearch, Record, Request, Response, Step};

use super::holder::ServedRead;
use super::stream::StreamEnd;
use crate::observe::NodeId;
use crate::time::Time;
use crate::world::World;

#[derive(Debug)]
pub(super) struct Read {
    node: NodeId,
    me: PeerId,
    /// The member of the latest attempt.
    pub(super) holder: PeerId,
    search: HolderSearch,
    phase: Phase,
    next_probe: Time,
}

#[derive(Debug)]
enum Phase {
    Sleeping {
        until: Time,
    },
    Opening {
        stream: StreamEnd,
        deadline: Time,
    },
    Open {
        stream: StreamEnd,
        grace: Duration,
        silent: Duration,
    },
}

impl Read {
    pub(super) fn new(world: &World, node: NodeId, request: Request) -> Option<Self> {
        let me = world.peer_of(node)?;
        Some(Self {
            node,
            me,
            holder: me,
            search: HolderSearch::new(me, request, world.now.duration()),
            phase: Phase::Sleeping { until: world.now },
            next_probe: world.now,
        })
    }

    pub(super) fn is_open(&self) -> bool {
        matches!(self.phase, Phase::Open { .. })
    }

    /// The next response, if one is available. `End` and `Failed` are final.
    pub(super) fn poll(&mut self, world: &mut World) -> Option<Response> {
        let Self { node, holder, .. } = *self;
        let probe_due = holder != self.me && world.now >= self.next_probe;
        match &mut self.phase {
            Phase::Sleeping { until } if world.now < *until => None,
            Phase::Sleeping { .. } => self.next_attempt(world),
            Phase::Opening { stream, deadline } => {
                match receive(stream, world) {
                    Some(Response::Failed(failure)) => self.search.failed(failure),
                    Some(started) => {
                        self.opened(world);
                        return Some(started);
                    }
                    None if stream.is_broken(world) || world.now >= *deadline => {}
                    None if probe_due && self.should_fail_over(world) => {
                        world.count("read_failovers");
                    }
                    None => return None,
                }
                self.next_attempt(world)
            }
            Phase::Open {
                stream,
                grace,
                silent,
            } => {
                let next_probe = world.now + Time::from_duration(STREAM_PROBE_INTERVAL);
                if let Some(response) = receive(stream, world) {
                    if matches!(&response, Response::Record(Record::Update(update)) if update.cursor.is_some())
                    {
                        *grace = WATCH_GRACE;
                    }
                    self.next_probe = next_probe;
                    *silent = Duration::ZERO;
                    return Some(response);
                }
                if probe_due {
                    self.next_probe = next_probe;
                    if world.run_controller(node, |it, now| it.any_responds(&[holder], now))? {
                        *silent = Duration::ZERO;
                    } else {
                        *silent += STREAM_PROBE_INTERVAL;
                    }
                }
                (*silent > *grace || stream.is_broken(world))
                    .then(|| Response::Failed(FailureKind::Interrupted.because("no response")))
            }
        }
    }

    fn should_fail_over(&mut self, world: &mut World) -> bool {
        self.next_probe = world.now + Time::from_duration(LINK_PROBE_INTERVAL);
        let due = world.run_controller(self.node, |controller, now| {
            controller.should_fail_over(self.holder, self.search.holders(), now)
        });
        due == Some(true)
    }

    fn opened(&mut self, world: &mut World) {
        world.count(if self.holder == self.me {
            "reads_local"
        } else {
            "reads_forwarded"
        });
        let sleeping = Phase::Sleeping { until: world.now };
        if let Phase::Opening { stream, .. } = std::mem::replace(&mut self.phase, sleeping) {
            self.phase = Phase::Open {
                stream,
                grace: LISTING_GRACE,
                silent: Duration::ZERO,
            };
        }
    }

    /// Returns a response only if the search has failed.
    fn next_attempt(&mut self, world: &mut World) -> Option<Response> {
        let uptime = world.since_start(self.node).duration();
        let isolated = world.controller(self.node)?.is_deserted(uptime);
        loop {
            let (holder, request, timeout) = match self.search.next(world.now.duration()) {
                Step::Remote { .. } | Step::Sleep(_) if isolated => {
                    self.search.isolated();
                    continue;
                }
                Step::Local { request, timeout } => (self.me, request, timeout),
                Step::Remote {
                    holder,
                    request,
                    timeout,
                } => (holder, request, timeout),
                Step::Sleep(delay) => {
                    self.phase = Phase::Sleeping {
                        until: world.now + Time::from_duration(delay),
                    };
                    return None;
                }
                Step::Fail(failure) => return Some(Response::Failed(failure)),
            };
            if let Some((stream, far)) = StreamEnd::pair(world, self.node, world.node_of(&holder)?)
            {
                if let Some(reads) = world.reads(far.node) {
                    reads.served.push(ServedRead::new(far));
                }
                stream.send(world, request.encode());
                self.holder = holder;
                self.next_probe = world.now;
                self.phase = Phase::Opening {
                    stream,
                    deadline: world.now + Time::from_duration(timeout),
                };
                return self.poll(world);
            }
        }
    }
}

fn receive(stream: &StreamEnd, world: &mut World) -> Option<Response> {
    Response::decode(stream.receive(world)?)
        .map_err(|error| world.note_violation("read codec", Err(error.to_string())))
        .ok()
}
