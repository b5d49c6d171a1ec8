//! A request that needs a quorum is committed without agreement at most once, and that attempt has a lower stamp than an agreed one. The
//! second part needs correct clocks.

use std::collections::BTreeMap;

use crdt::{Dot, RequestId, Stamp};

use super::super::{Check, Merging, Model, Verdict};
use crate::fleet::FleetObservation;
use crate::observe::Observation;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Attempt {
    stamp: Stamp,
    dot: Dot,
}

#[derive(Debug, Default)]
struct Request {
    plain: Option<Attempt>,
    agreed: Option<Attempt>,
}

#[derive(Debug, Default)]
pub(super) struct Attempts {
    is_enabled: bool,
    requests: BTreeMap<RequestId, Request>,
    /// The requests with both kinds of attempt.
    overtaken: u64,
}

impl Attempts {
    pub(super) fn new(is_enabled: bool) -> Self {
        Self {
            is_enabled,
            ..Self::default()
        }
    }
}

impl Check for Attempts {
    fn name(&self) -> &'static str {
        "one plain attempt"
    }

    fn seen(&mut self, seen: &Observation<'_>, model: &Model) -> Verdict {
        if let Observation::Fleet(FleetObservation::Asked {
            database, asked, ..
        }) = seen
            && self.is_enabled
            && model.quorums.needs_agreement(database, asked)
        {
            self.requests.entry(asked.request).or_default();
        }
        Ok(())
    }

    fn merging(&mut self, merging: &Merging<'_>, model: &Model) -> Verdict {
        let block = merging.block;
        let attempt = Attempt {
            stamp: block.stamp(),
            dot: block.dot(),
        };
        for answer in block.answers() {
            let Some(request) = self.requests.get_mut(&answer.request) else {
                continue;
            };
            let (kind, known) = if model.is_term(block) {
                ("agreed", &mut request.agreed)
            } else {
                ("plain", &mut request.plain)
            };
            match known.replace(attempt) {
                Some(other) if other == attempt => continue,
                Some(other) => {
                    let dots = format!("{} and {}", other.dot, attempt.dot);
                    return Err(format!("{dots} are {kind} attempts of one request"));
                }
                None => {}
            }
            if let Some((plain, agreed)) = request.plain.zip(request.agreed) {
                self.overtaken += 1;
                if plain.stamp >= agreed.stamp {
                    return Err(format!(
                        "the plain attempt {} is not stamped before the agreed attempt {}",
                        plain.dot, agreed.dot
                    ));
                }
            }
        }
        Ok(())
    }

    fn marks(&self) -> Vec<(&'static str, u64)> {
        vec![("plain_attempt_overtaken", self.overtaken)]
    }
}
