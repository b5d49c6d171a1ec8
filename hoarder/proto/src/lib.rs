//! The fleet protocol without I/O: state machines and wire formats that take inputs, time and
//! randomness as arguments. The `hoarder` crate drives them on a node, and the simulator drives
//! them under virtual time. Applications use `hoarder`.

#![deny(missing_docs)]

pub mod agreement;
pub mod barrier;
pub mod claims;
pub mod controller;
mod counter;
pub mod db;
mod files;
mod ids;
mod interface;
pub mod join;
mod legacy;
pub mod limits;
mod links;
pub mod member;
pub mod membership;
pub mod names;
pub mod placement;
pub mod read;
pub mod reconcile;
pub mod recovery;
pub mod registry;
pub mod replicas;
pub mod routing;
mod sequencing;
pub mod wire;
mod writes;

/// Items for the other crates of this workspace. They are not part of the API: any release may change them.
#[doc(hidden)]
pub mod internal {
    /// The protocol levels that a simulated member can announce.
    pub const LEVELS: std::ops::RangeInclusive<u64> =
        crate::registry::QUORUM_CHECK_LEVEL..=crate::registry::CURRENT_LEVEL;

    /// The rules of files.
    pub mod files {
        pub use crate::files::*;
    }

    pub use kvdb_proto::clock::internal::BootClockReading;

    pub use crate::controller::setup::ControllerSetup;
    pub use crate::counter::{
        LAST_SMALL_WRITER, LocalWriter, Tally, add_marker, local_request, lookup, small_writer,
        subtotal_key,
    };
    pub use crate::db::kinds::kind_of_write;
    pub use crate::member::callers::{Callers, Outcome, Submission};
    pub use crate::registry::configuration::Voters;
    pub use crate::registry::replicas::{Copies, Grant, LastSync};
    pub use crate::registry::vitals::{LastVitals, Vitals};
    pub use crate::replicas::edge::Edge;
    pub use crate::replicas::hold::{HOLD_PROTOCOL, HOLD_TIME, LongPoll, PollReply};
    pub use crate::replicas::machine::{CopyRecords, EdgeAction, EdgeMachine, EdgeObservation};
    pub use crate::replicas::sample::{CopySample, Download};
    pub use crate::replicas::terms::{Report, Request, Response};
    pub use crate::sequencing::{Fault, JobTicket, Offer, Resolution, Round, Sequel, Verdict};
    pub use crate::wire::call::forwarded_operation;
    pub use crate::wire::channels::{CHANNEL_CREDIT, CHANNEL_WINDOW, ChannelFrame, channel_cost};
    pub use crate::wire::checksums::{decode_checksums, encode_checksums};
    pub use crate::wire::ops::{decode_write, encode_write};
    pub use crate::wire::read::{decode_marked, encode_marked};
    pub use crate::wire::selection::{decode_keys, encode_keys};
    pub use crate::writes::{
        COMMIT_DURABILITY, CommitMode, Ordering, WriteMode, answer_commit, decode_commit,
        refuse_malformed, submit_write,
    };
}

#[cfg(test)]
mod testing;

pub use barrier::{Durability, Outcome, UnconfirmedReason};
pub use controller::Controller;
pub use ids::{Epoch, Moment, StoreId};
pub use interface::{Input, Output};
pub use kvdb_proto::PeerId;
pub use legacy::replay;
pub use registry::DatabaseSettings;
pub use wire::Refusal;
