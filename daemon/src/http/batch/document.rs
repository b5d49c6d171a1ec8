//! Parses a batch from one JSON document, or from NDJSON with one op per line.

use std::fmt;
use std::time::Duration;

use kvdb::{Batch, Key, Op};
use serde::Deserialize;
use serde::de::{Deserializer, IgnoredAny, SeqAccess, Visitor};

use crate::encoding::Encoding;
use crate::http::terms::dot;
use crate::limits::{MAX_BLOCK_OPS, MAX_TTL_MS};
use crate::problem::{Code, Problem};

/// A batch as one document.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct BatchDocument {
    #[serde(deserialize_with = "bounded")]
    ops: Vec<OpDocument>,
    pub(super) durability: Option<String>,
}

impl BatchDocument {
    pub(super) fn read(json: &[u8]) -> Result<Self, Problem> {
        parse(json, "")
    }

    /// From a line for each op.
    pub(super) fn read_lines(json: &[u8]) -> Result<Self, Problem> {
        let lines = json
            .split(|byte| *byte == b'\n')
            .zip(1..)
            .filter(|(line, _)| !line.trim_ascii().is_empty());
        let lines = lines.take(MAX_BLOCK_OPS + 1);
        let ops = lines
            .map(|(line, number)| parse(line, &format!("line {number}: ")))
            .collect::<Result<_, _>>()?;
        Ok(Self {
            ops,
            durability: None,
        })
    }

    /// The batch that it describes, if it is one.
    pub(super) fn batch(self) -> Result<Batch, Problem> {
        if self.ops.len() > MAX_BLOCK_OPS {
            let detail = format!("the batch exceeds the limit of {MAX_BLOCK_OPS} ops; split it");
            return Err(Problem::new(Code::BatchTooLarge, detail).with_limit(MAX_BLOCK_OPS));
        }
        self.ops
            .into_iter()
            .zip(1..)
            .try_fold(Batch::new(), |batch, (document, number)| {
                let op = op(document).map_err(|mut problem: Problem| {
                    problem.detail = format!("op {number}: {}", problem.detail);
                    problem
                });
                Ok(batch.op(op?))
            })
    }
}

/// One op: `put` with a value, or `delete`; and what must hold for it.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct OpDocument {
    put: Option<String>,
    delete: Option<String>,
    encoding: Option<Encoding>,
    value: Option<String>,
    ttl_ms: Option<u64>,
    #[serde(default)]
    if_absent: bool,
    if_match: Option<String>,
    seen: Option<Vec<String>>,
}

/// Keeps no more ops than one too many: in memory the shortest take fifty times what they do in a body.
fn bounded<'de, D: Deserializer<'de>>(list: D) -> Result<Vec<OpDocument>, D::Error> {
    struct Ops;

    impl<'de> Visitor<'de> for Ops {
        type Value = Vec<OpDocument>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a list of ops")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Self::Value, A::Error> {
            let mut ops = Vec::new();
            while ops.len() <= MAX_BLOCK_OPS {
                match list.next_element()? {
                    Some(op) => ops.push(op),
                    None => return Ok(ops),
                }
            }
            // The parser takes a list that was left before its end for a malformed one.
            while list.next_element::<IgnoredAny>()?.is_some() {}
            Ok(ops)
        }
    }

    list.deserialize_seq(Ops)
}

fn parse<T: for<'de> Deserialize<'de>>(json: &[u8], place: &str) -> Result<T, Problem> {
    serde_json::from_slice(json).map_err(|error| {
        // The parser's message quotes a mistyped value, which may be a secret: say where, and the kind of error.
        let what = match error.classify() {
            serde_json::error::Category::Syntax => "is not JSON",
            serde_json::error::Category::Eof => "is truncated",
            _ => "is not a batch: {\"ops\": [{\"put\": key, \"encoding\": \"utf8\" or \"base64\", \"value\": text}, {\"delete\": key}]}",
        };
        Problem::new(Code::BadRequest, format!("{place}the body {what} (line {}, column {})", error.line(), error.column()))
    })
}

fn op(document: OpDocument) -> Result<Op, Problem> {
    let bad = |detail: &str| Problem::new(Code::BadRequest, detail);
    let OpDocument {
        put,
        delete,
        encoding,
        value,
        ttl_ms,
        if_absent,
        if_match,
        seen,
    } = document;
    let mut op = match (put, delete, value) {
        (Some(key), None, Some(value)) => {
            let value = encoding
                .unwrap_or(Encoding::Utf8)
                .decode(value)
                .map_err(|error| bad(&error.to_string()))?;
            let key = Key::parse(&key)?;
            match ttl_ms {
                None => Op::put(key, value),
                Some(ms) if (1..=MAX_TTL_MS).contains(&ms) => {
                    Op::put_for(key, value, Duration::from_millis(ms))
                }
                Some(ms) => {
                    return Err(bad(&format!(
                        "ttl_ms {ms}: expected a whole number from 1 to {MAX_TTL_MS}"
                    )));
                }
            }
        }
        (None, Some(key), None) if encoding.is_none() && ttl_ms.is_none() => {
            Op::delete(Key::parse(&key)?)
        }
        _ => {
            return Err(bad(
                "an op must be a put with a value, or a delete without one",
            ));
        }
    };
    op = match (if_absent, if_match) {
        (true, Some(_)) => return Err(bad("if_absent and if_match are mutually exclusive")),
        (true, None) => op.if_absent(),
        (false, Some(text)) => op.if_match(dot(&text)?),
        (false, None) => op,
    };
    match seen {
        None => Ok(op),
        Some(dots) => Ok(op.seen(
            dots.iter()
                .map(|text| dot(text))
                .collect::<Result<Vec<_>, _>>()?,
        )),
    }
}

/// Any body is a batch or a problem; tells which. Its ops are the same line by line.
#[cfg(any(test, fuzzing))]
pub(super) fn read_any(body: &[u8]) -> bool {
    let ops = |document: Result<BatchDocument, Problem>| {
        document
            .and_then(BatchDocument::batch)
            .map(|batch| batch.len())
    };
    let lines = ops(BatchDocument::read_lines(body));
    if let Ok(count) = lines {
        let lines: Vec<&[u8]> = body
            .split(|byte| *byte == b'\n')
            .filter(|line| !line.trim_ascii().is_empty())
            .collect();
        assert_eq!(
            ops(BatchDocument::read(
                &[b"{\"ops\":[", &lines.join(&b',')[..], b"]}"].concat()
            )),
            Ok(count)
        );
    }
    lines.is_ok() || ops(BatchDocument::read(body)).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_a_batch_no_more_ops_are_kept_than_one_too_many() {
        let most = MAX_BLOCK_OPS + 1;
        for (ops, kept) in [
            (0, 0),
            (most - 1, most - 1),
            (most, most),
            (10 * most, most),
        ] {
            let text = format!(
                "{{\"ops\":[{}],\"durability\":\"sync\"}}",
                vec!["{}"; ops].join(",")
            );
            let document = BatchDocument::read(text.as_bytes()).unwrap();
            assert_eq!(
                (document.ops.len(), document.durability.as_deref()),
                (kept, Some("sync"))
            );
        }
    }

    #[test]
    fn bodies_from_fuzzing_are_batches_or_problems() {
        let package = std::env::var("CARGO_MANIFEST_DIR").unwrap();
        let files =
            std::fs::read_dir(std::path::Path::new(&package).join("../fuzz/corpus/body")).unwrap();
        assert!(
            files
                .filter(|file| read_any(&std::fs::read(file.as_ref().unwrap().path()).unwrap()))
                .count()
                > 3,
            "not a few batches"
        );
    }
}
