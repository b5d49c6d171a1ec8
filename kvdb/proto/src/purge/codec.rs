//! Encodes purge requests, responses and the `purges` file. Decoders return `None` for invalid input.
//!
//! On `/kvdb/purge/1`: one unframed exchange per stream. The request is `[database id, name, [[writer, seq], …]]`, at most 4 MiB,
//! and ends with a half-close. The response is one byte: 0 done, 1 erasing, 2 behind, 3 blocked, 4 failed, 5 unreachable, 6
//! unsupported.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use crdt::codec::cbor::{Reader, Writer};
use crdt::{Stamp, VersionVector};

use super::machine::{Phase, Purge};
use super::{PurgeMachine, PurgeState, Request, Target};
use crate::codec::{Field as _, Standard, checked, records, with_checksum};

const FILE_VERSION: u64 = 1;
/// The note of a purge in an owned group. A note of 8 bytes is a stamp, and one that starts with 0 is a peer id from an earlier release.
const OWNED_NOTE: u8 = 1;
/// Starts the note with the group's blocks at this node's arrival. That note never has 8 bytes, since a writer id has 16.
const ARRIVAL_NOTE: u8 = 2;

impl PurgeState {
    /// The state's number on the wire.
    pub fn code(self) -> u8 {
        self as u8
    }

    /// The state with this number.
    pub fn from_code(code: u8) -> Option<Self> {
        use PurgeState::{Behind, Blocked, Done, Erasing, Failed, Unreachable, Unsupported};
        [
            Done,
            Erasing,
            Behind,
            Blocked,
            Failed,
            Unreachable,
            Unsupported,
        ]
        .into_iter()
        .find(|state| state.code() == code)
    }
}

records! { Request [] "a request" [database, name: "a database name", horizon]; }

impl Request {
    /// The request's bytes.
    pub fn encode(&self) -> Bytes {
        Standard.encode(self)
    }

    /// Parses a request.
    pub fn decode(bytes: Bytes) -> Option<Self> {
        Standard.decode(bytes).ok()
    }
}

impl PurgeMachine {
    /// The state that must survive a restart, with a checksum.
    pub fn encode(&self) -> Bytes {
        let mut writer = Writer::with_capacity(256);
        writer
            .array(3)
            .uint(FILE_VERSION)
            .bytes(&self.remains.erased.to_be_bytes());
        writer.array(self.purges.len());
        for purge in self.purges.values() {
            Standard.write(&purge.request, writer.array(3));
            match purge.phase {
                Phase::Erased(target) => {
                    let chunk = Some(target.last_chunk).filter(|chunk| *chunk != 0);
                    writer.array(3 + usize::from(chunk.is_some()));
                    writer.bytes(&target.copy.to_be_bytes());
                    writer.uint(target.rows).uint(target.through);
                    chunk.into_iter().fold(&mut writer, Writer::uint)
                }
                Phase::Removed(_) => writer.array(1).uint(0),
                // An unfinished target is not saved, because a power failure may roll back the revision that it names.
                Phase::Waiting | Phase::Staged { .. } | Phase::Due(_) => writer.array(0),
            };
            // Earlier releases listed peers here, and skip these strings.
            let notes = notes(purge);
            writer.array(notes.len());
            for note in notes {
                writer.bytes(&note);
            }
        }
        with_checksum(writer.as_slice()).into()
    }

    /// Restores a machine from [`Self::encode`].
    pub fn decode(bytes: &Bytes) -> Option<Self> {
        let mut reader = Reader::new(checked(bytes).ok()?);
        reader.array_of("the purge state", 3).ok()?;
        reader
            .uint("a version")
            .ok()
            .filter(|version| *version == FILE_VERSION)?;
        let mut machine = Self::default();
        machine.remains.erased = u64::from_be_bytes(reader.bytes_of("removals").ok()?);
        for _ in 0..reader.array("purges", reader.left()).ok()? {
            let purge = read_purge(&mut reader)?;
            machine.purges.insert(purge.request.database, purge);
        }
        reader.finish().ok().map(|()| machine)
    }
}

fn notes(purge: &Purge) -> Vec<Vec<u8>> {
    let mut notes = Vec::new();
    if let Some(Stamp(until)) = purge.search.until {
        notes.push(until.to_be_bytes().to_vec());
    }
    if purge.terms.is_owned {
        notes.push(vec![OWNED_NOTE]);
    }
    if let Some(blocks) = purge.terms.arrival.as_deref() {
        notes.push([&[ARRIVAL_NOTE], &Standard.encode(blocks)[..]].concat());
    }
    notes
}

fn read_purge(reader: &mut Reader) -> Option<Purge> {
    reader.array_of("a purge", 3).ok()?;
    let mut purge = Purge::new(Standard.read(reader).ok()?);
    purge.phase = match reader.array("a phase", 4).ok()? {
        0 => Phase::Waiting,
        1 if reader.uint("a removal").ok()? == 0 => Phase::Removed(Duration::ZERO),
        fields @ (3 | 4) => Phase::Erased(Target {
            copy: u64::from_be_bytes(reader.bytes_of("a copy").ok()?),
            rows: reader.uint("a row number").ok()?,
            through: reader.uint("a revision").ok()?,
            last_chunk: match fields {
                4 => reader.uint("a chunk").ok()?,
                _ => 0,
            },
        }),
        _ => return None,
    };
    // If no stamp was saved, default to 0, or every later retry would be mistaken for a late copy of a purged value.
    purge.search.until = matches!(purge.phase, Phase::Erased(_)).then_some(Stamp(0));
    for _ in 0..reader.array("notes", reader.left()).ok()? {
        let note = reader.bytes("a stamp or peer id", reader.left()).ok()?;
        if let Ok(until) = <[u8; 8]>::try_from(&note[..]) {
            purge.search.until = Some(Stamp(u64::from_be_bytes(until)));
        } else if note[..] == [OWNED_NOTE] {
            purge.terms.is_owned = true;
        } else if note.first() == Some(&ARRIVAL_NOTE) {
            let blocks: VersionVector = Standard.decode(note.slice(1..)).ok()?;
            purge.terms.arrival = Some(Arc::new(blocks));
        }
    }
    Some(purge)
}
