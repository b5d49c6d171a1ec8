//! Offer and commit, on the production tickets, rounds and members. Each job increments a counter and replies with its value.

use std::collections::VecDeque;

use crdt::{Condition, DatabaseId, Key, RequestId};
use hoarder_proto::internal::{
    Fault, JobTicket, Offer, Outcome, Resolution, Round, Sequel, Verdict,
};
use hoarder_proto::wire::{Answer, Code};

use super::harness::{Harness, Submitted, Token, seeds};
use crate::fleet::clients::put_if;
use crate::fleet::listing;
use crate::observe::NodeId;

/// How long a client waits for a sequencer on another member, in milliseconds.
const TIMEOUT: u64 = 300;

fn counter() -> Key {
    Key::parse("/n").unwrap()
}

/// A client, and the number of its ticket.
type Job = (usize, usize);

enum Message {
    Submit(Job),
    Offer(Job, Offer<u64>),
    Vote(Job, bool),
    Verdict(Job, Verdict<Fault>),
}

enum Phase {
    Reading(Token),
    Offering(u64, Submitted, Vec<Option<bool>>),
    Committing(Token),
}

#[derive(Default)]
struct Sequencer {
    new: Vec<Job>,
    again: VecDeque<Round<Job>>,
    running: Option<(Round<Job>, Phase)>,
}

struct Client {
    node: NodeId,
    tickets: Vec<JobTicket<u64>>,
    /// When it gives up on the decider.
    deadline: Option<u64>,
    settling: Option<(Token, u64)>,
    reply: Option<u64>,
}

struct Model {
    fleet: Harness,
    db: DatabaseId,
    now: u64,
    requests: u64,
    clients: Vec<Client>,
    sequencers: [Sequencer; 3],
    /// Each takes a millisecond, and is addressed to a node's sequencer or clients.
    messages: Vec<(NodeId, NodeId, Message)>,
    /// The node that takes no steps and exchanges no messages, and until when.
    stopped: Option<(NodeId, u64)>,
    /// Whether each settled write had committed.
    settled: Vec<bool>,
}

impl Model {
    fn submit(&mut self, client: usize, to: NodeId) {
        let it = &mut self.clients[client];
        it.deadline = (to != it.node).then_some(self.now + TIMEOUT);
        self.messages
            .push((it.node, to, Message::Submit((client, it.tickets.len()))));
        it.tickets.push(JobTicket::Open(None));
    }

    fn close(&mut self, (client, ticket): Job, verdict: Option<Verdict<Fault>>) {
        let it = &mut self.clients[client];
        if matches!(it.tickets[ticket], JobTicket::Closed) {
            return;
        }
        it.deadline = None;
        let node = it.node;
        match it.tickets[ticket].close(verdict, |fault| *fault) {
            Resolution::Reply(value) => it.reply = Some(value),
            Resolution::Again | Resolution::Fail(_) => self.submit(client, node),
            Resolution::Settle(RequestId(id), value) => {
                let id = u64::from_be_bytes(*id.first_chunk().unwrap());
                let empty = Submitted::Write {
                    ops: Vec::new(),
                    conditional: true,
                };
                it.settling = Some((self.fleet.submit_call(node, self.db, id, empty), value));
            }
        }
    }

    fn deliver(&mut self, from: NodeId, to: NodeId, message: Message) {
        match message {
            Message::Submit(job) => self.sequencers[to].new.push(job),
            Message::Offer(job, offer) => {
                let vote = self.clients[job.0].tickets[job.1].accept(offer);
                self.messages.push((to, from, Message::Vote(job, vote)));
            }
            Message::Vote(job, vote) => {
                if let Some((round, Phase::Offering(.., votes))) = &mut self.sequencers[to].running
                {
                    votes[round.jobs.iter().position(|it| *it == job).unwrap()] = Some(vote);
                }
            }
            Message::Verdict(job, verdict) => self.close(job, Some(verdict)),
        }
    }

    fn tell(&mut self, node: NodeId, jobs: Vec<Job>, verdict: &Verdict<Fault>) {
        for job in jobs {
            let message = Message::Verdict(job, verdict.clone());
            self.messages
                .push((node, self.clients[job.0].node, message));
        }
    }

    fn reply(&self, token: Token) -> Option<(Code, Answer)> {
        self.fleet.recorded().replies.get(&token).cloned()
    }

    fn request(&mut self) -> u64 {
        self.requests += 1;
        1 << 40 | self.requests
    }

    fn offer(&mut self, node: NodeId, round: &Round<Job>, read: &Answer) -> Phase {
        let old = listing::decode(&read.payload).unwrap().into_iter().next();
        let condition = old
            .as_ref()
            .map_or(Condition::IfAbsent, |it| Condition::IfMatch(it.dot));
        let mut output = old.map_or(0, |version| {
            str::from_utf8(&version.value).unwrap().parse().unwrap()
        });
        let id = self.request();
        for job in &round.jobs {
            output += 1;
            let request = Some(crate::fleet::request(id));
            let offer = Message::Offer(*job, Offer { request, output });
            self.messages.push((node, self.clients[job.0].node, offer));
        }
        let ops = vec![put_if(counter(), output.to_string().into(), condition)];
        Phase::Offering(
            id,
            Submitted::Write {
                ops,
                conditional: true,
            },
            vec![None; round.jobs.len()],
        )
    }

    fn fail(&mut self, node: NodeId, round: Round<Job>, fault: Fault) {
        match round.failed(fault) {
            Sequel::Again(rounds) => self.sequencers[node].again.extend(rounds),
            Sequel::Fail(jobs) => self.tell(node, jobs, &Verdict::Failed(fault)),
        }
    }

    fn advance(&mut self, node: NodeId) -> Option<(Round<Job>, Phase)> {
        let sequencer = &mut self.sequencers[node];
        let Some((mut round, phase)) = sequencer.running.take() else {
            let round = sequencer.again.pop_front();
            let round = round.unwrap_or_else(|| Round::new(std::mem::take(&mut sequencer.new)));
            round.jobs.first()?;
            let id = self.request();
            let read = self
                .fleet
                .submit_call(node, self.db, id, Submitted::Get(counter()));
            return Some((round, Phase::Reading(read)));
        };
        match phase {
            Phase::Reading(token) if self.reply(token).is_some() => match self.reply(token)? {
                (Code::Done | Code::Absent, read) => {
                    let phase = self.offer(node, &round, &read);
                    return Some((round, phase));
                }
                _ => self.fail(node, round, Fault::Member),
            },
            Phase::Offering(id, write, votes) if votes.iter().all(Option::is_some) => {
                let Err(declined) = round.count_votes(votes.into_iter().flatten()) else {
                    let commit = self.fleet.submit_call(node, self.db, id, write);
                    return Some((round, Phase::Committing(commit)));
                };
                self.tell(node, declined, &Verdict::Declined);
                self.sequencers[node].again.push_back(round);
            }
            Phase::Committing(token) if self.reply(token).is_some() => {
                let (code, answer) = self.reply(token)?;
                match Outcome::of(code, &answer) {
                    Outcome::Confirmed if answer.dot.is_some() => {
                        self.tell(node, round.jobs, &Verdict::Committed);
                    }
                    // Without a dot, an empty write has taken its place.
                    Outcome::Confirmed | Outcome::Refused => {
                        self.fail(node, round, Fault::Conflict);
                    }
                    Outcome::NotWritten => self.fail(node, round, Fault::Member),
                    Outcome::Unknown | Outcome::Unconfirmed => {
                        self.fail(node, round, Fault::Unknown);
                    }
                }
            }
            phase => return Some((round, phase)),
        }
        None
    }

    fn step(&mut self) {
        self.fleet.run(1);
        self.now += 1;
        let stopped = self
            .stopped
            .filter(|(_, until)| self.now < *until)
            .map(|(node, _)| node);
        let is_due = |(from, to, _): &mut (NodeId, NodeId, _)| {
            Some(*from) != stopped && Some(*to) != stopped
        };
        for (from, to, message) in self.messages.extract_if(.., is_due).collect::<Vec<_>>() {
            self.deliver(from, to, message);
        }
        for node in (0..3).filter(|it| Some(*it) != stopped) {
            self.sequencers[node].running = self.advance(node);
        }
        for at in 0..self.clients.len() {
            let Client {
                node,
                deadline,
                settling,
                ..
            } = self.clients[at];
            if deadline.is_some_and(|it| self.now >= it) {
                self.close((at, self.clients[at].tickets.len() - 1), None);
            } else if let Some((token, value)) = settling
                && let Some((code, answer)) = self.reply(token)
            {
                assert_eq!(code, Code::Done, "client {at} does not learn its outcome");
                self.settled.push(answer.dot.is_some());
                self.clients[at].settling = None;
                match answer.dot {
                    Some(_) => self.clients[at].reply = Some(value),
                    None => self.submit(at, node),
                }
            }
        }
    }
}

/// Both other members have clients, so both settle the same request at the same time.
#[test]
fn job_takes_effect_once_and_gets_its_reply_whenever_the_decider_stops() {
    let mut settled = Vec::new();
    for seed in seeds(40) {
        let (mut fleet, db) = Harness::with_quorum_of_two(seed);
        let first = fleet.swap(0, db, 1, None);
        let decider = fleet.await_done(first, 10).served_by;
        let decider = fleet.node_of(decider);
        let client = |at: usize| Client {
            node: (decider + 1 + at % 2) % 3,
            tickets: Vec::new(),
            deadline: None,
            settling: None,
            reply: None,
        };
        let mut model = Model {
            fleet,
            db,
            now: 0,
            requests: 1,
            clients: (0..4).map(client).collect(),
            sequencers: Default::default(),
            messages: Vec::new(),
            stopped: None,
            settled: Vec::new(),
        };
        (0..4).for_each(|at| model.submit(at, decider));
        (0..seed / 2).for_each(|_| model.step());
        if seed % 2 == 0 {
            model.fleet.crash(decider);
            model.stopped = Some((decider, u64::MAX));
        } else {
            model.fleet.pause(decider, 1_000);
            model.stopped = Some((decider, model.now + 1_000));
        }
        (0..2_500).for_each(|_| model.step());
        let mut replies: Vec<_> = model.clients.iter().map(|it| it.reply).collect();
        replies.sort_unstable();
        assert_eq!(replies, [1, 2, 3, 4].map(Some), "seed {seed}");
        let read = model.fleet.get((decider + 1) % 3, db, &counter());
        let read = listing::decode(&model.fleet.await_done(read, 10).payload).unwrap();
        assert!(
            matches!(&read[..], [only] if only.value == "4"),
            "seed {seed}: {read:?}"
        );
        settled.extend(model.settled);
    }
    assert!(
        settled.contains(&true) && settled.contains(&false),
        "the stop must come before and after a commit"
    );
}
