//! A peer that follows the protocol is never banned.

use super::{Check, Model, Verdict};
use crate::faults::number_of;
use crate::observe::Observation;

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Bans {
    /// Somebody's words were changed, so that verdicts may be just.
    liars: bool,
}

impl Check for Bans {
    fn name(&self) -> &'static str {
        "honest peers are not cut off"
    }

    fn seen(&mut self, seen: &Observation<'_>, _: &Model) -> Verdict {
        match seen {
            Observation::Fault { number, .. } => {
                let liars = ["hostile-peer", "corrupt-frame"];
                self.liars |= liars.iter().any(|name| number_of(name) == Some(*number));
                Ok(())
            }
            Observation::CutOff { node, what } if !self.liars => {
                Err(format!("n{node} disconnects an honest peer: {what}"))
            }
            _ => Ok(()),
        }
    }
}
