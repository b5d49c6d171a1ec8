//! The operator and the application of the replica that the `edge` directive names. It writes below `/edge`.

use crdt::internal::Write;
use crdt::{Change, DatabaseId, Durability, Key, LocalOp};
use hoarder_proto::replicas::{POLL_INTERVAL, ReplicaGrant, Standing};
use kvdb_proto::clock::internal::Terms;

use super::directives::EdgeDirective;
use super::request;
use crate::observe::NodeId;
use crate::time::Time;
use crate::world::World;

impl World {
    pub(super) fn is_scripted_edge(&self, id: NodeId) -> bool {
        self.has_edge_application(id)
            || self.fleet.directives.site.contains(&id)
            || self.is_hosted_edge(id)
    }

    fn has_edge_application(&self, id: NodeId) -> bool {
        self.fleet.directives.edge.is_some_and(|it| it.node == id)
    }

    /// Also keeps the time of every edge replica.
    pub(super) fn run_edge_application(&mut self, id: NodeId) -> Option<()> {
        let edge = self.fleet.edges.get(&id)?.machine.as_ref()?.edge().clone();
        for peer in edge.targets(self.since_start(id).duration()).into_keys() {
            let Some(member) = self.node_of(&peer) else {
                continue;
            };
            if let Some((time, node)) = self.ask_time(id, member).zip(self.nodes.get_mut(id)) {
                node.clock
                    .time
                    .set(Some(time), Terms::default(), node.clock.reading(self.now));
            }
            if self.has_edge_application(id)
                && self.poll_standing(id, member) == Some(Standing::Unknown)
            {
                self.grant_edge(member);
            }
        }
        for (name, generation) in edge.follower().databases() {
            if self.has_edge_application(id) {
                self.use_at_edge(id, DatabaseId::of(name, generation));
            }
        }
        self.spawn(id, Time::from_duration(POLL_INTERVAL), move |world| {
            _ = world.run_edge_application(id);
        });
        Some(())
    }

    /// The operator grants all databases, and repeats that until the members know the replica.
    fn grant_edge(&mut self, member: NodeId) -> Option<()> {
        let EdgeDirective {
            node: id,
            read_only,
        } = self.fleet.directives.edge?;
        let databases = self
            .fleet
            .names
            .iter()
            .map(crdt::DatabaseName::base_name)
            .collect();
        let grant = ReplicaGrant {
            databases,
            read_only,
        };
        let peer = self.peer_of(id)?;
        let token = self.fleet.number();
        self.run_controller(member, |it, now| {
            (
                (),
                it.add_replica(token, peer, &grant, None, now + POLL_INTERVAL),
            )
        })
    }

    fn use_at_edge(&mut self, id: NodeId, database: DatabaseId) -> Option<()> {
        let node = self.nodes.get(id)?;
        node.process()?.engine.replica(&database)?;
        if self.fleet.directives.locks && !self.healed {
            self.renew_session(id, database);
        } else if !node.process()?.machine.access().is_read_only()
            && !self.healed
            && self.quiet_until().is_none()
            && self.random.below(4) == 0
        {
            let number = self.fleet.number();
            let key = Key::parse(&format!("/edge/{}", number % 4)).ok()?;
            let value = number.to_string().into();
            let expiry = self.draw_expiry(id);
            let ops = vec![LocalOp::new(key, Change::Put { value, expiry })];
            let write = Write::from_local(ops, Some(request(number)));
            self.write_locally(id, database, write, Durability::Sync, |world, result| {
                if result.is_ok() {
                    world.count("edge_writes");
                }
            });
        }
        Some(())
    }
}
