//! A peer that follows the protocol is never banned.

use super::{Check, Model, Verdict};
use crate::faults::number_of;
use crate::observe::Observation;

#[derive(Debug, Default)]
pub(super) struct Bans {
    /// A fault has tampered with frames, so a ban may be justified.
    tampered: bool,
}

impl Check for Bans {
    fn name(&self) -> &'static str {
        "honest peers are not cut off"
    }

    fn seen(&mut self, seen: &Observation<'_>, _: &Model) -> Verdict {
        match seen {
            Observation::Fault { number, .. } => {
                let faults = ["hostile-peer", "corrupt-frame"];
                self.tampered |= faults.iter().any(|name| number_of(name) == Some(*number));
                Ok(())
            }
            Observation::CutOff { node, what } if !self.tampered => {
                Err(format!("n{node} disconnects an honest peer: {what}"))
            }
            _ => Ok(()),
        }
    }
}
