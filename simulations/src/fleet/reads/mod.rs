//! Drives the typed read path, [`hoarder_proto::read`], on every member of a scenario with the `readers` directive.
//!
//! Both ends of a read are tasks of a member's process. They are polled when a message arrives, when a quorum check ends,
//! and on a timer.

mod clients;
mod holder;
mod hosted;
mod requester;
mod stream;

use std::collections::BTreeMap;
use std::sync::{OnceLock, Weak};

use crdt::DatabaseId;
use hoarder_proto::member::Source;

use self::clients::{Reader, WatchClient};
use self::holder::ServedRead;
use super::{FleetEvent, Handle};
use crate::observe::NodeId;
use crate::time::Time;
use crate::world::{Event, World};

pub(crate) use clients::WATCH_CLIENT;
pub(crate) use hosted::HostedRead;

/// The resolution of the tasks' timers.
const POLL_INTERVAL: Time = Time::ms(25);

/// The read tasks of one process.
#[derive(Debug, Default)]
pub(super) struct Reads {
    reader: Reader,
    watches: Vec<WatchClient>,
    served: Vec<ServedRead>,
    /// Readers that wait for a copy, by token.
    locating: BTreeMap<u64, Weak<OnceLock<Source<Handle>>>>,
    next_poll: Time,
}

impl World {
    fn reads(&mut self, id: NodeId) -> Option<&mut Reads> {
        self.member_mut(id).map(|member| &mut member.reads)
    }

    fn wake_reads(&mut self, id: NodeId, at: Time) {
        self.at(at, Event::Fleet(FleetEvent::Look(id, self.incarnation(id))));
    }

    pub(super) fn start_reads(&mut self, id: NodeId) {
        if self.fleet.directives.readers {
            let watches = WatchClient::all(self, id);
            let start = Time::ms(self.scenario.fleet.start_ms);
            if let Some(reads) = self.reads(id) {
                reads.watches = watches;
            }
            self.wake_reads(id, start);
        }
    }

    pub(super) fn poll_reads(&mut self, id: NodeId) {
        let now = self.now;
        let enabled =
            self.fleet.directives.readers && now >= Time::ms(self.scenario.fleet.start_ms);
        let is_used = enabled || self.fleet.hosted.is_some();
        let Some(reads) = self.reads(id).filter(|_| is_used) else {
            return;
        };
        let mut reader = std::mem::take(&mut reads.reader);
        let mut watches = std::mem::take(&mut reads.watches);
        let mut served = std::mem::take(&mut reads.served);
        let was_paused = now > reads.next_poll;
        if now >= reads.next_poll {
            reads.next_poll = now + POLL_INTERVAL;
            self.wake_reads(id, now + POLL_INTERVAL);
        }
        served.retain_mut(|read| read.poll(self));
        if enabled && self.fleet.members.contains(&id) {
            reader.poll(self, id);
            for watch in &mut watches {
                watch.poll(self, was_paused);
            }
        }
        if let Some(reads) = self.reads(id) {
            reads.reader = reader;
            reads.watches = watches;
            reads.served.append(&mut served);
        }
    }

    /// Resumes a reader, unless it has given up.
    pub(super) fn located(&mut self, id: NodeId, token: u64, source: Source<Handle>) {
        let reader = self.reads(id).and_then(|it| it.locating.remove(&token));
        if let Some(slot) = reader.and_then(|slot| slot.upgrade()) {
            slot.get_or_init(|| source);
            self.wake_reads(id, self.now);
        }
    }

    /// Ends the reads of a replica that was closed.
    pub(super) fn close_reads(&mut self, id: NodeId, database: DatabaseId) {
        if let Some(process) = self.nodes.get_mut(id).and_then(|node| node.process_mut()) {
            process.recent.remove(&database);
        }
        for read in self
            .reads(id)
            .into_iter()
            .flat_map(|reads| &mut reads.served)
        {
            read.replica_closed(database);
        }
    }

    /// Describes a watch whose events do not add up to the contents of its database.
    pub(super) fn diverged_watch(&self) -> Option<String> {
        let members = self.fleet.members.iter().filter_map(|id| self.member(*id));
        members
            .flat_map(|member| &member.reads.watches)
            .find_map(|watch| watch.divergence(self))
    }
}
