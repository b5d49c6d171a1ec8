//! CBOR encodings of polls and standings, and the `replica.state` file.
//!
//! On `/kvdb/access/1`: each side sends one message and closes the stream. The request is
//! `[[database id, version vector hash], …]`. The response is the sender's standing: `[1, 0]` unknown, `[1, 1]` removed, or for
//! an edge replica
//! `[1, 2, registry version, read-only, [[member, [address, …]], …], [[name, generation, exists, [holder, …]], …]]`. A request
//! may continue with `[synced, excluded writes, wants turn]`. From level 4, the response then continues with the terms:
//! `[grant, site's roster, [[peer, name], …], [[database, write quorum, [ready holder, …]], …], poll seconds, has turn]`.

use bytes::Bytes;
use crdt::codec::cbor::{Reader, Writer};

use crdt::DatabaseId;
use kvdb_proto::Multiaddr;
use kvdb_proto::replication::limits::MAX_PEER_ADDRESSES;
use sha2::{Digest as _, Sha256};

use super::Roster;
use super::{Assignment, Granted, Poll, Standing};
use crate::limits::MAX_MEMBERS;
use crate::limits::MAX_REPLICA_COPIES;
use crate::registry::{VERSION, list, name};
use crate::wire::{WireError, flag, invalid, peer};

/// Longer addresses are not sent.
const MAX_ADDRESS_BYTES: usize = 512;

fn address(reader: &mut Reader) -> Result<Multiaddr, WireError> {
    let bytes = reader.bytes("an address", MAX_ADDRESS_BYTES)?;
    Multiaddr::try_from(bytes.to_vec()).map_err(|_| invalid("an address"))
}

pub(super) fn write_roster(writer: &mut Writer, roster: &Roster) {
    writer.array(roster.len());
    for (member, addresses) in roster {
        let short = addresses.iter().filter(|it| it.len() <= MAX_ADDRESS_BYTES);
        let sent: Vec<_> = short.take(MAX_PEER_ADDRESSES).collect();
        writer.array(2).bytes(&member.to_bytes()).array(sent.len());
        for address in sent {
            writer.bytes(address.as_ref());
        }
    }
}

pub(super) fn read_roster(reader: &mut Reader, limit: usize) -> Result<Roster, WireError> {
    list(reader, limit, |reader| {
        reader.array_of("a member", 2)?;
        Ok((peer(reader)?, list(reader, MAX_PEER_ADDRESSES, address)?))
    })
}

pub(super) fn with_checksum(body: &[u8]) -> Vec<u8> {
    [body, &Sha256::digest(body)[..]].concat()
}

pub(super) fn checked(file: &[u8]) -> Result<Bytes, WireError> {
    let parts = file
        .split_last_chunk::<32>()
        .filter(|(body, hash)| Sha256::digest(body)[..] == hash[..]);
    Ok(Bytes::copy_from_slice(
        parts.ok_or(invalid("the checksum"))?.0,
    ))
}

impl Poll {
    /// The request's bytes.
    pub fn encode(&self) -> Bytes {
        let mut writer = Writer::default();
        writer.array(self.0.len());
        for (database, hash) in &self.0 {
            writer.array(2).bytes(&database.0).bytes(hash);
        }
        writer.into_bytes()
    }

    /// Reverses [`Self::encode`].
    ///
    /// # Errors
    /// The bytes are malformed or exceed a limit.
    pub fn decode(bytes: &Bytes) -> Result<Self, WireError> {
        let mut reader = Reader::new(bytes.clone());
        let poll = Self::read(&mut reader)?;
        reader.finish()?;
        Ok(poll)
    }

    pub(super) fn read(reader: &mut Reader) -> Result<Self, WireError> {
        let hashes = list(reader, MAX_REPLICA_COPIES, |reader| {
            reader.array_of("a database", 2)?;
            Ok((
                DatabaseId(reader.bytes_of("an id")?),
                reader.bytes_of("a hash")?,
            ))
        })?;
        Ok(Self(hashes))
    }
}

impl Assignment {
    fn write(&self, writer: &mut Writer) {
        writer.uint(self.version).uint(self.read_only.into());
        write_roster(writer, &self.members);
        writer.array(self.databases.len());
        for (name, granted) in &self.databases {
            writer.array(4).text(name.as_str());
            writer.uint(granted.generation).uint(granted.exists.into());
            writer.array(granted.holders.len());
            for holder in &granted.holders {
                writer.bytes(&holder.to_bytes());
            }
        }
    }

    fn read(reader: &mut Reader) -> Result<Self, WireError> {
        Ok(Self {
            version: reader.uint("a registry version")?,
            read_only: flag(reader, "read-only")?,
            members: read_roster(reader, MAX_MEMBERS)?,
            databases: list(reader, MAX_REPLICA_COPIES, |reader| {
                reader.array_of("a database", 4)?;
                let name = name(reader)?;
                let granted = Granted {
                    generation: reader.uint("a generation")?,
                    exists: flag(reader, "exists")?,
                    holders: list(reader, MAX_MEMBERS, peer)?,
                };
                Ok((name, granted))
            })?,
        })
    }
}

impl Standing {
    /// The response's bytes.
    pub fn encode(&self) -> Bytes {
        let mut writer = Writer::default();
        match self {
            Self::Unknown => _ = writer.array(2).uint(VERSION).uint(0),
            Self::Removed => _ = writer.array(2).uint(VERSION).uint(1),
            Self::Replica(assignment) => assignment.write(writer.array(6).uint(VERSION).uint(2)),
        }
        writer.into_bytes()
    }

    /// Reverses [`Self::encode`].
    ///
    /// # Errors
    /// The bytes are malformed or exceed a limit.
    pub fn decode(bytes: &Bytes) -> Result<Self, WireError> {
        let mut reader = Reader::new(bytes.clone());
        let standing = Self::read(&mut reader)?;
        reader.finish()?;
        Ok(standing)
    }

    pub(super) fn read(reader: &mut Reader) -> Result<Self, WireError> {
        let items = reader.array("a standing", 8)?;
        if reader.uint("a version")? != VERSION {
            return Err(invalid("the version"));
        }
        match (reader.uint("a kind")?, items) {
            (0, 2) => Ok(Self::Unknown),
            (1, 2) => Ok(Self::Removed),
            (2, 6) => Assignment::read(reader).map(Self::Replica),
            _ => Err(invalid("a standing")),
        }
    }

    /// The encoding followed by its SHA-256.
    pub fn encode_file(&self) -> Vec<u8> {
        with_checksum(&self.encode())
    }

    /// Reverses [`Self::encode_file`].
    ///
    /// # Errors
    /// The file is corrupt or has a newer format.
    pub fn decode_file(file: &[u8]) -> Result<Self, WireError> {
        Self::read(&mut Reader::new(checked(file)?))
    }
}

/// Fuzzing entry point: checks that accepted input survives a round trip, and returns how many decoders accepted it.
#[cfg(any(test, feature = "fuzzing"))]
pub fn read_any(data: &[u8]) -> usize {
    use super::terms::{Request, Response};
    use crate::registry::replicas::Grant;
    let bytes = Bytes::copy_from_slice(data);
    let checked = [
        Grant::decode(&bytes).map(|it| assert_eq!(Grant::decode(&it.encode()), Ok(it))),
        Request::decode(&bytes).map(|it| assert_eq!(Request::decode(&it.encode()), Ok(it))),
        Response::decode(&bytes).map(|it| assert_eq!(Response::decode(&it.encode()), Ok(it))),
    ];
    checked.into_iter().flatten().count()
}
