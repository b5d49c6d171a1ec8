//! A request is applied once on one node, and every retry gets the highest copy that the node knows.

use crdt::internal::Manifest;
use crdt::{Block, DatabaseId, Dot, Key, RequestId, Store as _, View as _};

use super::model::aliases;
use super::{Check, Merging, Model, Verdict};
use crate::observe::{NodeId, Observation, WorldView};

#[derive(Debug)]
pub(super) struct Idempotency;

/// Whether a node has only the record of a reissued request, and none of its ops: the reissue has left out a key of the original
/// that is add-only or was outside the grant. The node is then in the position of one that has never received the first attempt.
fn precedes_its_put(record: Dot, request: RequestId, merging: &Merging<'_>, model: &Model) -> bool {
    let block = |dot| model.blocks.get(&(merging.database, dot));
    let Some(manifest) = block(Dot { seq: 1, ..record }).and_then(Manifest::of) else {
        return false;
    };
    let Some(original) = manifest.carried_by(record.seq).and_then(block) else {
        return false;
    };
    let writes = |block: &Block, key: &Key| block.ops().iter().any(|op| op.key == *key);
    let copies = aliases(record, model.blocks.values(), |_| true);
    let merged = || {
        model
            .blocks
            .values()
            .filter(|block| merging.before.covers(&block.dot()))
    };
    let is_left_out = |key: &Key| {
        !manifest.covers(key)
            && writes(original, key)
            && !merged().any(|block| copies.contains(&block.dot()) && writes(block, key))
    };
    let mut attempts =
        merged().filter(|block| block.answers().iter().any(|it| it.request == request));
    merging.block.ops().iter().any(|op| is_left_out(&op.key))
        && attempts.all(|block| block.ops().is_empty())
}

impl Check for Idempotency {
    fn name(&self) -> &'static str {
        "requests applied once"
    }

    fn merging(&mut self, merging: &Merging<'_>, model: &Model) -> Verdict {
        let node = merging.node;
        let block = merging.block;
        let before = merging.before;
        let requests = block.answers().iter().map(|answer| &answer.request);
        let mut applied =
            requests.filter(|request| merging.local && !before.unsure.contains(request));
        let first = |request: &RequestId| {
            before
                .answers
                .get(request)
                .filter(|it| !precedes_its_put(**it, *request, merging, model))
        };
        match applied.find_map(first) {
            Some(first) => Err(format!(
                "n{node} applies a request in {} that it already applied in {first}",
                block.dot()
            )),
            None => Ok(()),
        }
    }

    fn seen(&mut self, seen: &Observation<'_>, model: &Model) -> Verdict {
        let Observation::Answered {
            node,
            database,
            request,
            answer: Ok(written),
            ..
        } = seen
        else {
            return Ok(());
        };
        let copy = model.copy(*node, *database);
        // The same commit may have merged a higher copy after the response was decided.
        let was_recorded = |dot: Dot, first: &Dot| {
            let block = |dot| model.blocks.get(&(*database, dot));
            block(dot).zip(block(*first)).is_some_and(|(lower, top)| {
                copy.covers(&dot)
                    && (lower.stamp(), dot) < (top.stamp(), *first)
                    && lower.answers().iter().any(|it| it.request == *request)
            })
        };
        match (written.dot, copy.answers.get(request)) {
            (Some(dot), Some(first))
                if dot != *first && !copy.unsure.contains(request) && !was_recorded(dot, first) =>
            {
                Err(format!(
                    "n{node} returns {dot} for a request whose recorded outcome is {first}"
                ))
            }
            _ => Ok(()),
        }
    }

    /// The stored outcomes match their blocks.
    fn glance(
        &mut self,
        node: NodeId,
        database: DatabaseId,
        world: &WorldView<'_>,
        model: &Model,
    ) -> Verdict {
        let Some(view) = world
            .store(node)
            .and_then(|store| store.view(&database).ok())
        else {
            return Ok(());
        };
        let copy = model.copy(node, database);
        let mut known = 0;
        for found in view.requests(None) {
            let (request, record) = found.map_err(|error| error.to_string())?;
            if record.is_derived() {
                continue;
            }
            if !copy.covers(&record.dot) {
                // The record belongs to a snapshot that is being joined.
                continue;
            }
            let first = copy.answers.get(&request);
            let unsure = copy.unsure.contains(&request);
            known += usize::from(first.is_some() && !unsure);
            let matches = model.blocks.get(&(database, record.dot)).and_then(|block| {
                let answer = block
                    .answers()
                    .iter()
                    .find(|answer| answer.request == request)?;
                Some(answer.ops == record.ops && block.stamp() == record.stamp)
            });
            // A snapshot may bring back a discarded outcome.
            if first.is_none() && !model.is_forgotten(&request) {
                return Err(format!(
                    "n{node} keeps the outcome of {request:?}, which it has not merged"
                ));
            }
            let first = unsure || first.is_none_or(|first| *first == record.dot);
            if matches != Some(true) || !first {
                return Err(format!(
                    "n{node} stores {record:?} for {request:?}, expected {:?}",
                    copy.answers.get(&request)
                ));
            }
        }
        let expected = copy
            .answers
            .keys()
            .filter(|request| !copy.unsure.contains(*request))
            .count();
        if known == expected {
            Ok(())
        } else {
            Err(format!(
                "n{node} stores {known} request outcomes, expected {expected}"
            ))
        }
    }
}
