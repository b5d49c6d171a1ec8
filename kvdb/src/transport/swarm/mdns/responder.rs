//! Decides when to send this node's records. Section numbers are those of RFC 6762.

use std::net::SocketAddr;
use std::time::Duration;

use hickory_proto::op::{Message, OpCode};
use hickory_proto::rr::Record;

use super::records::Records;
use super::{MIN_GAP, PORT, jitter};

/// The added delay for a query whose known answers continue in further packets (section 7.2).
const KNOWN_ANSWERS_DELAY: Duration = Duration::from_millis(380);
/// The longest time to live in a response to an ordinary resolver (section 6.7).
const LEGACY_TTL: u32 = 10;

/// A record that is to be sent.
struct Pending {
    record: Record,
    at: Duration,
    /// The querier, if no other host waits for the record.
    asker: Option<SocketAddr>,
}

pub(super) struct Responder {
    records: Records,
    /// Has each record at most once.
    pending: Vec<Pending>,
    last_response: Option<Duration>,
}

impl Responder {
    /// A responder that announces its records twice (section 8.3).
    pub(super) fn new(records: Records, random: u64) -> Self {
        let mut responder = Self {
            records,
            pending: Vec::new(),
            last_response: None,
        };
        responder.announce(jitter(random));
        responder
    }

    fn announce(&mut self, at: Duration) {
        for record in self.records.own.clone() {
            self.schedule(record, at, None);
        }
    }

    fn schedule(&mut self, record: Record, at: Duration, asker: Option<SocketAddr>) {
        match self.pending.iter_mut().find(|it| it.record == record) {
            Some(pending) => _ = pending.asker.take_if(|it| Some(*it) != asker),
            None => self.pending.push(Pending { record, at, asker }),
        }
    }

    /// Schedules the answers to a query. Returns the unicast response if the querier is an ordinary resolver (section 6.7). Nodes of
    /// release 0.7.0 look like one but read only multicast, so their answers are scheduled too.
    pub(super) fn query(
        &mut self,
        query: &Message,
        from: SocketAddr,
        now: Duration,
        random: u64,
    ) -> Option<Message> {
        // Section 7.1.
        let is_known = |record: &Record| {
            let mut known = query.answers.iter();
            known.any(|it| it == record && it.ttl >= record.ttl / 2)
        };
        self.pending
            .retain(|it| it.asker != Some(from) || !is_known(&it.record));
        let mut answers = Vec::new();
        for record in query.queries.iter().flat_map(|it| self.records.answers(it)) {
            if !is_known(record) && !answers.contains(record) {
                answers.push(record.clone());
            }
        }
        // Other hosts may answer too, unless there is one question and only this node can answer it (sections 6 and 6.3).
        let delay = if query.metadata.truncation {
            KNOWN_ANSWERS_DELAY + jitter(random)
        } else if query.queries.len() == 1 && answers.iter().all(|it| it.mdns_cache_flush) {
            Duration::ZERO
        } else {
            jitter(random)
        };
        for record in &answers {
            self.schedule(record.clone(), now + delay, Some(from));
        }
        (from.port() != PORT && !answers.is_empty()).then(|| self.legacy_response(query, answers))
    }

    fn legacy_response(&self, query: &Message, answers: Vec<Record>) -> Message {
        let mut response = self.response(answers);
        response.metadata.id = query.metadata.id;
        response.queries.clone_from(&query.queries);
        for record in response.answers.iter_mut().chain(&mut response.additionals) {
            record.ttl = LEGACY_TTL;
            record.mdns_cache_flush = false;
        }
        response
    }

    /// When [`Self::poll`] has a response.
    pub(super) fn wake(&self) -> Option<Duration> {
        let first = self.pending.iter().map(|it| it.at).min()?;
        Some(first.max(self.last_response.map_or(first, |at| at + MIN_GAP)))
    }

    /// The multicast response that is due.
    pub(super) fn poll(&mut self, now: Duration) -> Option<Message> {
        self.wake().filter(|at| *at <= now)?;
        let due = self.pending.extract_if(.., |it| it.at <= now);
        let answers = due.map(|it| it.record).collect();
        if self.last_response.replace(now).is_none() {
            self.announce(now);
        }
        Some(self.response(answers))
    }

    /// Withdraws the records, if any were sent (section 10.1).
    pub(super) fn goodbye(&self) -> Option<Message> {
        self.last_response?;
        let mut goodbye = self.response(self.records.own.clone());
        goodbye.additionals.clear();
        for record in &mut goodbye.answers {
            record.ttl = 0;
        }
        Some(goodbye)
    }

    fn response(&self, answers: Vec<Record>) -> Message {
        let mut response = Message::response(0, OpCode::Query);
        response.metadata.authoritative = true;
        response.additionals = self.records.additionals(&answers);
        response.answers = answers;
        response
    }
}
