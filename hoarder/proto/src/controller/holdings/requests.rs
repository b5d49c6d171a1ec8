//! Flow control for the reports that joiners request.
//!
//! After a restart, every database requests a report from each of its holders at once. Thousands of requests would delay
//! heartbeats until the members declared each other dead and started over.

use std::collections::{BTreeMap, BTreeSet};

use crdt::DatabaseId;
use kvdb_proto::PeerId;

use super::database::Databases;
use crate::Moment;
use crate::controller::context::{Context, Rpc};

/// The maximum number of outstanding requests per member.
const WINDOW: usize = 256;

#[derive(Debug, Default)]
struct Window {
    queued: BTreeSet<DatabaseId>,
    /// The queue is served round-robin from here, so that repeated requests starve no database.
    cursor: Option<DatabaseId>,
    /// When each unanswered request was sent.
    sent: BTreeMap<u64, Moment>,
}

impl Window {
    fn next(&mut self) -> Option<DatabaseId> {
        let following = self.cursor.and_then(|at| self.queued.range(at..).next());
        self.cursor = following.or(self.queued.first()).copied();
        self.queued.take(&self.cursor?)
    }
}

/// The requests to each member.
#[derive(Debug, Default)]
pub(crate) struct Requests(BTreeMap<PeerId, Window>);

impl Requests {
    pub(super) fn enqueue(&mut self, peer: PeerId, database: DatabaseId) {
        self.0.entry(peer).or_default().queued.insert(database);
    }

    pub(super) fn answered(&mut self, peer: &PeerId, id: u64) {
        if let Some(window) = self.0.get_mut(peer) {
            window.sent.remove(&id);
        }
    }

    /// Gives up on the requests that were sent at or before `time`.
    pub(super) fn expire(&mut self, time: Moment) {
        self.0.retain(|_, window| {
            window.sent.retain(|_, sent| *sent > time);
            !(window.sent.is_empty() && window.queued.is_empty())
        });
    }

    /// Sends queued requests while each member's window has capacity.
    pub(super) fn send(&mut self, cx: &mut Context, databases: &Databases) {
        for (peer, window) in &mut self.0 {
            while window.sent.len() < WINDOW
                && let Some(database) = window.next()
            {
                if let Some(holding) = databases.holding(&database).filter(|it| it.is_joining()) {
                    let rpc = Rpc::Holding(database, holding.generation());
                    let id = cx.out.request_report(*peer, database, rpc);
                    window.sent.insert(id, cx.last);
                }
            }
        }
    }
}
