//! Drives the [`EdgeMachine`] of each edge replica.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use crdt::{DatabaseId, DatabaseName, Env, Source, Store as _, VersionVector};
use hoarder_proto::internal::{
    CopySample, Edge, EdgeAction, EdgeMachine, EdgeObservation, LastVitals, LongPoll, Vitals,
};
use kvdb_proto::PeerId;
use kvdb_proto::clock::internal::Elapsed;
use kvdb_proto::clock::internal::{Offset, Terms};
use kvdb_proto::engine::internal::Space;
use kvdb_proto::engine::machine::Work;
use kvdb_proto::internal::{
    Authors, CopyPhase, CopyRecord, EvictionScan, Evictor, HeldDeletes, Omissions, PreparedSwitch,
    Records, Switch, SwitchPlan, Update, excluded_page, prepare_image, refuse_missed,
};
use kvdb_proto::replication::access::Access;

use crate::ids::NodeKey;
use crate::node::Sender;
use crate::observe::{End, NodeId};
use crate::time::Time;
use crate::world::World;

/// One edge replica.
#[derive(Debug, Default)]
pub(crate) struct SimEdge {
    /// The state file.
    pub(super) file: Vec<u8>,
    pub(super) records: Rc<RefCell<BTreeMap<Vec<u8>, Bytes>>>,
    pub(super) machine: Option<EdgeMachine>,
    held: BTreeMap<DatabaseId, HeldDeletes>,
    /// The numbers of the open polls, and of the next plan. Earlier ones are cancelled.
    polls: BTreeMap<PeerId, u64>,
    plan: u64,
    /// The power fails after this many more writes to the records, the state file or a switching copy.
    pub(super) writes_left: Option<u32>,
    /// The disk has no space for a rebase.
    pub(super) lacks_space: bool,
    /// What the replica sees of its disk.
    pub(super) space: Space,
}

/// A long poll that a member holds open.
struct HeldPoll {
    member: PeerId,
    number: u64,
    poll: LongPoll,
    began: Time,
}

impl World {
    pub(crate) fn is_edge(&self, id: NodeId) -> bool {
        self.is_scripted_edge(id) || self.fleet.edges.contains_key(&id)
    }

    /// The name of a database in a replica's grant.
    pub(crate) fn edge_database(&self, id: NodeId, database: &DatabaseId) -> Option<&DatabaseName> {
        let edge = self.fleet.edges.get(&id)?.machine.as_ref()?.edge();
        let mut all = edge.follower().databases();
        let found = all.find(|(name, generation)| DatabaseId::of(name, *generation) == *database);
        found.map(|(name, _)| name)
    }

    pub(crate) fn refuse_missed(
        &self,
        id: NodeId,
        database: DatabaseId,
        write: &crdt::internal::Write,
    ) -> Option<kvdb_proto::WriteError> {
        let view = self.nodes.get(id)?.disk().contents().view(&database).ok()?;
        refuse_missed(write, &*self.fleet.edges.get(&id)?.records, database, &view).ok()?
    }

    fn edge_machine(&mut self, id: NodeId) -> Option<&mut EdgeMachine> {
        self.process(id)?;
        self.fleet.edges.get_mut(&id)?.machine.as_mut()
    }

    /// Continues from the state file. A new replica knows only the first member.
    pub(crate) fn start_edge(&mut self, id: NodeId) -> Option<()> {
        let me = self.peer_of(id)?;
        let first = self.peer_of(0)?;
        let state = self.fleet.edges.entry(id).or_default();
        let edge = Edge::decode_file(&state.file).unwrap_or_else(|_| {
            let mut edge = Edge::default();
            edge.admitted([(first, Vec::new())].into(), None);
            edge
        });
        state.machine = Some(EdgeMachine::new(me, edge));
        state.held = BTreeMap::new();
        let clock = &mut self.nodes.get_mut(id)?.clock;
        // A real replica grants no lifetime by its bare system clock either.
        clock
            .time
            .doubt(None, Terms::default(), clock.reading(self.now));
        let interval = self.fleet.directives.send_interval.duration();
        self.process_mut(id)?.machine.set_send_interval(interval);
        self.plan_edge(id);
        self.run_edge_application(id)
    }

    /// A caller begins to wait for other nodes to acknowledge these blocks.
    pub(crate) fn hurry(
        &mut self,
        id: NodeId,
        database: DatabaseId,
        blocks: &VersionVector,
    ) -> Option<()> {
        let now = (!self.fleet.members.contains(&id)).then(|| self.since_start(id).duration())?;
        for output in self.process_mut(id)?.machine.hurry(database, blocks, now) {
            self.output(id, output);
        }
        self.arm(id);
        Some(())
    }

    fn observe_edge(&self, id: NodeId) -> Option<EdgeObservation> {
        let process = self.process(id)?;
        let state = self.fleet.edges.get(&id)?;
        let me = self.peer_of(id)?;
        let edge = state.machine.as_ref()?.edge();
        let records = CopyRecord::all(&*state.records).ok()?;
        let sample = |(name, generation)| {
            let database = DatabaseId::of(name, generation);
            process.engine.replica(&database)?;
            let sessions = process.machine.sessions(&database);
            let is_built = process.engine.is_built(&database);
            let view = process.engine.store().view(&database).ok()?;
            let mut sample = CopySample::of(
                edge,
                &me,
                records.get(&database)?,
                sessions,
                is_built,
                &view,
            )
            .ok()?;
            sample.space = state.space;
            Some((database, sample))
        };
        let connected =
            (0..self.nodes.len()).filter(|other| self.net.conns_of(id, *other).next().is_some());
        let peers = connected.filter_map(|it| self.peer_of(it));
        let samples: BTreeMap<_, _> = edge.follower().databases().filter_map(sample).collect();
        let (members, neighbours) =
            peers.partition(|peer| *process.machine.access().of(peer) == Access::Member);
        Some(EdgeObservation {
            vitals: Vitals::of([], None, samples.values().map(CopySample::backlog).sum()),
            members,
            neighbours,
            samples,
            records,
            is_awaited: false,
        })
    }

    fn plan_edge(&mut self, id: NodeId) -> Option<()> {
        let seen = self.observe_edge(id)?;
        let now = self.since_start(id).duration();
        let mut may_save = true;
        for action in self.edge_machine(id)?.plan(&seen, now) {
            let blocks_save = matches!(
                action,
                EdgeAction::Store(_) | EdgeAction::Drop(..) | EdgeAction::Revoke(..)
            );
            if may_save || !matches!(action, EdgeAction::Save(_)) {
                may_save &= self.edge_action(id, action).is_some() || !blocks_save;
            }
            self.process(id)?;
        }
        let pause = self.edge_machine(id)?.pause();
        self.plan_edge_after(id, Time::from_duration(pause))
    }

    fn plan_edge_after(&mut self, id: NodeId, pause: Time) -> Option<()> {
        let number = self.fleet.number();
        self.fleet.edges.get_mut(&id)?.plan = number;
        self.spawn(id, pause, move |world| {
            if world
                .fleet
                .edges
                .get(&id)
                .is_some_and(|it| it.plan == number)
            {
                world.plan_edge(id);
            }
        });
        Some(())
    }

    /// `None` if the power fails now.
    fn edge_wrote(&mut self, id: NodeId) -> Option<()> {
        let left = &mut self.fleet.edges.get_mut(&id)?.writes_left;
        if left.take_if(|it| *it == 0).is_some() {
            self.count("edge_crashes");
            self.crash(id, End::Power);
            return None;
        }
        *left = left.map(|it| it - 1);
        Some(())
    }

    fn edge_action(&mut self, id: NodeId, action: EdgeAction) -> Option<()> {
        let records = Rc::clone(&self.fleet.edges.get(&id)?.records);
        let now = self.since_start(id).duration();
        match action {
            // Simulated replicas start no purges.
            EdgeAction::RenewPurge(_) => {}
            EdgeAction::SetAccess(rules) => self.set_access(id, *rules),
            // A scenario's topology makes the connections.
            EdgeAction::Connect(_) if self.is_scripted_edge(id) => {}
            EdgeAction::Connect(targets) => {
                for peer in targets.into_keys() {
                    let other = self.node_of(&peer)?;
                    if self.net.conns_of(id, other).next().is_none() {
                        let address = self.nodes.get(other)?.address.clone();
                        drop(self.dial(id, None, &address));
                    }
                }
            }
            EdgeAction::Poll(member, poll) => {
                let number = self.fleet.number();
                let began = self.now;
                self.fleet.edges.get_mut(&id)?.polls.insert(member, number);
                let held = HeldPoll {
                    member,
                    number,
                    poll,
                    began,
                };
                self.spawn(id, Time::ms(1), move |world| {
                    _ = world.serve_poll(id, held, true);
                });
            }
            EdgeAction::Store(record) => {
                Update::new(&*records, record.id()).commit(&record).ok()?;
                self.edge_wrote(id)?;
            }
            EdgeAction::Open(name, generation) => {
                self.open_at_edge(id, DatabaseId::of(&name, generation))?;
            }
            EdgeAction::Drop(name, generation) => {
                self.delete_at_edge(id, CopyRecord::new(name.clone(), generation))?;
                self.edge_machine(id)?.dropped(name, generation);
            }
            EdgeAction::Revoke(record, quorum) => {
                let database = record.id();
                self.open_at_edge(id, database)?;
                let mut me = [0; 32];
                self.turn_at_once(id, |engine, env| {
                    me = env.signer.public_key();
                    Some(engine.turn(vec![Work::Sync], env))
                })?;
                let process = self.process(id)?;
                let sent = quorum.confirmed(&process.machine.sessions(&database).acknowledged);
                let view = process.engine.store().view(&database).ok()?;
                let space = self.fleet.edges.get(&id)?.space;
                record.revoke(&*records, &view, &me, &sent, space).ok()?;
                self.edge_wrote(id)?;
            }
            EdgeAction::Save(file) => {
                self.fleet.edges.get_mut(&id)?.file.clone_from(&file);
                self.edge_machine(id)?.saved(file);
                self.edge_wrote(id)?;
            }
            EdgeAction::Download(database, Some(_)) if self.fleet.edges.get(&id)?.lacks_space => {
                self.edge_machine(id)?
                    .switched(database, Err("no space".into()), now);
            }
            EdgeAction::Download(database, holder) => {
                for output in self
                    .process_mut(id)?
                    .machine
                    .download(database, holder, now)
                {
                    self.output(id, output);
                }
                self.arm(id);
            }
            EdgeAction::Switch(record, plan) => {
                let database = record.id();
                let is_new = plan.is_some();
                let result = self
                    .switch_at_edge(id, database, plan)
                    .ok_or_else(String::new);
                if is_new && let Some(next) = self.edge_machine(id)?.switched(database, result, now)
                {
                    self.edge_action(id, next)?;
                }
            }
            EdgeAction::Survey(survey) => self.survey_at_edge(id, &survey)?,
            EdgeAction::Evict(_, evictor) => self.evict_at_edge(id, *evictor)?,
            EdgeAction::ReleaseDeletes(database) => self.release_at_edge(id, database)?,
            EdgeAction::FollowOmitted(copy, adds) => self.follow_at_edge(id, copy, &adds)?,
            EdgeAction::DropRegained(record) => {
                let view = self.process(id)?.engine.store().view(&record.id()).ok()?;
                record.drop_regained(&*records, &view).ok()?;
            }
            EdgeAction::Forget(database, peer) => {
                self.process_mut(id)?
                    .machine
                    .forget_holder(&database, peer.as_ref());
            }
        }
        Some(())
    }

    fn follow_at_edge(
        &self,
        id: NodeId,
        database: DatabaseId,
        add_only: &crdt::internal::AddOnly,
    ) -> Option<()> {
        let view = self.process(id)?.engine.store().view(&database).ok()?;
        Omissions::follow(
            &*self.fleet.edges.get(&id)?.records,
            database,
            add_only,
            &view,
        )
        .ok()
    }

    fn note_excluded(&mut self, id: NodeId, records: &dyn Records) -> Option<()> {
        let copies: Vec<_> = CopyRecord::all(records).ok()?.into_values().collect();
        let writes = excluded_page(records, &copies, Authors::Site, 0).ok()?;
        for write in writes {
            let values = self
                .fleet
                .excluded
                .entry(NodeKey::new(id, write.key))
                .or_default();
            values.extend(write.value);
        }
        Some(())
    }

    fn open_at_edge(&mut self, id: NodeId, database: DatabaseId) -> Option<()> {
        let node = self.nodes.get_mut(id)?;
        if node.databases.insert(database) {
            node.disk_mut().create(database);
            self.count("edge_databases_opened");
            self.submit(id, Work::Open(database), Sender::Nobody);
        }
        Some(())
    }

    fn delete_at_edge(&mut self, id: NodeId, record: CopyRecord) -> Option<()> {
        let database = record.id();
        let records = Rc::clone(&self.fleet.edges.get(&id)?.records);
        self.turn_at_once(id, |engine, env| {
            Some(engine.turn(vec![Work::Close(database)], env))
        })?;
        let node = self.nodes.get_mut(id)?;
        node.databases.remove(&database);
        node.disk_mut().drop_database(database);
        self.edge_wrote(id)?;
        let mut record = CopyRecord::all(&*records)
            .ok()?
            .remove(&database)
            .unwrap_or(record);
        record.phase = CopyPhase::Gone;
        Update::new(&*records, database).commit(&record).ok()
    }

    fn switch_at_edge(
        &mut self,
        id: NodeId,
        database: DatabaseId,
        plan: Option<SwitchPlan>,
    ) -> Option<()> {
        let state = self.fleet.edges.get_mut(&id)?;
        let records = Rc::clone(&state.records);
        state.held.remove(&database);
        self.turn_at_once(id, |engine, env| {
            Some(engine.turn(vec![Work::Open(database)], env))
        })?;
        let mut prepared = None;
        if let Some(plan) = plan {
            let view = self.process(id)?.engine.store().view(&database).ok()?;
            let revision = prepare_image(&*records, database, &view, u64::MAX).ok()?;
            prepared = Some(PreparedSwitch { plan, revision });
            self.edge_wrote(id)?;
        }
        let mut switch = Switch::new(database, prepared);
        let mut has_failed = false;
        loop {
            let stepped = self.turn_at_once(id, |engine, env| {
                switch
                    .step(engine, &*records, env)
                    .inspect_err(|_| has_failed = true)
                    .ok()?
            });
            self.note_excluded(id, &*records);
            if stepped.is_none() {
                self.count(if has_failed {
                    "rebases_failed"
                } else {
                    "rebases"
                });
                return (!has_failed).then_some(());
            }
            self.edge_wrote(id)?;
        }
    }

    fn survey_at_edge(&mut self, id: NodeId, survey: &EvictionScan) -> Option<()> {
        let database = survey.record.id();
        let now = self.since_start(id).duration();
        let view = self.process(id)?.engine.store().view(&database).ok()?;
        let evictor = survey
            .run(
                &view,
                &self.view().public_key(id),
                Some(Elapsed::until(self.view().wall(id, self.now))),
                0,
            )
            .ok()?;
        self.edge_machine(id)?.surveyed(database, evictor, now);
        Some(())
    }

    fn evict_at_edge(&mut self, id: NodeId, mut evictor: Evictor) -> Option<()> {
        let records = Rc::clone(&self.fleet.edges.get(&id)?.records);
        while self
            .turn_at_once(id, |engine, env| {
                evictor.step(engine, &*records, env).ok()?
            })
            .is_some()
        {
            self.edge_wrote(id)?;
        }
        Some(())
    }

    fn release_at_edge(&mut self, id: NodeId, database: DatabaseId) -> Option<()> {
        let state = self.fleet.edges.get_mut(&id)?;
        let records = Rc::clone(&state.records);
        let cached = state.held.remove(&database);
        let mut held = cached.or_else(|| HeldDeletes::load(&*records, &database).ok())?;
        let scope = self
            .process(id)?
            .machine
            .access()
            .own_scope(&database)
            .cloned();
        let mut has_released = false;
        self.turn_at_once(id, |engine, env| {
            let sealing = &mut Env {
                now: env.now,
                signer: env.signer,
                random: &mut *env.random,
            };
            let view = engine.store().view(&database).ok()?;
            let blocks = held
                .release(&*records, database, scope.as_ref(), &view, sealing)
                .ok()?;
            let source = Source::SEALED_HERE;
            has_released = !blocks.is_empty();
            Some(engine.turn(
                vec![
                    Work::Blocks {
                        database,
                        blocks,
                        source,
                    },
                    Work::Sync,
                ],
                env,
            ))
        })?;
        self.edge_machine(id)?
            .released(&database, held.is_settled());
        self.fleet.edges.get_mut(&id)?.held.insert(database, held);
        if has_released {
            self.count("held_deletes_released");
            self.edge_wrote(id)?;
        }
        Some(())
    }

    /// One check of a long poll by its member. The messages take no time.
    fn serve_poll(&mut self, id: NodeId, mut held: HeldPoll, is_new: bool) -> Option<()> {
        let peer = held.member;
        let poll = &mut held.poll;
        self.fleet
            .edges
            .get(&id)?
            .polls
            .get(&peer)
            .filter(|latest| **latest == held.number)?;
        let member = self.node_of(&peer)?;
        let me = self.peer_of(id)?;
        let waited = Time(self.now.0 - held.began.0);
        let wall_ms = is_new.then_some(self.nodes.get_mut(member)?.clock.read(self.now).0);
        let response = self.reach(id, member).and_then(|()| {
            self.run_member(member, |member, _| {
                if is_new {
                    member.controller_mut().report_copies(me, &poll.copies);
                }
                if let Some((seen_ms, vitals)) = wall_ms.zip(poll.vitals.clone()) {
                    member
                        .controller_mut()
                        .report_vitals(me, LastVitals { seen_ms, vitals });
                }
                let standing = member.replica_polled(&me, &poll.request.poll);
                member
                    .controller_mut()
                    .respond_to_poll(me, poll.request.report, standing, wall_ms)
            })
        });
        match response
            .map(|response| poll.reply(response, Offset::default(), waited.duration()))
            .transpose()
        {
            Ok(reply) => {
                let now = self.since_start(id).duration();
                self.count("edge_polls");
                self.edge_machine(id)?.responded(peer, reply, now);
                self.plan_edge_after(id, Time(0))
            }
            Err(pause) => {
                let check = move |world: &mut Self| {
                    _ = world.serve_poll(id, held, false);
                };
                self.spawn(id, Time::from_duration(pause), check);
                Some(())
            }
        }
    }
}
