//! CBOR encodings of polls and standings, and the `replica.state` file.
//!
//! On `/kvdb/access/1`: each side sends one message and closes the stream. The request is
//! `[[database id, version vector hash], …]`. The response is the sender's standing: `[1, 0]` unknown, `[1, 1]` removed, or for
//! an edge replica
//! `[1, 2, registry version, read-only, [[member, [address, …]], …], [[name, generation, exists, [holder, …]], …]]`. A request
//! may continue with `[synced, excluded writes, wants turn]`. From level 4, the response then continues with the terms:
//! `[grant, site's roster, [[peer, name], …], [[database, write quorum, [ready holder, …]], …], poll seconds, has turn]`.

use bytes::Bytes;
use kvdb_proto::replication::limits::MAX_PEER_ADDRESSES;

use super::{Assignment, Granted, Poll, Standing};
use crate::limits::{MAX_MEMBERS, MAX_REPLICA_COPIES};
use crate::wire::WireError;
use crate::wire::codec::{
    Addresses, Field as _, Map, Messages as _, Reader, Set, Standard, checked, encodings, invalid,
    messages, records, with_checksum,
};

const VERSION: u64 = 1;
const HASHES: Map<Standard, &str> = Map("databases", MAX_REPLICA_COPIES, Standard, "a hash");
pub(super) const ADDRESSES: Addresses = Addresses(MAX_PEER_ADDRESSES, 512);

messages! { Standing:
    0 (Self::Unknown) []
    1 (Self::Removed) []
    2 (Self::Replica(Assignment { version, read_only, members, databases })) [
        version: "a registry version", read_only: "read-only",
        members: Map("members", MAX_MEMBERS, Standard, ADDRESSES),
        databases: Map("databases", MAX_REPLICA_COPIES, "a database", Standard)
    ]
}

records! {
    Granted [generation: "a generation", exists: "exists", holders: Set("holders", MAX_MEMBERS, Standard)];
}

encodings! { |self, value, out, input|
    Standard => Poll, 1, HASHES.write(&value.0, out), Poll(HASHES.read(input)?);
    Standard => Standing, 1,
        value.write(out, |out, kind, width| _ = out.array(2 + width).uint(VERSION).uint(kind)),
        match (input.array("a standing", 8)?, input.uint("a version")?) {
            (items @ 2.., VERSION) => Standing::read(input.uint("a kind")?, items - 2, input)?,
            _ => return Err(invalid("the version")),
        };
}

impl Poll {
    /// The request's bytes.
    pub fn encode(&self) -> Bytes {
        Standard.encode(self)
    }

    /// Reverses [`Self::encode`].
    ///
    /// # Errors
    /// The bytes are malformed or exceed a limit.
    pub fn decode(bytes: &Bytes) -> Result<Self, WireError> {
        Ok(Standard.decode(bytes.clone())?)
    }
}

impl Standing {
    /// The response's bytes.
    pub fn encode(&self) -> Bytes {
        Standard.encode(self)
    }

    /// Reverses [`Self::encode`].
    ///
    /// # Errors
    /// The bytes are malformed or exceed a limit.
    pub fn decode(bytes: &Bytes) -> Result<Self, WireError> {
        Ok(Standard.decode(bytes.clone())?)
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
        Ok(Standard.read(&mut Reader::new(checked(file)?))?)
    }
}

/// Fuzzing entry point: checks that accepted input survives a round trip, and returns how many decoders accepted it.
#[cfg(any(test, feature = "fuzzing"))]
pub fn read_any(data: &[u8]) -> usize {
    use super::hold::{LongPoll, PollReply};
    use super::terms::{Request, Response};
    use crate::registry::replicas::Grant;
    let bytes = Bytes::copy_from_slice(data);
    let checked = [
        Grant::decode(&bytes).map(|grant| assert_eq!(Grant::decode(&grant.encode()), Ok(grant))),
        Request::decode(&bytes)
            .map(|request| assert_eq!(Request::decode(&request.encode()), Ok(request))),
        Response::decode(&bytes)
            .map(|response| assert_eq!(Response::decode(&response.encode()), Ok(response))),
        LongPoll::decode(&bytes).map(|poll| assert_eq!(LongPoll::decode(&poll.encode()), Ok(poll))),
        PollReply::decode(&bytes)
            .map(|reply| assert_eq!(PollReply::decode(&reply.encode()), Ok(reply))),
    ];
    checked.into_iter().flatten().count()
}
