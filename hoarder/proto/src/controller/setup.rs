//! Creates the controller of a [`Member`](crate::member::Member), which takes its protocol level from that controller.

use crdt::{Signer, Verifier};

use super::{Controller, Options, Start};
use crate::Moment;
use crate::registry::CURRENT_LEVEL;

/// The arguments of [`Controller::new`], for a controller that behaves as this release's members do.
///
/// Its driver must use [`Task::run_encoded`](crate::agreement::Task::run_encoded) and [`decode_commit`](crate::internal::decode_commit),
/// and follow the steps that [`Controller`] lists.
pub struct ControllerSetup {
    /// The identity of this run.
    pub start: Start,
    /// The member's settings.
    pub options: Options,
    /// Signs this member's heartbeats.
    pub signer: Box<dyn Signer + Send>,
    /// Verifies the other members' heartbeats.
    pub verifier: Box<dyn Verifier + Send>,
    /// The source of randomness.
    pub random: Box<dyn FnMut() -> u64 + Send>,
}

impl std::fmt::Debug for ControllerSetup {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ControllerSetup")
            .field("start", &self.start)
            .finish_non_exhaustive()
    }
}

impl ControllerSetup {
    /// Creates the controller of the current release.
    #[must_use]
    pub fn current(self, now: Moment) -> Controller {
        self.at_level(CURRENT_LEVEL, now)
    }

    /// Creates a controller that announces an earlier protocol level, and uses no feature of a later one. Only tests of upgrades need it.
    #[must_use]
    pub fn at_level(self, level: u64, now: Moment) -> Controller {
        let mut controller = Controller::new(
            self.start,
            self.options,
            self.signer,
            self.verifier,
            self.random,
            now,
        );
        controller.cx.local.level = level;
        controller
    }
}
