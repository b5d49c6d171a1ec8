//! Decides when to query for other nodes, and reads their responses. Section numbers are those of RFC 6762.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use crdt::Backoff;
use hickory_proto::op::{Message, MessageType, OpCode, Query};
use hickory_proto::rr::rdata::PTR;
use hickory_proto::rr::{Name, RData, Record, RecordType};
use kvdb_proto::discovery::address::{ip, is_relayed, ranked};
use kvdb_proto::replication::peer_in;
use libp2p::Multiaddr;

use super::records::{ADDRESS_KEY, TTL, pointer};
use super::{MIN_GAP, Neighbour, PORT, jitter};

/// Section 5.2.
const QUERIES: Backoff = Backoff::new(MIN_GAP, Duration::from_secs(3_600));
/// The parts of its time to live, in percent, after which an instance is asked for again (section 5.2).
const REFRESHES: [u32; 4] = [80, 85, 90, 95];
/// Further nodes are reported, but neither listed as known nor asked for again.
pub(super) const MAX_INSTANCES: usize = 128;
/// This many questions or known answers fit in an Ethernet frame.
const NAMES_PER_PACKET: usize = 16;

/// A node whose TXT record has arrived.
struct Instance {
    heard_at: Duration,
    ttl: Duration,
    /// Up to 2 % of `ttl`, which delays the refreshes.
    offset: Duration,
}

impl Instance {
    fn remaining(&self, now: Duration) -> Duration {
        (self.heard_at + self.ttl).saturating_sub(now)
    }

    fn refresh_after(&self, last_query: Duration) -> Option<Duration> {
        let times = REFRESHES.map(|percent| self.heard_at + self.ttl * percent / 100 + self.offset);
        times.into_iter().find(|at| *at > last_query)
    }
}

pub(super) struct Browser {
    service: Name,
    instances: BTreeMap<Name, Instance>,
    /// The instances whose PTR record came without their TXT record, as from a reflector's cache.
    unresolved: BTreeSet<Name>,
    backoff: Backoff,
    next_query: Duration,
    last_query: Option<Duration>,
}

impl Browser {
    pub(super) fn new(service: Name, random: u64) -> Self {
        Self {
            service,
            instances: BTreeMap::new(),
            unresolved: BTreeSet::new(),
            backoff: QUERIES,
            next_query: jitter(random),
            last_query: None,
        }
    }

    /// When to query for the service.
    fn next_browse(&self) -> Duration {
        let last = self.last_query.unwrap_or_default();
        let instances = self.instances.values();
        let refreshes = instances.filter_map(|it| it.refresh_after(last));
        refreshes.fold(self.next_query, Duration::min)
    }

    /// When [`Self::poll`] has a query.
    pub(super) fn wake(&self) -> Duration {
        let allowed = self.last_query.map_or(self.next_query, |at| at + MIN_GAP);
        if self.unresolved.is_empty() {
            allowed.max(self.next_browse())
        } else {
            allowed
        }
    }

    /// The packets of the queries that are due.
    pub(super) fn poll(&mut self, now: Duration) -> Vec<Message> {
        let mut packets = Vec::new();
        if now < self.wake() {
            return packets;
        }
        if !self.unresolved.is_empty() {
            let names = std::mem::take(&mut self.unresolved).into_iter();
            packets.push(query(names.map(|it| Query::query(it, RecordType::TXT))));
        }
        if self.next_browse() <= now {
            packets.extend(self.browse(now));
        }
        if self.next_query <= now {
            self.next_query = now + self.backoff.next_delay();
        }
        self.last_query = Some(now);
        packets
    }

    /// The query for the service, with the answers that are known (sections 7.1 and 7.2).
    fn browse(&mut self, now: Duration) -> Vec<Message> {
        self.instances.retain(|_, it| !it.remaining(now).is_zero());
        let instances = self.instances.iter();
        let fresh = instances.filter(|(_, it)| it.remaining(now) > it.ttl / 2);
        let seconds = |time: Duration| u32::try_from(time.as_secs()).unwrap_or(TTL);
        let known =
            fresh.map(|(name, it)| pointer(&self.service, name, seconds(it.remaining(now))));
        let mut known = known.peekable();
        let mut question = Some(Query::query(self.service.clone(), RecordType::PTR));
        let mut packets = Vec::new();
        while question.is_some() || known.peek().is_some() {
            let mut packet = query(question.take());
            packet.add_answers(known.by_ref().take(NAMES_PER_PACKET));
            packet.metadata.truncation = known.peek().is_some();
            packets.push(packet);
        }
        packets
    }

    /// The nodes in a response.
    pub(super) fn response(
        &mut self,
        response: &Message,
        from: SocketAddr,
        now: Duration,
        random: u64,
    ) -> Vec<Neighbour> {
        let records = || response.answers.iter().chain(&response.additionals);
        // A node of release 0.7.0 has a TXT record for each address.
        let mut texts = BTreeMap::<&Name, Vec<&Record>>::new();
        for record in records().filter(|it| it.record_type() == RecordType::TXT) {
            if record.name.base_name() == self.service {
                texts.entry(&record.name).or_default().push(record);
            }
        }
        for record in records().filter(|it| it.name == self.service && it.ttl > 0) {
            if let RData::PTR(PTR(name)) = &record.data
                && name.base_name() == self.service
                && !texts.contains_key(name)
                && self.unresolved.len() < NAMES_PER_PACKET
            {
                self.unresolved.insert(name.clone());
            }
        }
        let mut neighbours = Vec::new();
        for (name, records) in texts {
            let seconds = records.iter().map(|it| it.ttl).fold(TTL, u32::min);
            let ttl = Duration::from_secs(seconds.into());
            self.unresolved.remove(name);
            self.instances.remove(name);
            if !ttl.is_zero() && self.instances.len() < MAX_INSTANCES {
                let instance = Instance {
                    heard_at: now,
                    ttl,
                    offset: ttl * u32::try_from(random % 200).unwrap_or_default() / 10_000,
                };
                self.instances.insert(name.clone(), instance);
            }
            neighbours.extend(neighbour(&records, from, ttl));
        }
        neighbours
    }
}

fn query(questions: impl IntoIterator<Item = Query>) -> Message {
    let mut query = Message::new(0, MessageType::Query, OpCode::Query);
    query.queries.extend(questions);
    query
}

/// The node that an instance's TXT records describe.
fn neighbour(records: &[&Record], from: SocketAddr, ttl: Duration) -> Option<Neighbour> {
    let texts = records.iter().filter_map(|record| match &record.data {
        RData::TXT(text) => Some(text.txt_data.iter()),
        _ => None,
    });
    let parse = |text: &[u8]| {
        str::from_utf8(text)
            .ok()?
            .strip_prefix(ADDRESS_KEY)?
            .parse()
            .ok()
    };
    let mut addresses: Vec<Multiaddr> = texts.flatten().filter_map(|it| parse(it)).collect();
    addresses.retain(|it| !is_relayed(it) && ip(it).is_some_and(|ip| may_name(from, ip)));
    Some(Neighbour {
        peer: peer_in(addresses.first()?)?,
        addresses: ranked(&addresses),
        ttl,
    })
}

/// Whether a sender may direct dials at an address: its own or, since it may be a reflector, a private one. Section 6 says to ignore a
/// response from another port, but nodes of release 0.7.0 send theirs so.
fn may_name(sender: SocketAddr, ip: IpAddr) -> bool {
    let is_private = match ip {
        IpAddr::V4(ip) => ip.is_private(),
        IpAddr::V6(ip) => ip.is_unique_local(),
    };
    ip == sender.ip() || (is_private && sender.port() == PORT)
}
