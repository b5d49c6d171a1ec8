//! Code that only programs written against earlier releases reach. For a member of this release, the calls into this module have
//! no effect.
//!
//! [`format_1`], [`decider_agreement`] and [`replay`] are the conditional writes of a controller below protocol level 4, and
//! [`eviction`] removes claims without agreement on voters. `tests/tests/architecture.rs` lists the files that may name this module.

mod decider_agreement;
mod eviction;
mod format_1;
pub mod replay;

pub use decider_agreement::Agreement;
pub use eviction::Eviction;
pub(crate) use format_1::{Format1, applies, contested, may_confirm_together, reachable_decider};
