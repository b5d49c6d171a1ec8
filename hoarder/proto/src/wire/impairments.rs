//! A member's report of its problems, in the body of a `Call` frame from protocol level 4:
//! `[16, [[impact, cause, [database, …]], …]]`. An empty list of databases stands for all.

use std::collections::BTreeSet;

use bytes::Bytes;
use crdt::codec::cbor::Writer;
use kvdb_proto::health::internal::{Impact, Impairment};
use kvdb_proto::limits::MAX_OPEN_DATABASES;

use super::{WireError, database, fields, index_of, one_of, open};
use crate::limits::MAX_REASON_BYTES;

const KIND: u64 = 16;
const MAX_IMPAIRMENTS: usize = 32;
const IMPACTS: [Impact; 6] = [
    Impact::Delayed,
    Impact::Full,
    Impact::Behind,
    Impact::NoSpace,
    Impact::Failed,
    Impact::Unreadable,
];

/// Omits what exceeds the limits. Calls that depend on it wait for their deadline.
pub(crate) fn encode(all: &[Impairment]) -> Bytes {
    let mut out = Writer::default();
    out.array(2)
        .uint(KIND)
        .array(all.len().min(MAX_IMPAIRMENTS));
    for one in all.iter().take(MAX_IMPAIRMENTS) {
        let cause = one.cause.as_bytes();
        out.array(3).uint(index_of(&one.impact, &IMPACTS));
        out.bytes(cause.get(..MAX_REASON_BYTES).unwrap_or(cause));
        let databases = one.databases.iter().flatten().take(MAX_OPEN_DATABASES);
        out.array(databases.clone().count());
        for database in databases {
            out.bytes(&database.0);
        }
    }
    out.into_bytes()
}

/// `None` for any other body.
pub(crate) fn decode(body: Bytes) -> Result<Option<Vec<Impairment>>, WireError> {
    let (mut reader, count, KIND) = open(body)? else {
        return Ok(None);
    };
    fields(count, 2)?;
    let mut all = Vec::new();
    for _ in 0..reader.array("impairments", MAX_IMPAIRMENTS)? {
        reader.array_of("an impairment", 3)?;
        let impact = one_of(&mut reader, "an impact", &IMPACTS)?;
        let cause = reader.bytes("a cause", MAX_REASON_BYTES)?;
        let count = reader.array("databases", MAX_OPEN_DATABASES)?;
        let databases: BTreeSet<_> = (0..count)
            .map(|_| database(&mut reader))
            .collect::<Result<_, _>>()?;
        all.push(Impairment {
            impact,
            databases: (count > 0).then_some(databases),
            cause: String::from_utf8_lossy(&cause).replace(char::is_control, " "),
        });
    }
    reader.finish()?;
    Ok(Some(all))
}

#[cfg(test)]
mod tests {
    use crdt::DatabaseId;

    use super::*;

    #[test]
    fn impairments_round_trip_as_plain_text() {
        let one = |impact, cause: &str| Impairment {
            impact,
            databases: (impact == Impact::Behind).then(|| [DatabaseId([7; 32])].into()),
            cause: cause.into(),
        };
        assert_eq!(
            encode(&[one(Impact::Full, "x")]).as_ref(),
            b"\x82\x10\x81\x83\x01\x41x\x80"
        );
        let bytes = encode(&IMPACTS.map(|it| one(it, "a\x1bb")));
        assert_eq!(
            decode(bytes.clone()),
            Ok(Some(IMPACTS.map(|it| one(it, "a b")).into()))
        );
        assert!((0..bytes.len()).all(|end| decode(bytes.slice(..end)).is_err()));
        let many = vec![one(Impact::Failed, &"ä".repeat(MAX_REASON_BYTES)); 100];
        assert_eq!(
            decode(encode(&many)).unwrap().unwrap().len(),
            MAX_IMPAIRMENTS
        );
    }
}
