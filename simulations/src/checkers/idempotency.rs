//! A request is applied once on one node, and every retry gets the first outcome that the node knows.

use crdt::{DatabaseId, Dot, Store as _, View as _};

use super::{Check, Merging, Model, Verdict};
use crate::observe::{NodeId, Observation, WorldView};

/// See the module.
#[derive(Debug)]
pub(super) struct Idempotency;

impl Check for Idempotency {
    fn name(&self) -> &'static str {
        "requests once"
    }

    fn merging(&mut self, merging: &Merging<'_>, _: &Model) -> Verdict {
        let Merging {
            node,
            block,
            before,
            local,
            ..
        } = *merging;
        let sure = block
            .answers()
            .iter()
            .filter(|answer| local && !before.unsure.contains(&answer.request));
        let again = sure
            .into_iter()
            .find_map(|answer| before.answers.get(&answer.request));
        match again {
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
        if copy.unsure.contains(request) {
            return Ok(());
        }
        first_outcome(*node, written.dot, copy.answers.get(request))
    }

    /// What is kept of requests is what their blocks say.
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
            if !copy.covers(&record.dot) {
                // Of a snapshot that is being joined.
                continue;
            }
            let (first, unsure) = (copy.answers.get(&request), copy.unsure.contains(&request));
            known += usize::from(first.is_some() && !unsure);
            let says = model.blocks.get(&(database, record.dot)).and_then(|block| {
                let answer = block
                    .answers()
                    .iter()
                    .find(|answer| answer.request == request)?;
                Some(answer.ops == record.ops && block.stamp() == record.stamp)
            });
            // What was forgotten here a snapshot may bring again.
            if first.is_none() && !model.is_forgotten(&request) {
                return Err(format!(
                    "n{node} keeps the outcome of {request:?}, which it has not merged"
                ));
            }
            let first = unsure || first.is_none_or(|first| *first == record.dot);
            if says != Some(true) || !first {
                return Err(format!(
                    "n{node} stores {record:?} for {request:?}, expected {:?}",
                    copy.answers.get(&request)
                ));
            }
        }
        let must = copy
            .answers
            .keys()
            .filter(|request| !copy.unsure.contains(*request))
            .count();
        if known == must {
            Ok(())
        } else {
            Err(format!(
                "n{node} stores {known} request outcomes, expected {must}"
            ))
        }
    }
}

fn first_outcome(node: NodeId, said: Option<Dot>, first: Option<&Dot>) -> Verdict {
    match (said, first) {
        (Some(said), Some(first)) if said != *first => Err(format!(
            "n{node} returns {said} for a request whose first outcome was {first}"
        )),
        _ => Ok(()),
    }
}
