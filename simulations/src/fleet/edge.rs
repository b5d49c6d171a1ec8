//! Drives the [`Follower`] of the node that the `edge` directive names. Its application writes below `/edge`.

use crdt::internal::partition::base_name;
use crdt::{Change, DatabaseId, Durability, Key, LocalOp};
use hoarder_proto::replicas::{Assignment, Follower, POLL_INTERVAL, ReplicaGrant, Standing};
use kvdb_proto::engine::machine::Work;

use super::request;
use crate::node::Sender;
use kvdb_proto::clock::internal::Terms;

use crate::observe::NodeId;
use crate::time::Time;
use crate::world::World;

impl World {
    pub(crate) fn is_edge(&self, id: NodeId) -> bool {
        self.fleet
            .directives
            .edge
            .is_some_and(|(edge, _)| edge == id)
    }

    /// Continues from the saved standing. A new replica knows only the first member.
    pub(crate) fn start_edge(&mut self, id: NodeId) {
        let members = self.peer_of(0).map(|peer| (peer, Vec::new()));
        let enrolled = Standing::Replica(Assignment {
            members: members.into_iter().collect(),
            ..Assignment::default()
        });
        let standing = self.fleet.edge.clone().unwrap_or(enrolled);
        if let Some(clock) = self.nodes.get_mut(id).map(|it| &mut it.clock) {
            // A real replica grants no lifetime by its bare system clock either.
            clock
                .time
                .doubt(None, Terms::default(), clock.reading(self.now));
        }
        self.poll_members(id, Follower::new(standing));
    }

    fn poll_members(&mut self, id: NodeId, mut follower: Follower) {
        let now = self.since_start(id).duration();
        let known = follower.rules().peers;
        for peer in follower.targets(now).into_keys() {
            let Some(member) = self.node_of(&peer) else {
                continue;
            };
            if let Some((time, node)) = self.ask_time(id, member).zip(self.nodes.get_mut(id)) {
                node.clock
                    .time
                    .set(Some(time), Terms::default(), node.clock.reading(self.now));
            }
            match self.poll_standing(id, member) {
                Some(Standing::Unknown) => _ = self.grant_edge(member),
                Some(standing) => _ = follower.receive(peer, standing, now),
                None => {}
            }
        }
        self.fleet.edge = Some(follower.standing().clone());
        self.set_access(id, follower.rules());
        for peer in follower
            .rules()
            .peers
            .keys()
            .filter(|it| !known.contains_key(it))
        {
            // The real connection gate refuses unknown peers, so a sync stream starts with a new connection.
            if let Some(member) = self.node_of(peer) {
                self.disconnect(id, member);
            }
        }
        for (name, generation) in follower.databases() {
            self.use_at_edge(id, DatabaseId::of(name, generation));
        }
        let pause = Time::from_duration(POLL_INTERVAL);
        self.spawn(id, pause, move |world| world.poll_members(id, follower));
    }

    /// The operator grants all databases, and repeats that until the members know the replica.
    fn grant_edge(&mut self, member: NodeId) -> Option<()> {
        let (id, read_only) = self.fleet.directives.edge?;
        let databases = self.fleet.names.iter().map(base_name).collect();
        let grant = ReplicaGrant {
            databases,
            read_only,
        };
        let (peer, token) = (self.peer_of(id)?, self.fleet.number());
        self.run_controller(member, |it, now| {
            (
                (),
                it.add_replica(token, peer, &grant, None, now + POLL_INTERVAL),
            )
        })
    }

    fn use_at_edge(&mut self, id: NodeId, database: DatabaseId) -> Option<()> {
        let node = self.nodes.get_mut(id)?;
        if node.databases.insert(database) {
            node.disk_mut().create(database);
            self.count("edge_databases_opened");
            self.submit(id, Work::Open(database), Sender::Nobody);
        } else if self.fleet.directives.locks && !self.healed {
            self.renew_session(id, database);
        } else if !node.process()?.machine.access().is_read_only()
            && !self.healed
            && self.quiet_until().is_none()
            && self.random.below(4) == 0
        {
            let number = self.fleet.number();
            let key = Key::parse(&format!("/edge/{}", number % 4)).ok()?;
            let (value, expiry) = (number.to_string().into(), self.draw_expiry(id));
            let ops = vec![LocalOp::new(key, Change::Put { value, expiry })];
            let question = self.question(database, request(number), ops, Durability::Sync);
            let work = self.member_write(id, &question);
            self.count("edge_writes");
            self.submit(id, work, Sender::Nobody);
        }
        Some(())
    }
}
