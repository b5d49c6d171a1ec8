//! The steps of a fleet's write that lie outside the member's state machine, and that every driver performs in the same way.
//!
//! The caller's member encodes the write with [`submit_write`]. The holder decodes it with [`decode_commit`], commits it with
//! [`COMMIT_DURABILITY`], starts a sync, and passes [`answer_commit`] of the result to its member.

use crdt::internal::{Action, Origin, PlainAttempt, Write, WriteOp};
use crdt::{DatabaseId, DatabaseName, RequestId, VersionVector, WallTime, WriteRefusal};
use kvdb_proto::{WriteError, Written};

use crate::limits::MAX_CALL_BYTES;
use crate::member::callers::Submission;
use crate::member::{Commit, Member, failed_commit};
use crate::wire::ops::{decode_write, encode_write};
use crate::wire::{Code, Operation, Refusal, WireError, encode_outcomes};
use crate::{Durability, Input};

/// The durability of a holder's local commit. It does not wait for the fsync, so the block replicates meanwhile and the holders' fsyncs
/// overlap.
pub const COMMIT_DURABILITY: crdt::Durability = crdt::Durability::Buffered;

/// When a write whose ops do not depend on the current values is ordered by agreement among the holders.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ordering {
    /// If the write needs a quorum anyway, and deletes a key or writes several keys. Without agreement, a delete could miss the value of a
    /// concurrent conditional write, and a batch could come before another batch at one key, but after it at the next.
    Default,
    /// Always.
    Agreed,
    /// As `Default`, but not for writing several keys: the keys of an import are unrelated.
    Import,
}

/// The options of a caller's write.
#[derive(Debug, Clone, Copy)]
pub struct WriteMode {
    /// The database's default if `None`.
    pub durability: Option<Durability>,
    /// When the holders agree on the write.
    pub ordering: Ordering,
    /// A holder commits the write even if too few holders are live.
    pub attempt: bool,
    /// A holder that is not ready may commit the write.
    pub stale: bool,
}

/// Encodes a caller's write. Times to live count from `now`.
///
/// # Errors
/// The write exceeds a limit.
pub fn submit_write(
    name: &DatabaseName,
    request: RequestId,
    write: &Write,
    mode: WriteMode,
    now: WallTime,
) -> Result<Submission, WriteRefusal> {
    if let Some(refusal) = write.exceeded_limit() {
        return Err(refusal);
    }
    let payload = encode_write(&write.ops, now);
    if payload.len() > MAX_CALL_BYTES {
        let bytes = payload.len();
        return Err(WriteRefusal::BatchTooLarge { bytes });
    }
    let operation = Operation::Write {
        durability: mode.durability,
        conditional: mode.ordering == Ordering::Agreed
            || write.ops.iter().any(WriteOp::depends_on_version),
        attempt: mode.attempt,
        stale: mode.stale,
        payload,
    };
    let deletes = write.ops.iter().any(|it| it.action == Action::Delete);
    let first_key = write.ops.first().map(|it| &it.key);
    let has_several_keys = write.ops.iter().any(|it| Some(&it.key) != first_key);
    Ok(Submission {
        name: name.clone(),
        request,
        operation,
        prefers_agreement: deletes || (has_several_keys && mode.ordering != Ordering::Import),
        // Nobody else knows an id that was drawn for this call.
        plain: write.request.map_or(PlainAttempt::This, |_| write.plain),
        age: None,
        is_revocable: false,
    })
}

/// The options that all writes of a group commit share.
#[derive(Debug, Clone, Copy)]
pub struct CommitMode {
    origin: Origin,
    may_link: bool,
    plain: PlainAttempt,
}

impl CommitMode {
    /// The mode of a database's [`Action::Commit`](crate::member::Action::Commit), given that action's time.
    pub fn of<H: Clone>(
        member: &Member<H>,
        database: &DatabaseId,
        began: Option<WallTime>,
    ) -> Self {
        let check = member.commit_check(database);
        let origin = match began {
            Some(began) if check.is_required => Origin::Checked(began),
            Some(began) => Origin::Attempt(began),
            None => Origin::Local,
        };
        let may_link = member.controller().may_link();
        let plain = if check.is_only_attempt {
            PlainAttempt::This
        } else {
            PlainAttempt::Never
        };
        Self {
            origin,
            may_link,
            plain,
        }
    }
}

/// The write for the holder's engine.
///
/// # Errors
/// The payload is malformed; respond with [`refuse_malformed`].
pub fn decode_commit((_, request, payload): Commit, mode: CommitMode) -> Result<Write, WireError> {
    Ok(Write {
        request: Some(request),
        ops: decode_write(payload)?,
        origin: mode.origin,
        may_link: mode.may_link,
        plain: mode.plain,
        ..Write::default()
    })
}

/// The response to a call whose payload cannot be decoded.
pub fn refuse_malformed(call: u64, error: WireError) -> Input {
    Input::Answered(call, Code::Refused, Refusal::from(error).encode())
}

/// The response to a committed or proposed write. A write that changes nothing waits at the barrier for the blocks that `merged` returns.
pub fn answer_commit(
    call: u64,
    result: &Result<Written, WriteError>,
    merged: impl FnOnce() -> VersionVector,
) -> Input {
    match result {
        Ok(Written { dot, ops, .. }) => match dot {
            Some(dot) => Input::Committed(call, *dot, encode_outcomes(ops)),
            None => Input::Needless(call, merged(), encode_outcomes(ops)),
        },
        Err(error) => failed_commit(call, error),
    }
}
