//! The files `fleet.roster` and `fleet.vote`. Each is one line: CBOR in hex, a space, and its CRC-32C.

use std::io;
use std::path::Path;

use bytes::Bytes;
use hoarder_proto::join::{Roster, Vote, decode_roster, encode_roster};
use hoarder_proto::wire::WireError;

use super::JoinError;
use crate::driver::replace_file;

/// The members at the time of joining. The registry has all later changes.
pub(super) const ROSTER: &str = "fleet.roster";
/// This node's vote on the founders.
pub(super) const VOTE: &str = "fleet.vote";

pub(super) fn error(path: &Path) -> impl FnOnce(io::Error) -> JoinError + use<> {
    let path = path.to_owned();
    |source| JoinError::Storage { path, source }
}

pub(super) fn read_roster(directory: &Path) -> Result<Option<Roster>, JoinError> {
    read(&directory.join(ROSTER), decode_roster)
}

pub(super) async fn write_roster(directory: &Path, roster: &Roster) -> Result<(), JoinError> {
    write(&directory.join(ROSTER), &encode_roster(roster)).await
}

pub(super) fn read_vote(directory: &Path) -> Result<Vote, JoinError> {
    read(&directory.join(VOTE), Vote::decode).map(Option::unwrap_or_default)
}

pub(super) async fn write_vote(directory: &Path, vote: &Vote) -> Result<(), JoinError> {
    write(&directory.join(VOTE), &vote.encode()).await
}

fn line(bytes: &[u8]) -> String {
    format!("{} {:08x}\n", hex::encode(bytes), crc32c::crc32c(bytes))
}

fn read<T>(path: &Path, decode: fn(Bytes) -> Result<T, WireError>) -> Result<Option<T>, JoinError> {
    let text = match std::fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        text => text.map_err(error(path))?,
    };
    let digits = text.split(|byte| *byte == b' ').next().unwrap_or_default();
    let corrupt =
        "the file is corrupt; delete it and repeat the command that first started this node";
    hex::decode(digits)
        .ok()
        .filter(|bytes| line(bytes).as_bytes() == text)
        .and_then(|bytes| decode(bytes.into()).ok())
        .map(Some)
        .ok_or_else(|| error(path)(io::Error::other(corrupt)))
}

async fn write(path: &Path, bytes: &[u8]) -> Result<(), JoinError> {
    let target = path.to_owned();
    let text = line(bytes);
    let written = kvdb::task::spawn_blocking(move || replace_file(&target, &text)).await;
    written
        .unwrap_or_else(|panic| Err(panic.into()))
        .map_err(error(path))
}
