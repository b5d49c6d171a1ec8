//! The messages of agreement. They travel as bodies of `Call` frames, and only between members of protocol level 3.

use super::codec::{Messages as _, Standard, messages, records};
use bytes::Bytes;
use crdt::Dot;
use crdt::ballots::Ballot;
use kvdb_proto::PeerId;

/// A vote: the sender has a promise or proposal on disk, and found no higher ballot there afterwards.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Vote {
    pub(crate) ballot: Ballot,
    pub(crate) decider: PeerId,
    /// The `seq` of the block that holds the promise or proposal. A promise has 1.
    pub(crate) seq: u64,
    /// A hash of the voters and the write quorum. Only votes with the same hash count together.
    pub(crate) configuration: [u8; 16],
    /// The id of the `StateIs` frames in which the voters for a promise report their state.
    pub(crate) report: u64,
}

impl Vote {
    pub(crate) fn dot(&self) -> Dot {
        Dot {
            replica: self.ballot.writer,
            seq: self.seq,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Message {
    Vote(Vote),
    /// This decider has a higher ballot than the recipient.
    Preempted(Ballot, PeerId),
    /// The sender's calls to this decider have failed or timed out, or the decider is too distant, so the recipient should take over.
    Suspect(PeerId),
    /// The sender has voted for the proposal that ends with this block, under this configuration, and has merged it. Until the block is on
    /// its disk, the sender delays its reports for other members' quorum checks. Sent from protocol level 5. From level 6, it also replaces
    /// the `Vote` message if the block belongs to the recipient's own term.
    Merged(Dot, [u8; 16]),
}

messages! { Message:
    2 (Self::Vote(vote)) [vote]
    3 (Self::Preempted(ballot, decider)) [decider, ballot]
    4 (Self::Suspect(decider)) [decider]
    10 (Self::Merged(last, configuration)) [last, configuration: "a configuration"]
}

records! {
    Vote [decider, ballot, seq: "a seq", configuration: "a configuration", report: "an id"];
    Ballot [round: "a round", writer: "a writer"];
}

impl Message {
    pub(crate) fn encode(&self) -> Bytes {
        self.to_bytes(128)
    }
}
