//! The request and response frames of `/kvdb/fleet/1`.

use bytes::Bytes;
use crdt::codec::cbor::{Reader, Writer};
use crdt::{DatabaseId, VersionVector};
use kvdb_proto::PeerId;

use super::{
    WireError, check_length, database, epoch, fields, flag, index_of, invalid, number, one_of,
    open, optional_peer, peer, peers, store, vv, write_optional_peer, write_peers, write_vv,
};
use crate::limits::{MAX_BEAT_BYTES, MAX_CALL_BYTES, MAX_FRAME_BYTES};
use crate::{Epoch, StoreId};

/// The state of a member's copy of a database, requested for catch-ups and quorum checks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    /// The store that has the copy.
    pub store: StoreId,
    /// The member was a ready holder on this store, at least once.
    pub was_ready: bool,
    /// The member is currently a ready holder.
    pub ready: bool,
    /// The write quorum in force at the member; at protocol level 1, its number of holders.
    pub holders: u8,
    /// The creator of the database as the member sees the registry.
    pub creator: Option<PeerId>,
    /// The version vector on the member's disk.
    pub vv: VersionVector,
}

/// The purpose of a [`Cover`] request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Purpose {
    /// The sender is handing off the database or evicting a claim.
    HandOver,
    /// The sender needs agreement that it is the decider of conditional writes.
    Confirm,
}

/// A request to confirm that a version vector is on the recipient's disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cover {
    /// A random id per attempt, so that responses to earlier attempts are ignored.
    pub attempt: u64,
    /// The database.
    pub database: DatabaseId,
    /// The purpose of a [`Cover`] request.
    pub purpose: Purpose,
    /// The set of blocks.
    pub vv: VersionVector,
}

/// The result of a [`Cover`] request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// The responder is a ready holder that is not leaving and has all the blocks on disk.
    Yes,
    /// The responder is not ready.
    NotReady,
    /// The responder is itself handing off the database.
    Leaving,
    /// The responder has no copy.
    Unknown,
}

/// The response to a [`Cover`] request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CoverAnswer {
    /// Copied from the request.
    pub attempt: u64,
    /// The database.
    pub database: DatabaseId,
    /// The result of a [`Cover`] request.
    pub verdict: Verdict,
    /// The responder's membership epoch.
    pub epoch: Epoch,
    /// The decider in the responder's view.
    pub decider: Option<PeerId>,
}

/// The status of a forwarded call, which determines whether to retry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Code {
    /// Success; the body has the result.
    Done,
    /// Committed, but not confirmed by the deadline; the body lists the holders that have the write.
    Unconfirmed,
    /// The key does not exist.
    Absent,
    /// The database does not exist or was dropped.
    NoDatabase,
    /// Refused: a condition or a limit; nothing was written.
    Refused,
    /// Too few holders; nothing was written.
    NotEnoughHolders,
    /// The responder is not a ready holder or cannot reach a read quorum; nothing was written. Retryable.
    NotReady,
    /// The sender's view is outdated, and the responder sends a newer one. Retryable.
    StaleView,
    /// No response, so the outcome is unknown. Retry with the same request id.
    Broken,
    /// The responder has not merged the read's `at` dot.
    Behind,
    /// A progress notice: the write is waiting for its quorum check or for acknowledgements. Keep waiting.
    Underway,
}

impl Code {
    pub(super) const ALL: [Self; 11] = [
        Self::Done,
        Self::Unconfirmed,
        Self::Absent,
        Self::NoDatabase,
        Self::Refused,
        Self::NotEnoughHolders,
        Self::NotReady,
        Self::StaleView,
        Self::Broken,
        Self::Behind,
        Self::Underway,
    ];

    /// Whether the same call may succeed elsewhere or later.
    #[must_use]
    pub fn is_retried(self) -> bool {
        matches!(self, Self::NotReady | Self::StaleView | Self::Broken)
    }

    /// Whether the code guarantees that nothing was written.
    #[must_use]
    pub fn is_unwritten(self) -> bool {
        matches!(
            self,
            Self::NoDatabase
                | Self::Refused
                | Self::NotEnoughHolders
                | Self::NotReady
                | Self::StaleView
        )
    }
}

/// One message between two members.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Frame {
    /// A liveness probe.
    Probe {
        /// Echoed in the response.
        id: u64,
    },
    /// The response to a direct or indirect probe.
    Alive {
        /// Copied from the request.
        id: u64,
        /// The probed member.
        member: PeerId,
        /// The member's boot id.
        boot: u64,
    },
    /// A request to probe another member on the sender's behalf.
    ProbeFor {
        /// Echoed in the response.
        id: u64,
        /// The member to probe.
        target: PeerId,
    },
    /// A request for the recipient's live members.
    Lookup {
        /// Echoed in the response.
        id: u64,
        /// The sender's membership epoch.
        epoch: Epoch,
    },
    /// The sender's live members, in response to `Lookup` or to a request with a different epoch.
    View {
        /// The request's id, or 0 if unsolicited.
        id: u64,
        /// The digest of the live members.
        epoch: Epoch,
        /// The live members, ascending.
        live: Vec<PeerId>,
    },
    /// A request for a [`Report`] on a database.
    State {
        /// Echoed in the response.
        id: u64,
        /// The database.
        database: DatabaseId,
    },
    /// The response to `State`.
    StateIs {
        /// Copied from the request.
        id: u64,
        /// The database.
        database: DatabaseId,
        /// `None` if the member has no copy.
        report: Option<Report>,
    },
    /// A request to confirm that a version vector is on the recipient's disk.
    Cover(Cover),
    /// The response to a [`Cover`] request.
    Covered(CoverAnswer),
    /// A notice that the recipient's store was rolled back: it has less on disk than it acknowledged.
    Fallen {
        /// The database.
        database: DatabaseId,
        /// The affected store.
        store: StoreId,
    },
    /// A forwarded read or write.
    Call {
        /// Echoed in the response.
        call: u64,
        /// The sender's membership epoch.
        epoch: Epoch,
        /// Time left, in milliseconds.
        deadline_ms: u64,
        /// The request id, which retries reuse.
        request: [u8; 16],
        /// The database.
        database: DatabaseId,
        /// The encoded operation.
        body: Bytes,
    },
    /// An encoded heartbeat.
    Beat(Bytes),
    /// The response to `Call`.
    Reply {
        /// Copied from the request.
        call: u64,
        /// The status.
        code: Code,
        /// The encoded result.
        body: Bytes,
    },
}

/// The header of a frame with this body.
///
/// # Errors
/// When the body is empty or longer than a frame may be.
pub fn header(body: &[u8]) -> Result<[u8; 4], WireError> {
    let error = WireError::FrameLength {
        bytes: body.len() as u64,
    };
    match u32::try_from(body.len()) {
        Ok(len) if len > 0 && body.len() <= MAX_FRAME_BYTES => Ok(len.to_be_bytes()),
        _ => Err(error),
    }
}

/// Decodes the length in a header.
///
/// # Errors
/// If the length is out of range.
pub fn frame_len(header: [u8; 4]) -> Result<usize, WireError> {
    let bytes = u32::from_be_bytes(header);
    match usize::try_from(bytes) {
        Ok(len) if len > 0 && len <= MAX_FRAME_BYTES => Ok(len),
        _ => Err(WireError::FrameLength {
            bytes: u64::from(bytes),
        }),
    }
}

impl Frame {
    /// The frame's bytes, without the header.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut w = Writer::with_capacity(128);
        match self {
            Self::Probe { id } => w.array(2).uint(0).uint(*id),
            Self::Alive { id, member, boot } => w
                .array(4)
                .uint(1)
                .uint(*id)
                .bytes(&member.to_bytes())
                .uint(*boot),
            Self::ProbeFor { id, target } => w.array(3).uint(2).uint(*id).bytes(&target.to_bytes()),
            Self::Lookup { id, epoch } => w.array(3).uint(3).uint(*id).bytes(&epoch.0),
            Self::View { id, epoch, live } => {
                w.array(4).uint(4).uint(*id).bytes(&epoch.0);
                write_peers(&mut w, live)
            }
            Self::State { id, database } => w.array(3).uint(5).uint(*id).bytes(&database.0),
            Self::StateIs {
                id,
                database,
                report,
            } => {
                w.array(if report.is_some() { 9 } else { 3 })
                    .uint(6)
                    .uint(*id)
                    .bytes(&database.0);
                if let Some(report) = report {
                    w.bytes(&report.store.0)
                        .uint(u64::from(report.was_ready))
                        .uint(u64::from(report.ready));
                    w.uint(u64::from(report.holders));
                    write_optional_peer(&mut w, report.creator.as_ref());
                    write_vv(&mut w, &report.vv);
                }
                &mut w
            }
            Self::Cover(cover) => {
                let purpose = match cover.purpose {
                    Purpose::HandOver => 0,
                    Purpose::Confirm => 1,
                };
                w.array(5)
                    .uint(7)
                    .uint(cover.attempt)
                    .bytes(&cover.database.0)
                    .uint(purpose);
                write_vv(&mut w, &cover.vv);
                &mut w
            }
            Self::Covered(answer) => {
                let verdict = match answer.verdict {
                    Verdict::Yes => 0,
                    Verdict::NotReady => 1,
                    Verdict::Leaving => 2,
                    Verdict::Unknown => 3,
                };
                w.array(6)
                    .uint(8)
                    .uint(answer.attempt)
                    .bytes(&answer.database.0)
                    .uint(verdict)
                    .bytes(&answer.epoch.0);
                write_optional_peer(&mut w, answer.decider.as_ref());
                &mut w
            }
            Self::Fallen { database, store } => {
                w.array(3).uint(9).bytes(&database.0).bytes(&store.0)
            }
            Self::Call {
                call,
                epoch,
                deadline_ms,
                request,
                database,
                body,
            } => w
                .array(7)
                .uint(10)
                .uint(*call)
                .bytes(&epoch.0)
                .uint(*deadline_ms)
                .bytes(request)
                .bytes(&database.0)
                .bytes(body),
            Self::Beat(beat) => w.array(2).uint(12).bytes(beat),
            Self::Reply { call, code, body } => w
                .array(4)
                .uint(11)
                .uint(*call)
                .uint(index_of(code, &Code::ALL))
                .bytes(body),
        };
        w.into_bytes()
    }

    /// Decodes a frame body.
    ///
    /// # Errors
    /// If the bytes are invalid in this protocol version.
    pub fn decode(bytes: Bytes) -> Result<Self, WireError> {
        check_length(&bytes, MAX_FRAME_BYTES)?;
        let (mut reader, count, kind) = open(bytes)?;
        let r = &mut reader;
        let wanted = match kind {
            0 | 12 => 2,
            1 | 4 | 11 => 4,
            2 | 3 | 5 | 9 => 3,
            6 if count == 3 => 3,
            6 => 9,
            7 => 5,
            8 => 6,
            10 => 7,
            kind => return Err(WireError::UnknownKind { kind }),
        };
        fields(count, wanted)?;
        let frame = match kind {
            0 => Self::Probe {
                id: r.uint("an id")?,
            },
            1 => Self::Alive {
                id: r.uint("an id")?,
                member: peer(r)?,
                boot: r.uint("a boot id")?,
            },
            2 => Self::ProbeFor {
                id: r.uint("an id")?,
                target: peer(r)?,
            },
            3 => Self::Lookup {
                id: r.uint("an id")?,
                epoch: epoch(r)?,
            },
            4 => Self::View {
                id: r.uint("an id")?,
                epoch: epoch(r)?,
                live: peers(r)?,
            },
            5 => Self::State {
                id: r.uint("an id")?,
                database: database(r)?,
            },
            6 => Self::StateIs {
                id: r.uint("an id")?,
                database: database(r)?,
                report: (count == 9).then(|| Report::read(r)).transpose()?,
            },
            7 => Self::Cover(Cover::read(r)?),
            8 => Self::Covered(CoverAnswer::read(r)?),
            12 => Self::Beat(r.bytes("a beat", MAX_BEAT_BYTES)?),
            9 => Self::Fallen {
                database: database(r)?,
                store: store(r)?,
            },
            10 => Self::Call {
                call: r.uint("a call")?,
                epoch: epoch(r)?,
                deadline_ms: r.uint("a deadline")?,
                request: r.bytes_of("a request id")?,
                database: database(r)?,
                body: r.bytes("an operation", MAX_CALL_BYTES)?,
            },
            _ => Self::Reply {
                call: r.uint("a call")?,
                code: one_of(r, "a code", &Code::ALL)?,
                body: r.bytes("an answer", MAX_CALL_BYTES)?,
            },
        };
        reader.finish()?;
        Ok(frame)
    }
}

impl Report {
    fn read(reader: &mut Reader) -> Result<Self, WireError> {
        Ok(Self {
            store: store(reader)?,
            was_ready: flag(reader, "was ready")?,
            ready: flag(reader, "ready")?,
            holders: number(reader, "holders")?,
            creator: optional_peer(reader)?,
            vv: vv(reader)?,
        })
    }
}

impl Cover {
    fn read(reader: &mut Reader) -> Result<Self, WireError> {
        Ok(Self {
            attempt: reader.uint("an attempt")?,
            database: database(reader)?,
            purpose: match reader.uint("a purpose")? {
                0 => Purpose::HandOver,
                1 => Purpose::Confirm,
                _ => return Err(invalid("a purpose")),
            },
            vv: vv(reader)?,
        })
    }
}

impl CoverAnswer {
    fn read(reader: &mut Reader) -> Result<Self, WireError> {
        Ok(Self {
            attempt: reader.uint("an attempt")?,
            database: database(reader)?,
            verdict: match reader.uint("a verdict")? {
                0 => Verdict::Yes,
                1 => Verdict::NotReady,
                2 => Verdict::Leaving,
                3 => Verdict::Unknown,
                _ => return Err(invalid("a verdict")),
            },
            epoch: epoch(reader)?,
            decider: optional_peer(reader)?,
        })
    }
}
