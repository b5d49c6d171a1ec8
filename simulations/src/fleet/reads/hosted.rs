//! A read of [`crate::app`]. A member searches for a holder; any other node runs the holder's query on its own copy.

use std::collections::VecDeque;

use crdt::DatabaseId;
use hoarder_proto::read::{ReadFailure, Request, Response};
use kvdb_proto::ReadError;

use super::holder::{Feed, Snapshot};
use super::requester::Read;
use crate::observe::NodeId;
use crate::world::World;

pub(crate) struct HostedRead(Source);

enum Source {
    Fleet(Box<Read>),
    Local {
        node: NodeId,
        database: DatabaseId,
        responses: VecDeque<Response>,
        feed: Option<Box<Feed>>,
    },
}

impl HostedRead {
    pub(crate) fn open(
        world: &mut World,
        id: NodeId,
        request: Request,
    ) -> Result<Self, ReadFailure> {
        if world.fleet.members.contains(&id) {
            let read = Read::new(world, id, request).ok_or(ReadError::Closed)?;
            return Ok(Self(Source::Fleet(read.into())));
        }
        let database = DatabaseId::of(&request.database, 0);
        let snapshot = Snapshot::of(world, id, database).ok_or(ReadError::Closed)?;
        let (records, feed) = snapshot.run(&request.query)?;
        let mut responses = VecDeque::from([Response::Started { stale: false }]);
        responses.extend(records.into_iter().map(Response::Record));
        responses.extend(feed.is_none().then_some(Response::End));
        Ok(Self(Source::Local {
            node: id,
            database,
            responses,
            feed: feed.map(Box::new),
        }))
    }

    /// The next response, if one is available. `End` and `Failed` are final.
    pub(crate) fn poll(&mut self, world: &mut World) -> Option<Response> {
        match &mut self.0 {
            Source::Fleet(read) => read.poll(world),
            Source::Local {
                node: id,
                database,
                responses,
                feed,
            } => {
                if let Some(feed) = feed.as_mut().filter(|_| responses.is_empty()) {
                    let snapshot = Snapshot::of(world, *id, *database).ok_or(ReadError::Closed);
                    match snapshot.and_then(|it| feed.changes(&it)) {
                        Ok(records) => responses.extend(records.into_iter().map(Response::Record)),
                        Err(error) => return Some(Response::Failed(error.into())),
                    }
                }
                responses.pop_front()
            }
        }
    }
}
