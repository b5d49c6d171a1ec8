//! The messages of agreement. They travel as bodies of `Call` frames, and only between members of protocol level 3.

use bytes::Bytes;
use crdt::ballots::Ballot;
use crdt::codec::cbor::Writer;
use crdt::{Dot, ReplicaId};
use kvdb_proto::PeerId;

use super::{WireError, fields, open, peer};

/// The sender has a promise or proposal on disk, and had no higher ballot when it checked afterwards.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Vote {
    pub(crate) ballot: Ballot,
    pub(crate) decider: PeerId,
    /// The seq of the record's block. The promise has 1.
    pub(crate) seq: u64,
    /// Identifies the holders and the write quorum. Only votes with the same one count together.
    pub(crate) configuration: [u8; 16],
    /// The id under which the voters for a promise report their state.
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
    /// The sender gets no result from this decider, so the recipient should take over.
    Suspect(PeerId),
}

impl Message {
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = Writer::with_capacity(128);
        let term = |out: &mut Writer, ballot: &Ballot, decider: &PeerId| {
            out.bytes(&decider.to_bytes())
                .uint(ballot.round)
                .bytes(&ballot.writer.0);
        };
        match self {
            Self::Vote(vote) => {
                term(out.array(7).uint(2), &vote.ballot, &vote.decider);
                out.uint(vote.seq)
                    .bytes(&vote.configuration)
                    .uint(vote.report);
            }
            Self::Preempted(ballot, decider) => term(out.array(4).uint(3), ballot, decider),
            Self::Suspect(decider) => _ = out.array(2).uint(4).bytes(&decider.to_bytes()),
        }
        out.into_bytes()
    }

    /// `None` for the body of a read or write.
    pub(crate) fn decode(body: Bytes) -> Result<Option<Self>, WireError> {
        let (mut reader, count, kind) = open(body)?;
        let wanted = match kind {
            2 => 7,
            3 => 4,
            4 => 2,
            _ => return Ok(None),
        };
        fields(count, wanted)?;
        let decider = peer(&mut reader)?;
        let mut message = Self::Suspect(decider);
        if kind != 4 {
            let round = reader.uint("a round")?;
            let ballot = Ballot {
                round,
                writer: ReplicaId(reader.bytes_of("a writer")?),
            };
            message = match kind {
                3 => Self::Preempted(ballot, decider),
                _ => Self::Vote(Vote {
                    ballot,
                    decider,
                    seq: reader.uint("a seq")?,
                    configuration: reader.bytes_of("a configuration")?,
                    report: reader.uint("an id")?,
                }),
            };
        }
        reader.finish()?;
        Ok(Some(message))
    }
}
