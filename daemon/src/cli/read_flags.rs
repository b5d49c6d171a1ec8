//! The flags that set a read's consistency and timeout.

use std::time::Duration;

use clap::Args;
use kvdb::Dot;
use kvdb_client::ReadOptions;

use super::durations::request_timeout;

/// How to read in a fleet.
#[derive(Args)]
pub(super) struct ReadArgs {
    /// In a fleet: a linearizable read, which checks with a quorum instead of relying on a lease
    #[arg(long, conflicts_with = "stale")]
    confirmed: bool,
    /// In a fleet: read the nearest copy without a quorum check; it may lack confirmed writes
    #[arg(long)]
    stale: bool,
    /// Timeout of the read and its retries, at most 1m [default: the node's setting]
    #[arg(long, value_name = "TIME", value_parser = request_timeout)]
    deadline: Option<Duration>,
}

impl ReadArgs {
    pub(super) fn options(&self) -> ReadOptions {
        ReadOptions {
            confirmed: self.confirmed,
            stale: self.stale,
            deadline: self.deadline,
            ..ReadOptions::default()
        }
    }
}

/// Which writes a read must see.
#[derive(Args)]
pub(super) struct AtArgs {
    /// Wait until the node has the write with this dot
    #[arg(long, value_name = "DOT")]
    pub(super) at: Option<Dot>,
    /// Timeout for --at, at most 1m [default: 5s]
    #[arg(long, value_name = "TIME", value_parser = request_timeout, requires = "at")]
    pub(super) wait: Option<Duration>,
}

impl AtArgs {
    pub(super) fn apply(&self, read: &ReadArgs) -> ReadOptions {
        ReadOptions {
            at: self.at,
            wait: self.wait,
            ..read.options()
        }
    }
}
