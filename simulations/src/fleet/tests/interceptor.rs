//! Records the actions of members, and injects faults between a member and its driver.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use crdt::{DatabaseId, Store as _, View as _};
use hoarder_proto::Input;
use hoarder_proto::controller::{RecordDone, RegistryError};
use hoarder_proto::member::{self, Action};
use hoarder_proto::registry::registry_id;
use hoarder_proto::wire::{Answer, Code, Frame, Report};
use kvdb_proto::PeerId;
use kvdb_proto::engine::internal::Task;
use kvdb_proto::engine::machine::Work;
use kvdb_proto::health::internal::Impairment;

use crate::fleet::{FleetEvent, Handle};
use crate::node::Sender;
use crate::observe::NodeId;
use crate::time::Time;
use crate::world::{Event, World};

/// The id of a `State` request that a test sends.
pub(super) const STATE_REQUEST: u64 = u64::MAX >> 1;

pub(super) type RegistryResult = Result<RecordDone, RegistryError>;

/// Injects no fault by default.
#[derive(Debug, Default)]
pub(crate) struct Interceptor {
    pub(super) replies: BTreeMap<u64, (Code, Answer)>,
    pub(super) records: BTreeMap<u64, RegistryResult>,
    /// Responses to [`STATE_REQUEST`].
    pub(super) reports: Vec<Option<Report>>,
    /// Fleet frames sent, heartbeats included.
    pub(super) frames: u64,
    /// Databases opened.
    pub(super) opened: u64,
    /// The most state requests that node 0 has had outstanding at one member.
    pub(super) most_unanswered: usize,
    unanswered: BTreeMap<PeerId, BTreeSet<u64>>,
    /// The percentage of heartbeats and fleet frames that are dropped.
    pub(super) loss: u64,
    /// Nodes that merge no blocks from peers.
    pub(super) lagging: BTreeSet<NodeId>,
    /// Nodes that merge only the registry, as if their other copies took very long.
    pub(super) copying: BTreeSet<NodeId>,
    /// Nodes whose store refuses all writes.
    pub(super) full: BTreeSet<NodeId>,
    /// What nodes report about their storage, whatever it does.
    pub(crate) impaired: BTreeMap<NodeId, Impairment>,
    /// Disk sizes in blocks, excluding the registry.
    pub(super) capacity: BTreeMap<NodeId, u64>,
    /// Nodes whose registry writes fail, with the number of attempts.
    pub(super) failing_registry: BTreeMap<NodeId, usize>,
    /// A node whose `Closed` events are collected instead of delivered.
    pub(super) delayed_closes: Option<(NodeId, Vec<member::Event<Handle>>)>,
    /// Two processes with one identity. Heartbeats reach both, and other frames either.
    pub(super) twins: Option<[NodeId; 2]>,
    /// A node that stops after its next quorum check: it is frozen for 3 s, or else cut off.
    pub(super) stop_at_commit: Option<(NodeId, bool)>,
    closed: BTreeSet<(NodeId, DatabaseId)>,
    withheld: Vec<(NodeId, Work, Sender)>,
}

impl Interceptor {
    pub(super) fn process_ended(&mut self, id: NodeId) {
        self.closed.retain(|(node, _)| *node != id);
        self.withheld.retain(|(node, ..)| *node != id);
        self.unanswered.clear();
    }
}

impl World {
    pub(crate) fn intercept_event(
        &mut self,
        id: NodeId,
        mut event: member::Event<Handle>,
    ) -> Option<member::Event<Handle>> {
        let Some(faults) = &mut self.fleet.interceptor else {
            return Some(event);
        };
        match (&mut event, &mut faults.delayed_closes) {
            (member::Event::Tick { refuses, .. }, _) => *refuses |= faults.full.contains(&id),
            (member::Event::Input(Input::Room(_, free)), _) => *free = self.free_blocks(id),
            (member::Event::Input(Input::Frame(from, Frame::StateIs { id: request, .. })), _)
                if id == 0 =>
            {
                faults.unanswered.entry(*from).or_default().remove(request);
            }
            (member::Event::Closed(..), Some((node, delayed))) if *node == id => {
                delayed.push(event);
                return None;
            }
            _ => {}
        }
        Some(event)
    }

    /// Returns whether the driver must skip the action.
    pub(crate) fn intercept_action(&mut self, id: NodeId, action: &Action<Handle>) -> bool {
        let Some(faults) = &mut self.fleet.interceptor else {
            return false;
        };
        let full = faults.full.contains(&id);
        if let Some((_, is_frozen)) = faults
            .stop_at_commit
            .take_if(|(node, _)| *node == id && matches!(action, Action::Commit(..)))
        {
            let number = crate::faults::number_of("pause").unwrap();
            self.observe(&crate::observe::Observation::Fault { number, node: None });
            if is_frozen {
                self.pause(id, Time::secs(3));
            } else {
                (0..self.nodes.len()).for_each(|to| self.cut_path(id, to, true));
                (0..self.nodes.len()).for_each(|from| self.cut_path(from, id, true));
            }
            return false;
        }
        match action {
            Action::Reply(token, code, answer) => {
                faults.replies.insert(*token, (*code, answer.clone()));
            }
            Action::Record(token, result) => _ = faults.records.insert(*token, *result),
            Action::Close(handle) => _ = faults.closed.insert((id, **handle)),
            Action::Open(database, ..) => {
                faults.opened += 1;
                faults.closed.remove(&(id, *database));
            }
            Action::WriteRegistry(token, _)
                if full || faults.failing_registry.contains_key(&id) =>
            {
                faults
                    .failing_registry
                    .entry(id)
                    .and_modify(|attempts| *attempts += 1);
                self.input_soon(id, Input::RegistryWritten(*token, None));
                return true;
            }
            Action::Commit(handle, group, _) => {
                assert!(
                    !faults.closed.contains(&(id, **handle)),
                    "n{id} writes to a closed database"
                );
                if full {
                    let refuse = |write: &member::Commit| {
                        Input::Answered(write.0, Code::NotReady, Bytes::new())
                    };
                    self.member_event(
                        id,
                        member::Event::Committed(**handle, group.iter().map(refuse).collect()),
                    );
                }
                return full;
            }
            Action::Send(to, frame) => {
                assert_eq!(Frame::decode(frame.encode()).as_ref(), Ok(frame));
                if let (0, Frame::State { id: request, .. }) = (id, frame) {
                    let unanswered = faults.unanswered.entry(*to).or_default();
                    unanswered.insert(*request);
                    faults.most_unanswered = faults.most_unanswered.max(unanswered.len());
                }
                if let Frame::StateIs {
                    id: STATE_REQUEST,
                    report,
                    ..
                } = frame
                {
                    faults.reports.push(report.clone());
                }
            }
            _ => {}
        }
        false
    }

    /// Returns whether the frame was dropped or rerouted.
    pub(crate) fn intercept_frame(&mut self, from: NodeId, to: NodeId, bytes: &Bytes) -> bool {
        let Some(faults) = &mut self.fleet.interceptor else {
            return false;
        };
        faults.frames += 1;
        if self.random.below(100) < faults.loss {
            return true;
        }
        let Some(twins) = faults.twins else {
            return false;
        };
        let frame = Frame::decode(bytes.clone()).unwrap();
        let recipients = match (twins.contains(&from), twins.contains(&to)) {
            (false, false) => return false,
            // A node does not connect to its own identity.
            (true, true) => return true,
            (true, false) => vec![to],
            (false, true) if matches!(frame, Frame::Beat(_)) => twins.to_vec(),
            (false, true) => vec![twins[self.random.index(2)]],
        };
        for to in recipients {
            self.input_soon(to, Input::Frame(self.nodes[from].peer, frame.clone()));
        }
        true
    }

    /// Withholds replicated data from a node that lags or has no space for it.
    pub(crate) fn intercept_work(
        &mut self,
        id: NodeId,
        task: Task,
        sender: Sender,
    ) -> Option<(Task, Sender)> {
        let Task::Work(work) = task else {
            return Some((task, sender));
        };
        let blocks = self.new_blocks(id, &work);
        let fits = blocks <= self.free_blocks(id);
        if let Some(faults) = &mut self.fleet.interceptor
            && matches!(work, Work::Blocks { .. } | Work::Stage { .. })
            && (!fits
                || (blocks > 0 && faults.copying.contains(&id))
                || faults.lagging.contains(&id)
                || faults.full.contains(&id))
        {
            faults.withheld.push((id, work, sender));
            return None;
        }
        Some((work.into(), sender))
    }

    pub(super) fn retry_withheld_work(&mut self) {
        let faults = self.fleet.interceptor.as_mut().unwrap();
        for (id, work, sender) in std::mem::take(&mut faults.withheld) {
            self.submit(id, work, sender);
        }
    }

    /// Withheld blocks count as used, like a transfer that has filled the disk.
    fn free_blocks(&self, id: NodeId) -> u64 {
        let Some(faults) = &self.fleet.interceptor else {
            return u64::MAX;
        };
        let Some(capacity) = faults.capacity.get(&id) else {
            return u64::MAX;
        };
        let disk = self.nodes[id].disk();
        let databases = disk.databases().iter().filter(|id| **id != registry_id());
        let stored = databases.map(|id| {
            disk.contents()
                .view(id)
                .unwrap()
                .state()
                .unwrap()
                .meta
                .revision
        });
        let withheld = faults.withheld.iter().filter(|(node, ..)| *node == id);
        let arriving = withheld.map(|(_, work, _)| self.new_blocks(id, work));
        capacity.saturating_sub(stored.chain(arriving).sum())
    }

    fn new_blocks(&self, id: NodeId, work: &Work) -> u64 {
        match work {
            Work::Blocks {
                database, blocks, ..
            } if *database != registry_id() && self.has(id, database) => blocks.len() as u64,
            _ => 0,
        }
    }

    fn input_soon(&mut self, id: NodeId, input: Input) {
        let event = FleetEvent::Input(id, self.incarnation(id), Box::new(input));
        self.after(Time::ms(2), Event::Fleet(event));
    }
}
