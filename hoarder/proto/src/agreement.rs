//! The storage steps of [agreement](crdt::ballots), which both drivers perform in the same way: run the [`Task`] on a snapshot,
//! deliver the blocks of its [`Plan`] to the engine, start a sync, and pass the [`Done`] to the member.

use bytes::Bytes;
use crdt::ballots::{Ballot, Ballots, Term};
use crdt::internal::QueuedWrite;
use crdt::internal::{OrderVersion, Origin, Write, WriteOp};
use crdt::{
    Block, DatabaseId, Dot, Env, LocalOp, Replica, Source, Token, VersionVector, View, WallTime,
};
use kvdb_proto::PeerId;
use kvdb_proto::engine::types::{WriteError, Written};
use kvdb_proto::identity::peer_of;

use crate::Input;
use crate::wire::WireError;
use crate::wire::ops::decode_write;
use crate::writes::refuse_malformed;

/// One step on a local copy.
#[derive(Debug)]
pub struct Task {
    pub(crate) id: u64,
    pub(crate) database: DatabaseId,
    pub(crate) kind: Kind,
    /// The fleet's time, for the stamps of proposed writes.
    pub(crate) began: Option<WallTime>,
    pub(crate) may_link: bool,
    pub(crate) order: OrderVersion,
}

#[derive(Debug)]
pub(crate) enum Kind {
    /// Start a term with a ballot above this round.
    Promise(u64),
    Propose(Term, Vec<CallToPropose>),
    /// Vote for a proposal that is stored on this disk, unless the disk has a higher ballot.
    Vote {
        ballot: Ballot,
        seq: u64,
        /// This vote completes the quorum, so the task also merges the blocks, as `Merge` does.
        merges: bool,
        defers_sync: bool,
    },
    /// Merge the blocks of a chosen proposal.
    Merge {
        blocks: Vec<Block>,
        /// The driver need not sync the blocks, because the member requests that later.
        defers_sync: bool,
    },
    Inspect,
    /// As `Inspect`, but a closed database is not opened for it.
    Survey,
    /// Find out whether any of these requests is recorded.
    Lookup(Vec<crdt::RequestId>),
}

/// The writes and results of a task.
#[derive(Debug)]
pub struct Plan {
    /// The blocks to deliver.
    pub blocks: Vec<Block>,
    /// The source under which the blocks are delivered.
    pub source: Source,
    /// The results of proposed calls. The driver turns each into a response, as it does for a commit.
    pub results: Vec<(u64, Result<Written, WriteError>)>,
    /// The responses to the proposed calls.
    pub responses: Vec<Input>,
    outcome: Outcome,
}

/// A finished task.
#[derive(Debug)]
pub struct Done {
    pub(crate) id: u64,
    pub(crate) database: DatabaseId,
    pub(crate) outcome: Outcome,
}

#[derive(Debug)]
pub(crate) enum Outcome {
    /// The blocks may or may not have been written.
    Failed,
    Promised(Term),
    Proposed(Proposed),
    /// The term is over, and nothing was written.
    Preempted(Option<DeciderBallot>),
    /// There is no higher ballot. The proposal's blocks are not merged.
    Voted(Vec<Block>),
    Merged {
        last: Dot,
        defers_sync: bool,
    },
    Inspected(Inspection),
    Recorded(bool),
}

#[derive(Debug)]
pub(crate) struct Proposed {
    pub(crate) dot: Dot,
    /// The blocks to merge once the proposal is chosen.
    pub(crate) blocks: Vec<Block>,
    /// The state that the responses depend on.
    pub(crate) merged: VersionVector,
    /// The proposal repeats an earlier, unfinished proposal instead of proposing the calls.
    pub(crate) recovers: bool,
    pub(crate) responses: Vec<Input>,
}

/// A call's encoded write, on its way into a proposal.
#[derive(Debug, Clone)]
pub(crate) struct CallToPropose {
    pub(crate) call: u64,
    pub(crate) request: crdt::RequestId,
    pub(crate) payload: Bytes,
}

/// A ballot, and the decider that it belongs to.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DeciderBallot {
    pub(crate) ballot: Ballot,
    pub(crate) decider: PeerId,
}

/// A stored proposal whose blocks are not merged.
#[derive(Debug)]
pub(crate) struct UnfinishedProposal {
    pub(crate) dot: Dot,
    pub(crate) blocks: Vec<Block>,
}

#[derive(Debug)]
pub(crate) struct Inspection {
    pub(crate) merged: VersionVector,
    pub(crate) highest: Option<DeciderBallot>,
    pub(crate) unfinished: Option<UnfinishedProposal>,
    pub(crate) unsettled: Option<Dot>,
    /// The earliest expiry of a stored value.
    pub(crate) expiry: Option<crdt::Expiry>,
}

impl Task {
    /// The database.
    pub fn database(&self) -> DatabaseId {
        self.database
    }

    /// Whether the driver may skip the sync after a task, because the member requests that sync later.
    #[doc(hidden, alias = "internal")]
    pub fn defers_sync(&self) -> bool {
        matches!(self.kind, Kind::Merge { defers_sync, .. } | Kind::Vote { defers_sync, .. } if defers_sync)
    }

    /// The approximate number of bytes that the task holds until its commit; `None` if the task only reads.
    #[doc(hidden, alias = "internal")]
    pub fn write_bytes(&self) -> Option<usize> {
        match &self.kind {
            Kind::Promise(_) | Kind::Vote { .. } => Some(0),
            Kind::Propose(_, calls) => Some(calls.iter().map(|it| it.payload.len()).sum()),
            Kind::Merge { blocks, .. } => {
                Some(blocks.iter().map(|block| block.bytes().len()).sum())
            }
            Kind::Inspect | Kind::Survey | Kind::Lookup(_) => None,
        }
    }

    /// The request id of a call, if the task proposes that call.
    #[doc(hidden, alias = "internal")]
    pub fn proposed_request(&self, call: u64) -> Option<crdt::RequestId> {
        match &self.kind {
            Kind::Propose(_, calls) => calls
                .iter()
                .find(|proposed| proposed.call == call)
                .map(|proposed| proposed.request),
            _ => None,
        }
    }

    /// Runs the task on a snapshot of its database. `decode` gives the ops in a call's payload.
    ///
    /// # Errors
    /// The snapshot cannot be read.
    pub fn run<V: View>(
        &self,
        view: &V,
        env: &mut Env<'_>,
        mut decode: impl FnMut(u64, &Bytes) -> Result<Vec<LocalOp>, WireError>,
    ) -> Result<Plan, V::Error> {
        self.plan(None, view, env, |call, payload| {
            Ok(Write::from_local(decode(call, payload)?, None).ops)
        })
    }

    /// As [`Self::run`], for the payloads of `encode_write`. Pass the view's `replica` only if the engine cannot change it meanwhile.
    ///
    /// # Errors
    /// The snapshot cannot be read.
    #[doc(hidden, alias = "internal")]
    pub fn run_encoded<V: View>(
        &self,
        replica: Option<&Replica>,
        view: &V,
        env: &mut Env<'_>,
    ) -> Result<Plan, V::Error> {
        self.plan(replica, view, env, |_, payload| {
            decode_write(payload.clone())
        })
    }

    fn plan<V: View>(
        &self,
        replica: Option<&Replica>,
        view: &V,
        env: &mut Env<'_>,
        mut decode: impl FnMut(u64, &Bytes) -> Result<Vec<WriteOp>, WireError>,
    ) -> Result<Plan, V::Error> {
        let mut plan = Plan {
            blocks: Vec::new(),
            source: Source::SEALED_HERE,
            results: Vec::new(),
            responses: Vec::new(),
            outcome: Outcome::Failed,
        };
        let read = || match replica {
            Some(replica) => Ballots::of_replica(replica, view),
            None => Ballots::read(self.database, view),
        };
        match &self.kind {
            Kind::Promise(round) => {
                if let Ok((term, block)) = read()?.promise(*round, env) {
                    plan.blocks = vec![block];
                    plan.outcome = Outcome::Promised(term);
                }
            }
            Kind::Propose(term, calls) => {
                let mut writes = Vec::with_capacity(calls.len());
                for CallToPropose {
                    call,
                    request,
                    payload,
                } in calls
                {
                    match decode(*call, payload) {
                        Ok(ops) => {
                            let write = Write {
                                request: Some(*request),
                                ops,
                                origin: Origin::Proposal(self.began.unwrap_or(env.now)),
                                order: self.order,
                                ..Write::default()
                            };
                            writes.push((Token(*call), write));
                        }
                        Err(error) => plan.responses.push(refuse_malformed(*call, error)),
                    }
                }
                let ballots = read()?;
                let writes = writes.iter().cloned();
                let writes = writes.map(|(token, write)| QueuedWrite { token, write });
                if let Some((proposal, blocks)) =
                    ballots.propose_writes(term, self.may_link, &writes, env, view)?
                    && let Some(dot) = proposal.blocks.last().map(Block::dot)
                {
                    for (Token(call), result) in proposal.results {
                        let written = result.map(|outcome| Written {
                            dot: outcome.dot,
                            ops: outcome.ops,
                        });
                        plan.results.push((call, written.map_err(WriteError::from)));
                    }
                    plan.blocks = proposal.blocks;
                    plan.outcome = Outcome::Proposed(Proposed {
                        dot,
                        blocks,
                        merged: proposal.merged,
                        recovers: proposal.recovers,
                        responses: Vec::new(),
                    });
                } else {
                    plan.outcome = Outcome::Preempted(highest(&ballots));
                }
            }
            Kind::Vote {
                ballot,
                seq,
                merges,
                defers_sync,
            } => match Ballots::vote(self.database, *ballot, *seq, view)? {
                Some(blocks) if *merges => plan.merge(blocks, *defers_sync),
                Some(blocks) => plan.outcome = Outcome::Voted(blocks),
                None => plan.outcome = inspect(&read()?, view)?,
            },
            Kind::Merge {
                blocks,
                defers_sync,
            } => plan.merge(blocks.clone(), *defers_sync),
            Kind::Lookup(requests) => {
                let record = requests
                    .iter()
                    .find_map(|request| view.request(request).transpose());
                plan.outcome = Outcome::Recorded(record.transpose()?.is_some());
            }
            Kind::Inspect | Kind::Survey => plan.outcome = inspect(&read()?, view)?,
        }
        Ok(plan)
    }

    /// Ends the task, given the database's merged blocks after the delivery. If `plan` is `None`, the task has failed.
    pub fn finish(&self, plan: Option<Plan>, merged: &VersionVector) -> Done {
        let is_written = |plan: &Plan| plan.blocks.iter().all(|block| merged.covers(&block.dot()));
        let outcome = plan.map_or(Outcome::Failed, |mut plan| {
            match self.kind {
                _ if is_written(&plan) => {}
                // A voter without space for the blocks still votes.
                Kind::Vote { .. } => return Outcome::Voted(plan.blocks),
                _ => return Outcome::Failed,
            }
            if let Outcome::Proposed(proposed) = &mut plan.outcome {
                proposed.responses = plan.responses;
            }
            plan.outcome
        });
        Done {
            id: self.id,
            database: self.database,
            outcome,
        }
    }
}

impl Plan {
    fn merge(&mut self, blocks: Vec<Block>, defers_sync: bool) {
        self.outcome = match blocks.last().map(Block::dot) {
            Some(last) => Outcome::Merged { last, defers_sync },
            None => Outcome::Voted(Vec::new()),
        };
        self.blocks = blocks;
        self.source = Source::PROPOSAL;
    }
}

fn highest(ballots: &Ballots) -> Option<DeciderBallot> {
    let (ballot, key) = ballots.highest()?;
    let decider = peer_of(&key)?;
    Some(DeciderBallot { ballot, decider })
}

fn inspect<V: View>(ballots: &Ballots, view: &V) -> Result<Outcome, V::Error> {
    let first_expiry = view.expired(WallTime(u64::MAX)).next().transpose()?;
    Ok(Outcome::Inspected(Inspection {
        merged: ballots.merged(),
        highest: highest(ballots),
        unfinished: ballots
            .unfinished()
            .map(|(dot, blocks)| UnfinishedProposal { dot, blocks }),
        unsettled: ballots.unsettled(),
        expiry: first_expiry.map(|(expiry, _)| expiry),
    }))
}
