//! CBOR encodings of polls and standings, and the `replica.state` file.

use bytes::Bytes;
use crdt::codec::cbor::{Reader, Writer};

use crdt::DatabaseId;
use kvdb_proto::Multiaddr;
use kvdb_proto::replication::limits::MAX_PEER_ADDRESSES;
use sha2::{Digest as _, Sha256};

use super::{Assignment, Granted, MAX_REPLICA_DATABASES, Poll, Standing};
use crate::limits::MAX_MEMBERS;
use crate::registry::{VERSION, list, name, versioned};
use crate::wire::{WireError, flag, invalid, peer};

/// Longer addresses are not sent.
const MAX_ADDRESS_BYTES: usize = 512;

fn address(reader: &mut Reader) -> Result<Multiaddr, WireError> {
    let bytes = reader.bytes("an address", MAX_ADDRESS_BYTES)?;
    Multiaddr::try_from(bytes.to_vec()).map_err(|_| invalid("an address"))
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
        let hashes = list(&mut reader, MAX_REPLICA_DATABASES, |reader| {
            reader.array_of("a database", 2)?;
            Ok((
                DatabaseId(reader.bytes_of("an id")?),
                reader.bytes_of("a hash")?,
            ))
        })?;
        reader.finish()?;
        Ok(Self(hashes))
    }
}

impl Assignment {
    fn write(&self, writer: &mut Writer) {
        writer.uint(self.version).uint(self.read_only.into());
        writer.array(self.members.len());
        for (member, addresses) in &self.members {
            let short = addresses.iter().filter(|it| it.len() <= MAX_ADDRESS_BYTES);
            let sent: Vec<_> = short.take(MAX_PEER_ADDRESSES).collect();
            writer.array(2).bytes(&member.to_bytes()).array(sent.len());
            for address in sent {
                writer.bytes(address.as_ref());
            }
        }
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
            members: list(reader, MAX_MEMBERS, |reader| {
                reader.array_of("a member", 2)?;
                Ok((peer(reader)?, list(reader, MAX_PEER_ADDRESSES, address)?))
            })?,
            databases: list(reader, MAX_REPLICA_DATABASES, |reader| {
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
        versioned(bytes, |reader, items| {
            match (reader.uint("a kind")?, items) {
                (0, 2) => Ok(Self::Unknown),
                (1, 2) => Ok(Self::Removed),
                (2, 6) => Assignment::read(reader).map(Self::Replica),
                _ => Err(invalid("a standing")),
            }
        })
    }

    /// The encoding followed by its SHA-256.
    pub fn encode_file(&self) -> Vec<u8> {
        let body = self.encode();
        [&body[..], &Sha256::digest(&body)[..]].concat()
    }

    /// Reverses [`Self::encode_file`].
    ///
    /// # Errors
    /// The file is corrupt or has a newer format.
    pub fn decode_file(file: &[u8]) -> Result<Self, WireError> {
        let checked = file
            .split_last_chunk::<32>()
            .filter(|(body, hash)| Sha256::digest(body)[..] == hash[..]);
        let (body, _) = checked.ok_or(invalid("the checksum"))?;
        Self::decode(&Bytes::copy_from_slice(body))
    }
}

/// Fuzzing entry point: checks that accepted input survives a round trip, and returns how many decoders accepted it.
#[cfg(any(test, feature = "fuzzing"))]
pub fn read_any(data: &[u8]) -> usize {
    let bytes = Bytes::copy_from_slice(data);
    let checked = [
        super::ReplicaGrant::decode(&bytes)
            .map(|it| assert_eq!(super::ReplicaGrant::decode(&it.encode()), Ok(it))),
        Poll::decode(&bytes).map(|it| assert_eq!(Poll::decode(&it.encode()), Ok(it))),
        Standing::decode(&bytes)
            .map(|it| assert_eq!(Standing::decode_file(&it.encode_file()), Ok(it))),
    ];
    checked.into_iter().flatten().count()
}
