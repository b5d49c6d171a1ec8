//! Pools stay within their limits, and no block waits for a dependency that is already merged.

use crdt::DatabaseId;
use crdt::limits::{MAX_PENDING_BLOCKS, MAX_PENDING_BYTES};

use super::{Check, Model, Verdict};
use crate::observe::{NodeId, WorldView};

#[derive(Debug)]
pub(super) struct Memory;

impl Check for Memory {
    fn name(&self) -> &'static str {
        "memory"
    }

    fn glance(
        &mut self,
        node: NodeId,
        database: DatabaseId,
        world: &WorldView<'_>,
        model: &Model,
    ) -> Verdict {
        if world.databases().len() > 1 {
            // A pending block waits only for blocks of its own database.
            let wanted = world
                .replica(node, &database)
                .into_iter()
                .flat_map(crdt::Replica::wanted);
            let others = || world.databases().iter().filter(|other| **other != database);
            let foreign =
                |dot: &crdt::Dot| others().any(|other| model.blocks.contains_key(&(*other, *dot)));
            if let Some(dot) = wanted.into_iter().find(foreign) {
                return Err(format!(
                    "n{node} keeps a block that waits for {dot} of another database"
                ));
            }
        }
        let (blocks, bytes) = world
            .replica(node, &database)
            .map_or((0, 0), crdt::Replica::pending);
        if blocks > MAX_PENDING_BLOCKS {
            return Err(format!(
                "n{node} has {blocks} blocks in its pending pool, the limit is {MAX_PENDING_BLOCKS}"
            ));
        }
        if bytes > MAX_PENDING_BYTES {
            return Err(format!(
                "n{node} has {bytes} bytes in its pending pool, the limit is {MAX_PENDING_BYTES}"
            ));
        }
        Ok(())
    }

    fn finish(&mut self, world: &WorldView<'_>, model: &Model) -> Verdict {
        for node in (0..world.nodes()).filter(|node| world.is_up(*node)) {
            for database in world.databases() {
                let Some(replica) = world.replica(node, database) else {
                    continue;
                };
                // A block may wait forever for a dependency that no honest node has.
                if let Some(dot) = replica
                    .wanted()
                    .find(|dot| model.copy(node, *database).covers(dot))
                {
                    return Err(format!(
                        "n{node} has blocks pending on {dot}, which it has already merged"
                    ));
                }
            }
        }
        Ok(())
    }
}
