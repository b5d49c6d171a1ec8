//! The storage steps of [agreement](crdt::ballots), which both drivers perform in the same way: run the [`Task`] on a snapshot,
//! deliver the blocks of its [`Plan`] to the engine, start a sync, and pass the [`Done`] to the member.

use bytes::Bytes;
use crdt::ballots::{Ballot, Ballots, Term};
use crdt::internal::{Origin, Write, WriteOp, propose};
use crdt::{Block, DatabaseId, Dot, Env, LocalOp, Source, Token, VersionVector, View, WallTime};
use kvdb_proto::PeerId;
use kvdb_proto::engine::types::{WriteError, Written};
use kvdb_proto::identity::peer_of;

use crate::Input;
use crate::wire::WireError;
use crate::writes::refuse_malformed;

/// One step on a local copy.
#[derive(Debug)]
pub struct Task {
    pub(crate) id: u64,
    pub(crate) database: DatabaseId,
    pub(crate) kind: Kind,
    /// The fleet's time, for the stamps of proposed writes.
    pub(crate) began: Option<WallTime>,
}

#[derive(Debug)]
pub(crate) enum Kind {
    /// Start a term above this round.
    Promise(u64),
    Propose(Term, Vec<(u64, crdt::RequestId, Bytes)>),
    /// Merge the blocks of a chosen proposal.
    Merge {
        blocks: Vec<Block>,
        /// The member asks for their sync later.
        defers_sync: bool,
    },
    Inspect,
    /// As `Inspect`, but not worth opening the database for.
    Survey,
    /// Find out whether any of these requests is recorded.
    Lookup(Vec<crdt::RequestId>),
}

/// What a task has to write.
#[derive(Debug)]
pub struct Plan {
    /// The blocks to deliver.
    pub blocks: Vec<Block>,
    /// Their source.
    pub source: Source,
    /// The results of proposed calls. The driver turns each into a response, as it does for a commit.
    pub results: Vec<(u64, Result<Written, WriteError>)>,
    /// Those responses.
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
    Preempted(Option<(Ballot, PeerId)>),
    /// With the last block, if the member has to ask for its sync.
    Merged(Option<Dot>),
    Inspected(Inspection),
    Recorded(bool),
}

#[derive(Debug)]
pub(crate) struct Proposed {
    pub(crate) dot: Dot,
    /// The state that the responses depend on.
    pub(crate) merged: VersionVector,
    /// It repeats an earlier proposal instead of proposing the calls.
    pub(crate) recovers: bool,
    pub(crate) responses: Vec<Input>,
}

#[derive(Debug)]
pub(crate) struct Inspection {
    pub(crate) merged: VersionVector,
    pub(crate) highest: Option<(Ballot, PeerId)>,
    pub(crate) unfinished: Option<(Dot, Vec<Block>)>,
    pub(crate) unsettled: Option<Dot>,
    /// The earliest expiry of a stored value.
    pub(crate) expiry: Option<crdt::Expiry>,
}

impl Task {
    /// The database.
    pub fn database(&self) -> DatabaseId {
        self.database
    }

    pub(crate) fn defers_sync(&self) -> bool {
        matches!(self.kind, Kind::Merge { defers_sync, .. } if defers_sync)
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
        self.plan(view, env, |call, payload| {
            Ok(Write::from_local(decode(call, payload)?, None).ops)
        })
    }

    pub(crate) fn plan<V: View>(
        &self,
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
        let read = || Ballots::read(self.database, view);
        let highest = |it: &Ballots| {
            it.highest()
                .and_then(|(it, key)| Some((it, peer_of(&key)?)))
        };
        match &self.kind {
            Kind::Promise(round) => {
                if let Ok((term, block)) = read()?.promise(*round, env) {
                    (plan.blocks, plan.outcome) = (vec![block], Outcome::Promised(term));
                }
            }
            Kind::Propose(term, calls) => {
                let mut writes = Vec::with_capacity(calls.len());
                for (call, request, payload) in calls {
                    match decode(*call, payload) {
                        Ok(ops) => {
                            let write = Write {
                                request: Some(*request),
                                ops,
                                origin: Origin::Proposal(self.began.unwrap_or(env.now)),
                                ..Write::default()
                            };
                            writes.push((Token(*call), write));
                        }
                        Err(error) => plan.responses.push(refuse_malformed(*call, error)),
                    }
                }
                let ballots = read()?;
                plan.outcome = Outcome::Preempted(highest(&ballots));
                if let Some(proposal) = propose(&ballots, term, &writes, env, view)?
                    && let Some(dot) = proposal.blocks.last().map(Block::dot)
                {
                    for (Token(call), result) in proposal.results {
                        let written = result.map(|it| Written {
                            dot: it.dot,
                            ops: it.ops,
                        });
                        plan.results.push((call, written.map_err(WriteError::from)));
                    }
                    plan.blocks = proposal.blocks;
                    plan.outcome = Outcome::Proposed(Proposed {
                        dot,
                        merged: proposal.merged,
                        recovers: proposal.recovers,
                        responses: Vec::new(),
                    });
                }
            }
            Kind::Merge { blocks, .. } => {
                plan.blocks.clone_from(blocks);
                let unsynced = blocks.last().filter(|_| self.defers_sync()).map(Block::dot);
                (plan.source, plan.outcome) = (Source::PROPOSAL, Outcome::Merged(unsynced));
            }
            Kind::Lookup(requests) => {
                let record = requests.iter().find_map(|it| view.request(it).transpose());
                plan.outcome = Outcome::Recorded(record.transpose()?.is_some());
            }
            Kind::Inspect | Kind::Survey => {
                let ballots = read()?;
                plan.outcome = Outcome::Inspected(Inspection {
                    merged: ballots.merged(),
                    highest: highest(&ballots),
                    unfinished: ballots.unfinished(),
                    unsettled: ballots.unsettled(),
                    expiry: view
                        .expired(WallTime(u64::MAX))
                        .next()
                        .transpose()?
                        .map(|it| it.0),
                });
            }
        }
        Ok(plan)
    }

    /// Ends the task, given the database's merged blocks after the delivery. Without a plan, it has failed.
    pub fn finish(&self, plan: Option<Plan>, merged: &VersionVector) -> Done {
        let is_written = |plan: &Plan| plan.blocks.iter().all(|it| merged.covers(&it.dot()));
        let outcome = plan.filter(is_written).map_or(Outcome::Failed, |mut plan| {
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
