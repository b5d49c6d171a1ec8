//! The member's unfinished work.

use std::collections::VecDeque;

use crdt::{DatabaseId, VersionVector};
use kvdb_proto::PeerId;

use super::interface::Action;
use crate::Input;

/// Work that runs once the driver has performed all earlier actions.
#[derive(Debug)]
pub(super) enum Step {
    Input(Input),
    Agreed(crate::agreement::Done),
    Poll(DatabaseId),
    Durable(DatabaseId, Vec<(PeerId, VersionVector)>),
    ReadRegistry,
    Wake(DatabaseId),
    /// Continues whatever waited for an open or a close.
    Resume(DatabaseId),
    /// The part of a tick that follows its polls.
    Maintain,
    SetTime,
    /// Sends delegated writes, with the durable state that the preceding polls have brought up to date.
    Delegate(crate::controller::Batch),
}

/// The member's pending steps and actions. Both are empty between two events.
#[derive(Debug)]
pub(super) struct Queue<H> {
    pub(super) steps: VecDeque<Step>,
    pub(super) actions: Vec<Action<H>>,
}

/// Whether an input only queues a call, so that adjacent ones can be handled together without actions in between.
pub(super) fn is_groupable(input: &Input) -> bool {
    matches!(input, Input::Call { .. } | Input::Committed(..))
}

impl<H> Queue<H> {
    pub(super) fn next_groupable(&mut self) -> Option<Input> {
        match self.steps.pop_front()? {
            Step::Input(input) if is_groupable(&input) => Some(input),
            step => {
                self.steps.push_front(step);
                None
            }
        }
    }

    pub(super) fn input(&mut self, input: Input) {
        self.steps.push_back(Step::Input(input));
    }
}
