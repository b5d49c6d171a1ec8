//! The result of a write. It serializes as [`kvdb_client::api::WriteResponse`], without a string for each field.

use std::fmt::Display;

use hoarder::WriteDone;
use kvdb::{Dot, OpOutcome, PeerId};
use kvdb_client::Durability;
use serde::ser::{Serialize, SerializeMap as _, Serializer};

use super::with_peer_text;

#[derive(Debug)]
pub(crate) struct Receipt {
    pub(crate) dot: Option<Dot>,
    pub(crate) ops: Vec<OpOutcome>,
    pub(crate) form: Form,
    /// The confirmation of a fleet or of a peer's barrier, with the caller's own request id and without `ops`.
    pub(crate) fleet: Option<WriteDone>,
    pub(crate) durability: Option<Durability>,
    /// The write took a lock that other peers can take too.
    pub(crate) shared: bool,
}

/// The kind of request, which decides how the outcomes are named.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Form {
    Batch,
    Single,
    Touch,
}

struct Text<T>(T);

impl<T: Display> Serialize for Text<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&self.0)
    }
}

struct Peer<'a>(&'a PeerId);

impl Serialize for Peer<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        with_peer_text(*self.0, |text| serializer.serialize_str(text))
    }
}

struct List<I>(I);

impl<I: Iterator<Item: Serialize> + Clone> Serialize for List<I> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0.clone())
    }
}

impl Serialize for Receipt {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut ops = self.ops.iter().map(|outcome| match outcome {
            OpOutcome::Put => "put",
            OpOutcome::Deleted => "deleted",
            OpOutcome::Absent => "absent",
            OpOutcome::Overridden => "overridden",
            OpOutcome::Replaced if self.form == Form::Touch => "touched",
            OpOutcome::Replaced => "replaced",
            OpOutcome::Repeated => "repeated",
        });
        let mut map = serializer.serialize_map(None)?;
        if let Some(done) = &self.fleet {
            map.serialize_entry("confirmed", &done.confirmed)?;
        }
        map.serialize_entry("dot", &self.dot.map(Text))?;
        if let Some(done) = &self.fleet {
            map.serialize_entry("holders", &List(done.holders.iter().map(Peer)))?;
        }
        if self.form == Form::Batch {
            map.serialize_entry("ops", &List(ops))?;
        } else if let Some(op) = ops.next_back() {
            map.serialize_entry("op", op)?;
        }
        if let Some(done) = &self.fleet {
            map.serialize_entry(
                "request",
                &format_args!("{:032x}", u128::from_be_bytes(done.request.0)),
            )?;
            map.serialize_entry("served_by", &Peer(&done.served_by))?;
            if done.stale {
                map.serialize_entry("stale", &true)?;
            }
            map.serialize_entry("took_ms", &((done.took.as_secs_f64() * 1e6).round() / 1e3))?;
        }
        if let Some(durability) = self.durability {
            map.serialize_entry("durability", &Text(durability))?;
        }
        if self.shared {
            map.serialize_entry("shared", &true)?;
        }
        map.end()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn receipt_has_the_bytes_of_the_clients_document() {
        let dot = Some(Dot {
            replica: crdt::ReplicaId([1; 16]),
            seq: 2,
        });
        let peer = PeerId::random();
        let done = WriteDone {
            dot,
            ops: Vec::new(),
            holders: vec![peer],
            confirmed: true,
            served_by: peer,
            stale: true,
            request: kvdb::RequestId([3; 16]),
            took: std::time::Duration::from_micros(1_500),
        };
        for (form, fleet) in [(Form::Batch, None), (Form::Single, Some(done))] {
            let receipt = Receipt {
                dot,
                ops: vec![OpOutcome::Put],
                form,
                fleet,
                durability: Some(Durability::Require(2)),
                shared: false,
            };
            let json = serde_json::to_string(&receipt).unwrap();
            let document: kvdb_client::api::WriteResponse = serde_json::from_str(&json).unwrap();
            assert_eq!(serde_json::to_string(&document).unwrap(), json);
        }
    }
}
