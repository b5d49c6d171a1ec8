//! A holder that knows a request's outcome responds to retries with it. A request has one outcome, with six exceptions:
//!
//! - It skips the quorum check: the retry of a local write, or of one below the write quorum, can overtake its block.
//! - It reached two runs of an engine without agreement, and a fault came before its confirmation.
//! - One outcome is its plain attempt and the other is agreed, it has a fence, and a fault came before its confirmation.
//! - It is a batch that a member of 0.5.0 or 0.6.0 sent to an engine, and that an upgraded member has retried by agreement after a fault.
//! - Two edge replicas were each asked for it. A rebase also repeats a request, with the same outcome under another dot.
//! - An edge replica's rebase set its whole block aside, and the replica was asked for it again under a wider grant.

use std::collections::{BTreeMap, BTreeSet};

use crdt::internal::{Manifest, fence_id};
use crdt::{Answer, Block, DatabaseId, Dot, RequestId, WriteSet};
use hoarder_proto::Durability;
use hoarder_proto::registry::{Registry, registry_id};
use hoarder_proto::wire::Code;

use super::super::{Check, Model, Verdict};
use crate::fleet::upgrades::{RELEASE_0_5, RELEASE_0_6};
use crate::fleet::{Asked, FleetObservation};
use crate::observe::{NodeId, Observation, WorldView};

/// The block that has applied a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct RequestOutcome {
    request: RequestId,
    dot: Dot,
}

/// An outcome that a node has on record.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct RecordedOutcome {
    node: NodeId,
    outcome: RequestOutcome,
}

/// A node's engine, after the node has ended `run` times.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct EngineRun {
    node: NodeId,
    run: u64,
}

#[derive(Debug, Default)]
pub(super) struct Once {
    outcomes: BTreeMap<RequestId, Dot>,
    /// The outcomes that engines have responded with.
    committed: BTreeSet<RequestOutcome>,
    /// The registry on each node's disk, until the first fault.
    registries: BTreeMap<NodeId, Registry>,
    /// Requests that may have skipped the quorum check.
    exempt: BTreeSet<RequestId>,
    /// The database of each request's first attempt.
    databases: BTreeMap<RequestId, DatabaseId>,
    faults: bool,
    /// The requests that were confirmed before the first fault.
    undisturbed: BTreeSet<RequestId>,
    /// How often each node has ended.
    runs: BTreeMap<NodeId, u64>,
    /// How often engines were asked to commit each request. Proposals are not counted.
    submissions: BTreeMap<RequestId, u64>,
    /// The node and run of each of those engines.
    engines: BTreeMap<RequestId, BTreeSet<EngineRun>>,
    /// The request that each possible fence belongs to.
    fences: BTreeMap<RequestId, RequestId>,
    /// The requests whose fence a node has merged.
    fenced: BTreeSet<RequestId>,
    /// The batches for which an old member has asked for no agreement.
    plain_batches: BTreeSet<RequestId>,
    /// Conditional writes and batches that may do without agreement, and may be in a proposal too.
    proposed: BTreeSet<RequestId>,
    /// Each outcome that a node has recorded.
    recorded: BTreeSet<RecordedOutcome>,
}

impl Once {
    fn note_exemption(&mut self, database: &DatabaseId, asked: &Asked, model: &Model) {
        if asked.conditional && !model.quorums.needs_agreement(database, asked) {
            self.proposed.insert(asked.request);
            self.proposed
                .extend(model.refusal_id(asked.request, &asked.ops));
        }
        let Some(durability) = asked.durability else {
            return;
        };
        let mut known = self.registries.values().filter_map(|it| it.live(database));
        if durability == Durability::Local
            || known.any(|live| durability.needed() < live.settings.write_quorum())
        {
            self.exempt.insert(asked.request);
            self.exempt
                .extend(model.refusal_id(asked.request, &asked.ops));
        }
    }

    fn call_begins(&mut self, node: NodeId, database: &DatabaseId, asked: &Asked, model: &Model) {
        self.note_exemption(database, asked, model);
        self.fences.insert(fence_id(asked.request), asked.request);
        // A database that was dropped and created again has none of the records.
        if self.databases.entry(asked.request).or_insert(*database) != database {
            self.exempt.insert(asked.request);
            self.exempt
                .extend(model.refusal_id(asked.request, &asked.ops));
        }
        let level = model.old_levels.get(&node).copied();
        if matches!(level, Some(RELEASE_0_5 | RELEASE_0_6))
            && asked.ops.len() > 1
            && !asked.conditional
            && !asked.deletes()
        {
            self.plain_batches.insert(asked.request);
        }
    }

    fn is_retried(&self, request: &RequestId) -> bool {
        self.submissions.get(request).is_some_and(|it| *it > 1)
    }

    /// Whether a fault came before the request's confirmation.
    fn is_disturbed(&self, request: &RequestId) -> bool {
        self.faults && !self.undisturbed.contains(request)
    }

    /// Whether two outcomes are a plain attempt that a fault has delayed, and the agreed attempt that followed its fence.
    fn are_both_attempts(
        &self,
        request: &RequestId,
        database: DatabaseId,
        dots: [Dot; 2],
        model: &Model,
    ) -> bool {
        let is_agreed = |dot: Dot| {
            let block = model.blocks.get(&(database, dot));
            block.map(|block| model.is_term(block))
        };
        let kinds = dots.map(is_agreed);
        self.is_disturbed(request)
            && self.fenced.contains(request)
            && kinds.contains(&Some(true))
            && kinds.contains(&Some(false))
    }

    fn may_repeat(&self, request: &RequestId, dots: [Dot; 2], model: &Model) -> bool {
        let has_failed_over = self.engines.get(request).is_some_and(|it| it.len() > 1);
        let has_rival = has_failed_over || self.proposed.contains(request);
        let database = self.databases.get(request);
        self.exempt.contains(request)
            || (self.is_disturbed(request) && has_rival)
            || database.is_some_and(|it| self.are_both_attempts(request, *it, dots, model))
    }

    /// Checks the dot in a holder's response against the outcome that the holder has on record.
    fn check_response(
        &self,
        node: NodeId,
        database: DatabaseId,
        asked: &Asked,
        dot: Dot,
        is_done: bool,
        model: &Model,
    ) -> Verdict {
        let request = asked.request;
        let copy = model.copy(node, database);
        let first = copy.answers.get(&request).copied();
        // If one snapshot brings two outcomes, the node keeps its sender's choice, which the model cannot know.
        let is_unsure = copy.unsure.contains(&request);
        // A plain batch, or a conditional write that does without a quorum, can be committed elsewhere while its proposal awaits votes.
        let is_proposed = |dot: Dot| {
            let block = model.blocks.get(&(database, dot));
            block.is_some_and(|block| model.is_term(block))
        };
        let is_weak =
            asked.durability.is_some() && !model.quorums.needs_agreement(&database, asked);
        let are_both_attempts = first
            .is_some_and(|first| self.are_both_attempts(&request, database, [first, dot], model));
        let is_overtaken = (is_weak || are_both_attempts || self.plain_batches.contains(&request))
            && is_proposed(dot)
            && first.is_some_and(|first| !is_proposed(first));
        let outcome = RequestOutcome { request, dot };
        // The response has the outcome of the commit, here or at a delegate. A higher copy may have arrived since.
        let was_outcome = self.committed.contains(&outcome) && first.is_some();
        // The same for a retry that found its record in a proposal, which no engine responds to.
        let was_recorded = self.recorded.contains(&RecordedOutcome { node, outcome })
            && (are_both_attempts || self.proposed.contains(&request));
        let one_of_them = (is_unsure || is_overtaken || was_outcome || was_recorded)
            && answers(model, database, &dot, &request);
        if !one_of_them && first.map_or(is_done, |first| first != dot) {
            return Err(format!(
                "n{node} responds to #{} with {dot}, but its first outcome was {first:?}",
                asked.number
            ));
        }
        Ok(())
    }
}

impl Check for Once {
    fn name(&self) -> &'static str {
        "calls applied once"
    }

    fn committed(&mut self, node: NodeId, set: &WriteSet, _: &Model) -> Verdict {
        for (request, record) in &set.requests {
            self.fenced.extend(self.fences.get(request));
            let outcome = RequestOutcome {
                request: *request,
                dot: record.dot,
            };
            self.recorded.insert(RecordedOutcome { node, outcome });
        }
        if !self.faults && set.database == registry_id() {
            let registry = self.registries.entry(node).or_default();
            for write in &set.rows {
                let winner = write.row.siblings().first();
                registry.apply(&write.key, winner.and_then(|it| it.value.as_ref()));
            }
        }
        Ok(())
    }

    fn seen(&mut self, seen: &Observation<'_>, model: &Model) -> Verdict {
        match seen {
            Observation::Fault { .. } => self.faults = true,
            Observation::Ended { node, .. } => {
                self.faults = true;
                *self.runs.entry(*node).or_default() += 1;
            }
            Observation::Asked { node, request, .. } => {
                let run = self.runs.get(node).copied().unwrap_or_default();
                self.engines
                    .entry(*request)
                    .or_default()
                    .insert(EngineRun { node: *node, run });
                *self.submissions.entry(*request).or_default() += 1;
                self.proposed.extend(self.plain_batches.get(request));
            }
            Observation::Answered {
                request,
                answer: Ok(written),
                ..
            } => {
                self.committed.extend(written.dot.map(|dot| RequestOutcome {
                    request: *request,
                    dot,
                }));
            }
            Observation::Fleet(FleetObservation::Asked {
                node,
                database,
                asked,
            }) => self.call_begins(*node, database, asked, model),
            Observation::Fleet(FleetObservation::Served {
                node,
                database,
                asked,
                dot,
                done,
                ..
            }) => {
                // The write quorum may have risen since the call began.
                self.note_exemption(database, asked, model);
                self.check_response(*node, *database, asked, *dot, *done, model)?;
            }
            Observation::Fleet(FleetObservation::Answered {
                asked,
                code: Code::Done,
                answer,
                ..
            }) => {
                if !self.faults {
                    self.undisturbed.insert(asked.request);
                }
                let Some(dot) = answer.dot else { return Ok(()) };
                let first = *self.outcomes.entry(asked.request).or_insert(dot);
                if first != dot && !self.may_repeat(&asked.request, [first, dot], model) {
                    return Err(format!(
                        "client {} received {first} and {dot} for one request",
                        asked.client
                    ));
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn finish(&mut self, world: &WorldView<'_>, model: &Model) -> Verdict {
        let mut answers: BTreeMap<RequestId, &Block> = BTreeMap::new();
        let edges = (0..world.nodes()).filter(|it| !world.members.contains(it));
        let edges: BTreeSet<_> = edges.map(|it| world.public_key(it)).collect();
        let is_reissue = |block: &Block| {
            let first = Dot {
                seq: 1,
                ..block.dot()
            };
            let first = model.blocks.get(&(block.database(), first));
            first.and_then(Manifest::of).is_some()
        };
        let are_two_edges = |one: &Block, other: &Block| {
            let [one, other] = [one, other].map(|it| it.author().public_key);
            one != other && edges.contains(&one) && edges.contains(&other)
        };
        let is_set_aside = |block: &Block| {
            let own = model.blocks.values().filter(|other| {
                other.database() == block.database()
                    && other.author().public_key == block.author().public_key
            });
            own.filter_map(Manifest::of).any(|manifest| {
                !manifest.prefixes.is_empty()
                    && manifest.originals().any(|it| it == (block.dot(), 1))
                    && !block.ops().iter().any(|op| manifest.covers(&op.key))
            })
        };
        let is_lost_at_edge = |block: &Block| {
            let dot = block.dot();
            let mut requests = block.answers().iter();
            edges.contains(&block.author().public_key)
                && requests.all(|answer| {
                    !self.committed.contains(&RequestOutcome {
                        request: answer.request,
                        dot,
                    })
                })
                && (0..world.nodes()).all(|node| !model.copy(node, block.database()).covers(&dot))
        };
        for block in model.blocks.values().filter(|it| !is_reissue(it)) {
            // The attempts of a counter's add have different ids, but one marker, which has no ops.
            let is_lost_marker = |answer: &Answer| answer.ops.is_empty() && is_lost_at_edge(block);
            for answer in block.answers().iter().filter(|it| !is_lost_marker(it)) {
                if let Some(other) = answers.insert(answer.request, block)
                    && !self.may_repeat(&answer.request, [other.dot(), block.dot()], model)
                    && !(self.is_retried(&answer.request) && are_two_edges(block, other))
                    && !(self.is_retried(&answer.request)
                        && !answer.ops.is_empty()
                        && (is_set_aside(block) || is_set_aside(other)))
                {
                    return Err(format!(
                        "{} and {} apply the same request",
                        other.dot(),
                        block.dot()
                    ));
                }
            }
        }
        Ok(())
    }
}

/// Whether a block records the outcome of a request.
fn answers(model: &Model, database: DatabaseId, dot: &Dot, request: &RequestId) -> bool {
    model.blocks.get(&(database, *dot)).is_some_and(|block| {
        block
            .answers()
            .iter()
            .any(|answer| answer.request == *request)
    })
}
