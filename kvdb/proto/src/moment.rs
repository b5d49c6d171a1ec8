//! The time that drivers pass to the state machines.

/// Time elapsed since the driver started.
pub type Moment = std::time::Duration;
