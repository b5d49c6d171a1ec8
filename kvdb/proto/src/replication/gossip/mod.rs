//! The gossipsub state machine: publishing, validation and detection of silent subscribers. It serves fleets, and standalone peers of
//! earlier releases. Current standalone peers use `sync::spread` instead.
//!
//! The driver supplies messages, engine events and the time, and executes the outputs.
//!
//! Messages go to all subscribers, because the gossipsub mesh of a small cluster is often empty. With more than 16 peers, about
//! four of the author's neighbours forward its gossip, instead of all.
//!
//! An announcement is a signed summary of a node's copy. It repeats every 10 s (± 30 %), multiplied by a quarter of the number of
//! subscribers. While a database is idle, the interval backs off to 5 min, which outside a fleet is multiplied likewise. Each announcement
//! states its interval, so a receiver can tell an idle peer from a broken subscription. Announcements are not forwarded, because only a
//! neighbour can sync with the publisher.

mod liveness;
mod rate;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use crdt::mutation::{Mutation, active};
use crdt::{Block, DatabaseId, Dot, Signer, Verifier};
use libp2p_identity::PeerId;

use super::budget::{self, Budget};
use super::local::Locals;
use super::{Moment, Wakeup};
use crate::engine::types::Progress;
use crate::identity::peer_of;
use crate::limits::replication::{
    GOSSIP_BLOCK_COST, GOSSIP_COST, GOSSIP_COST_PER_PEER, GOSSIP_COST_PER_PEER_PER_SECOND,
    GOSSIP_COST_PER_SECOND, MAX_ANNOUNCE_INTERVALS, MAX_BOOTS_PER_PUBLISHER, MAX_GOSSIP_AHEAD,
    MAX_GOSSIP_BLOCK_BYTES, MAX_GOSSIP_PAUSE, MAX_PUBLISHERS_PER_DATABASE, MAX_SYNC_GAP,
    MIN_ANNOUNCE_GAP, REBROADCAST_INTERVAL, WIDE_PEERS,
};
use crate::wire::{Announce, Message, WireError};
use liveness::Liveness;
use rate::Rate;

/// Announcements of one busy database that a node gets per interval, however many peers it has.
const ANNOUNCERS_PER_INTERVAL: usize = 4;
/// The expected number of neighbours that forward a block when its database has more than `WIDE_PEERS` subscribers.
const FORWARDERS: u64 = 4;

/// The topic of a database.
#[must_use]
pub fn topic(database: &DatabaseId) -> String {
    format!("kvdb/1/{}", hex::encode(&database.0[..16]))
}

/// An input to the state machine.
#[derive(Debug)]
pub enum Input<'a> {
    /// A database was opened.
    Opened(DatabaseId),
    /// A database was closed.
    Closed(DatabaseId),
    /// A database has advanced.
    Advanced {
        /// The database.
        database: DatabaseId,
        /// The changes.
        progress: &'a Progress,
        /// Every subscriber has a live feed, so publishing would duplicate the blocks.
        fed: bool,
    },
    /// A message of this database's topic.
    Message {
        /// The database whose topic it is.
        database: DatabaseId,
        /// The forwarding peer.
        from: PeerId,
        /// Its data.
        data: Bytes,
    },
    /// The outcome of a block delivery.
    Delivered {
        /// The database.
        database: DatabaseId,
        /// The forwarding peer.
        from: PeerId,
        /// The block's author, or the forwarding peer if the author's key yields no peer id.
        author: PeerId,
        /// Whether the block was merged, now or earlier.
        merged: bool,
    },
    /// A connection was established.
    Connected(PeerId),
    /// The last connection with a peer is gone.
    Disconnected(PeerId),
    /// A connected peer subscribed to the topic of a database.
    Subscribed(PeerId, DatabaseId),
    /// A peer unsubscribed from a topic.
    Unsubscribed(PeerId, DatabaseId),
    /// A timer is due.
    Tick,
}

/// The result of validating a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// Forward the message.
    Accept,
    /// A duplicate: neither forwarded nor penalized.
    Ignore,
    /// Malformed or forged.
    Reject,
}

/// An action for the driver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Subscribe to the topic of a database.
    Subscribe(DatabaseId),
    /// Unsubscribe from the topic of a database.
    Unsubscribe(DatabaseId),
    /// Publish on the topic of a database.
    Publish(DatabaseId, Bytes),
    /// The validation result for the message that was just processed.
    Verdict(Verdict),
    /// Give a block to the engine and respond with `Delivered`.
    Deliver {
        /// The database.
        database: DatabaseId,
        /// The forwarding peer.
        from: PeerId,
        /// The block's author, or the forwarding peer if the author's key yields no peer id.
        author: PeerId,
        /// The block.
        block: Block,
    },
    /// Start an anti-entropy round with a peer. Carries the version vector hash that the peer announced, if any.
    StartSync(DatabaseId, PeerId, Option<[u8; 32]>),
    /// Pause reading from a peer that exceeded its rate limit.
    Pause(PeerId, Duration),
    /// Disconnect from a peer and dial it again.
    Reconnect(PeerId),
    /// This node has the same blocks as the publisher, but different heads or a different digest.
    Disagreement(DatabaseId, PeerId),
}

/// Announcement settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GossipOptions {
    /// The boot id: random for each start of the node, and below 2^63.
    pub boot: u64,
    /// Time between announcements of one database, on average; longer while nothing changes.
    pub interval: Duration,
}

/// The gossip state of one open database.
#[derive(Debug)]
struct Topic {
    rate: Rate,
    /// When the database last changed or gained a subscriber.
    active_at: Moment,
    announce_at: Moment,
    announced_at: Option<Moment>,
    /// Each publisher's boot ids with their last counters, newest last.
    publishers: BTreeMap<[u8; 32], Vec<BootCounter>>,
}

/// The last announcement counter seen from one boot of a publisher.
#[derive(Debug)]
struct BootCounter {
    boot: u64,
    counter: u64,
}

/// The gossip state machine of one node.
pub struct GossipMachine {
    me: PeerId,
    options: GossipOptions,
    pub(crate) is_in_fleet: bool,
    topics: BTreeMap<DatabaseId, Topic>,
    /// When each database is announced.
    due: BTreeSet<Wakeup<DatabaseId>>,
    liveness: Liveness,
    /// The announcement counter. All databases share it, so that a reopened database repeats no number.
    counter: u64,
    budget: Budget,
    random: Box<dyn FnMut() -> u64 + Send>,
    signer: Box<dyn Signer + Send>,
    verifier: Box<dyn Verifier + Send>,
    out: Vec<Output>,
}

impl std::fmt::Debug for GossipMachine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("GossipMachine")
            .field("topics", &self.topics)
            .field("hearing", &self.liveness)
            .finish_non_exhaustive()
    }
}

impl GossipMachine {
    /// A machine without databases and peers.
    #[must_use]
    pub fn new(
        me: PeerId,
        options: GossipOptions,
        signer: Box<dyn Signer + Send>,
        verifier: Box<dyn Verifier + Send>,
        random: Box<dyn FnMut() -> u64 + Send>,
    ) -> Self {
        let liveness = Liveness::new(options.interval);
        let budget = Budget::new(
            budget::Rate {
                burst: GOSSIP_COST_PER_PEER,
                per_second: GOSSIP_COST_PER_PEER_PER_SECOND,
            },
            budget::Rate {
                burst: GOSSIP_COST,
                per_second: GOSSIP_COST_PER_SECOND,
            },
        );
        let topics = BTreeMap::new();
        let due = BTreeSet::new();
        let out = Vec::new();
        Self {
            me,
            options,
            is_in_fleet: false,
            topics,
            due,
            liveness,
            counter: 0,
            budget,
            random,
            signer,
            verifier,
            out,
        }
    }

    /// Processes one input.
    pub fn handle(&mut self, input: Input<'_>, locals: &Locals, now: Moment) -> Vec<Output> {
        match input {
            Input::Opened(database) => self.opened(database, now),
            Input::Closed(database) => {
                if let Some(topic) = self.topics.remove(&database) {
                    self.due.remove(&Wakeup {
                        at: topic.announce_at,
                        id: database,
                    });
                    self.liveness.closed(&database);
                    self.out.push(Output::Unsubscribe(database));
                }
            }
            Input::Advanced {
                database,
                progress,
                fed,
            } => self.advanced(database, progress, fed, now),
            Input::Message {
                database,
                from,
                data,
            } => {
                self.liveness.heard(from, database, now);
                let verdict = self.judge(database, from, data, locals, now);
                self.out.insert(0, Output::Verdict(verdict));
            }
            Input::Delivered {
                database,
                from,
                author,
                merged,
            } => {
                if !merged {
                    self.start_sync(database, from, author, None);
                }
            }
            Input::Connected(peer) => self.liveness.connected(peer),
            Input::Disconnected(peer) => self.liveness.disconnected(&peer),
            Input::Subscribed(_, database) if !self.topics.contains_key(&database) => {}
            Input::Subscribed(peer, database) => {
                self.liveness.subscribed(peer, database, now);
                // The subscriber assumes this interval until the first announcement.
                self.mark_active(database, self.options.interval, now);
            }
            Input::Unsubscribed(peer, database) => self.liveness.unsubscribed(&peer, &database),
            Input::Tick => self.tick(locals, now),
        }
        std::mem::take(&mut self.out)
    }

    /// When the driver must next send `Tick`.
    #[must_use]
    pub fn wake(&self) -> Option<Moment> {
        self.due
            .first()
            .map(|it| it.at)
            .into_iter()
            .chain(self.liveness.wake())
            .min()
    }

    /// Peers that are subscribed to the topic of a database.
    pub fn subscribers(&self, database: &DatabaseId) -> impl Iterator<Item = PeerId> + '_ {
        self.liveness.subscribers(*database)
    }

    pub(crate) fn is_subscribed(&self, peer: &PeerId, database: &DatabaseId) -> bool {
        self.liveness.is_subscribed(peer, database)
    }

    fn opened(&mut self, database: DatabaseId, now: Moment) {
        let announce_at = now + self.jittered(self.options.interval);
        let rate = Rate::new(now);
        let publishers = BTreeMap::new();
        let topic = Topic {
            rate,
            active_at: now,
            announce_at,
            announced_at: None,
            publishers,
        };
        match self.topics.insert(database, topic) {
            None => self.out.push(Output::Subscribe(database)),
            Some(before) => {
                self.due.remove(&Wakeup {
                    at: before.announce_at,
                    id: database,
                });
            }
        }
        self.due.insert(Wakeup {
            at: announce_at,
            id: database,
        });
    }

    fn announce_at(&mut self, database: DatabaseId, at: Moment) {
        if let Some(topic) = self.topics.get_mut(&database) {
            self.due.remove(&Wakeup {
                at: topic.announce_at,
                id: database,
            });
            topic.announce_at = at;
            self.due.insert(Wakeup { at, id: database });
        }
    }

    /// Adds ±30% jitter, so that nodes do not announce simultaneously.
    fn jittered(&mut self, interval: Duration) -> Duration {
        let thousandth = u32::try_from((self.random)() % 601).unwrap_or(300);
        interval * (700 + thousandth) / 1_000
    }

    /// The factor by which the announcement interval grows with the number of subscribers, so that each node receives a constant rate.
    fn shares(&self, database: DatabaseId) -> u32 {
        let shares = self.subscribers(&database).count() / ANNOUNCERS_PER_INTERVAL;
        let shares = u32::try_from(shares).unwrap_or(u32::MAX);
        shares.clamp(1, MAX_ANNOUNCE_INTERVALS)
    }

    /// The announcement interval of a busy database.
    fn shortest_interval(&self, database: DatabaseId) -> Duration {
        (self.options.interval * self.shares(database))
            .min(MAX_SYNC_GAP)
            .max(self.options.interval)
    }

    /// The announcement interval, which grows with idle time so that unused databases cost little.
    fn interval(&self, database: DatabaseId, active_at: Moment, now: Moment) -> Duration {
        let longest = (self.options.interval * MAX_ANNOUNCE_INTERVALS).min(MAX_SYNC_GAP);
        let shares = if self.is_in_fleet {
            1
        } else {
            self.shares(database)
        };
        (now.saturating_sub(active_at).min(longest) * shares)
            .min(REBROADCAST_INTERVAL.1)
            .max(self.shortest_interval(database))
    }

    /// Announces within `interval` after a change or a new subscriber.
    fn mark_active(&mut self, database: DatabaseId, interval: Duration, now: Moment) {
        let Some(topic) = self.topics.get_mut(&database) else {
            return;
        };
        topic.active_at = now;
        if topic.announce_at > now + interval * 13 / 10 {
            let at = now + self.jittered(interval);
            self.announce_at(database, at);
        }
    }

    /// Whether to forward a valid block. Most neighbours of an author with many subscribers have it already, so a few suffice.
    pub(crate) fn forwards(&mut self, database: &DatabaseId, author: &PeerId) -> bool {
        let subscribers = self.subscribers(database).count();
        subscribers <= WIDE_PEERS
            || !self.liveness.is_connected(author)
            || (self.random)() % (subscribers as u64) < FORWARDERS
    }

    /// The number of databases whose gossip this node has joined.
    pub(crate) fn topics(&self) -> usize {
        self.topics.len()
    }

    fn advanced(&mut self, database: DatabaseId, progress: &Progress, fed: bool, now: Moment) {
        let Some(topic) = self.topics.get_mut(&database) else {
            return;
        };
        let mut unsent = progress.sealed_overflow;
        for block in progress.sealed.iter().filter(|_| !fed) {
            let bytes = block.bytes();
            // Blocks of version 3 are only announced, because gossip may reach peers that cannot read them.
            if bytes.len() <= MAX_GOSSIP_BLOCK_BYTES
                && block.version() < 3
                && topic.rate.allows(bytes.len(), now)
            {
                self.out.push(Output::Publish(
                    database,
                    Message::Block(bytes.clone()).encode(),
                ));
            } else {
                unsent = true;
            }
        }
        if progress.vv.is_empty() {
            return;
        }
        if unsent && !fed {
            let allowed = topic
                .announced_at
                .map_or(now, |at| now.max(at + MIN_ANNOUNCE_GAP));
            let at = topic.announce_at.min(allowed);
            self.announce_at(database, at);
        }
        self.mark_active(database, self.shortest_interval(database), now);
    }

    fn tick(&mut self, locals: &Locals, now: Moment) {
        while let Some(due) = self.due.first().copied().filter(|it| it.at <= now) {
            self.announce(due.id, locals, now);
        }
        for (peer, database) in self.liveness.timed_out(now) {
            if self.topics.contains_key(&database) {
                self.out.push(Output::StartSync(database, peer, None));
                self.out.push(Output::Reconnect(peer));
            }
        }
    }

    fn announce(&mut self, database: DatabaseId, locals: &Locals, now: Moment) {
        let Some(topic) = self.topics.get(&database) else {
            return;
        };
        let interval = self.interval(database, topic.active_at, now);
        let next = now + self.jittered(interval);
        self.announce_at(database, next);
        let Some(topic) = self.topics.get_mut(&database) else {
            return;
        };
        topic.announced_at = Some(now);
        let Some(local) = locals.get(&database) else {
            return;
        };
        self.counter += 1;
        let summary = local.summary();
        let announce = Announce {
            database,
            publisher: [0; 32],
            boot: self.options.boot,
            counter: self.counter,
            heads_hash: summary.heads_hash,
            vv_hash: summary.vv_hash,
            digest: summary.digest,
            interval_ms: u64::try_from(interval.as_millis()).unwrap_or(u64::MAX >> 1),
            signature: [0; 64],
        };
        let message = Message::Announce(Box::new(announce.signed(self.signer.as_ref())));
        self.out.push(Output::Publish(database, message.encode()));
    }

    fn judge(
        &mut self,
        database: DatabaseId,
        from: PeerId,
        data: Bytes,
        locals: &Locals,
        now: Moment,
    ) -> Verdict {
        if !self.topics.contains_key(&database) {
            return Verdict::Ignore;
        }
        let message = Message::decode(data);
        let cost = if matches!(message, Ok(Message::Block(_))) {
            GOSSIP_BLOCK_COST
        } else {
            1
        };
        // Charge only the sender, so that a flooding peer cannot starve the others.
        let ahead = self.budget.charge_peer(from, cost, now);
        let looked_at = ahead <= MAX_GOSSIP_AHEAD && self.budget.allows_global(cost, now);
        if !ahead.is_zero() {
            self.out
                .push(Output::Pause(from, ahead.min(MAX_GOSSIP_PAUSE)));
        }
        if !looked_at || !ahead.is_zero() {
            // Sync recovers any messages dropped here or by a full queue.
            self.out.push(Output::StartSync(database, from, None));
        }
        if !looked_at {
            return Verdict::Ignore;
        }
        match message {
            Ok(Message::Block(bytes)) => self.judge_block(database, from, bytes, locals),
            Ok(Message::Announce(announce)) => {
                self.judge_announce(database, from, &announce, locals, now)
            }
            // Newer releases may add message kinds.
            Err(WireError::UnknownKind { .. }) => Verdict::Ignore,
            Err(_) => Verdict::Reject,
        }
    }

    fn judge_block(
        &mut self,
        database: DatabaseId,
        from: PeerId,
        bytes: Bytes,
        locals: &Locals,
    ) -> Verdict {
        // Recognize merged blocks by their dot, without verifying the signature.
        let covered = |dot: &Dot| locals.get(&database).is_some_and(|local| local.covers(dot));
        match Block::from_store(bytes.clone()) {
            Ok(block) if block.database() == database && covered(&block.dot()) => {
                return Verdict::Ignore;
            }
            Ok(block) if block.database() == database => {}
            _ => return Verdict::Reject,
        }
        let Ok(block) = Block::verify(bytes, self.verifier.as_mut()) else {
            return Verdict::Reject;
        };
        let author = peer_of(&block.author().public_key).unwrap_or(from);
        if !active(Mutation::GossipBlockLost) {
            self.out.push(Output::Deliver {
                database,
                from,
                author,
                block,
            });
        }
        Verdict::Accept
    }

    fn judge_announce(
        &mut self,
        database: DatabaseId,
        from: PeerId,
        announce: &Announce,
        locals: &Locals,
        now: Moment,
    ) -> Verdict {
        let Some(topic) = self.topics.get(&database) else {
            return Verdict::Ignore;
        };
        let Some(publisher) = peer_of(&announce.publisher) else {
            return Verdict::Reject;
        };
        if announce.database != database {
            return Verdict::Reject;
        }
        if publisher == self.me || topic.is_stale(announce) {
            return Verdict::Ignore;
        }
        if !announce.verify(self.verifier.as_mut()) {
            return Verdict::Reject;
        }
        let Some(topic) = self.topics.get_mut(&database) else {
            return Verdict::Ignore;
        };
        topic.remember(announce);
        self.liveness.announced(
            publisher,
            database,
            Duration::from_millis(announce.interval_ms),
            now,
        );
        if let Some(local) = locals.get(&database) {
            let ours = local.summary();
            if ours.vv_hash != announce.vv_hash {
                if !active(Mutation::AnnouncementIgnored) {
                    self.start_sync(database, from, publisher, Some(announce.vv_hash));
                }
            } else if (ours.heads_hash, ours.digest) != (announce.heads_hash, announce.digest) {
                self.out.push(Output::Disagreement(database, publisher));
            }
        }
        Verdict::Accept
    }

    /// Syncs with the author if it is connected, otherwise with the forwarding peer.
    fn start_sync(
        &mut self,
        database: DatabaseId,
        from: PeerId,
        origin: PeerId,
        announced: Option<[u8; 32]>,
    ) {
        let with_origin = self.liveness.is_connected(&origin);
        // A forwarded announcement does not describe the forwarding peer.
        let announced = announced.filter(|_| with_origin);
        self.out.push(Output::StartSync(
            database,
            if with_origin { origin } else { from },
            announced,
        ));
    }
}

impl Topic {
    fn is_stale(&self, announce: &Announce) -> bool {
        let mut boots = self
            .publishers
            .get(&announce.publisher)
            .into_iter()
            .flatten();
        boots.any(|latest| latest.boot == announce.boot && latest.counter >= announce.counter)
    }

    /// Records the counter, evicting a publisher at the limit. Replaying an evicted publisher costs
    /// one anti-entropy round.
    fn remember(&mut self, announce: &Announce) {
        if self.publishers.len() >= MAX_PUBLISHERS_PER_DATABASE
            && !self.publishers.contains_key(&announce.publisher)
        {
            self.publishers.pop_first();
        }
        let boots = self.publishers.entry(announce.publisher).or_default();
        match boots.iter_mut().find(|it| it.boot == announce.boot) {
            Some(known) => known.counter = announce.counter,
            None => {
                if boots.len() >= MAX_BOOTS_PER_PUBLISHER {
                    boots.remove(0);
                }
                boots.push(BootCounter {
                    boot: announce.boot,
                    counter: announce.counter,
                });
            }
        }
    }
}
