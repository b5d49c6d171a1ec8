//! Batch requests: one JSON document, or NDJSON with one op per line.

use std::fmt;
use std::marker::PhantomData;

use crdt::limits::MAX_BLOCK_OPS;
use crdt::{LocalOp, WallTime};
use serde::de::{DeserializeOwned, Deserializer, IgnoredAny, SeqAccess, Visitor};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::internal;
use crate::encoding::Encoding;
use crate::problem::{Code, Problem};

/// Longest time to live of a put, in milliseconds: a hundred years.
pub const MAX_TTL_MS: u64 = 100 * 365 * 24 * 3_600 * 1_000;

pub(super) const SHAPE: &str = r#"a batch: {"ops": [{"put": key, "encoding": "utf8" or "base64", "value": text}, {"delete": key}]}"#;
const OP_SHAPE: &str = r#"an op: {"put": key, "value": text} or {"delete": key}"#;

/// Ops that are written atomically.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BatchRequest {
    #[serde(deserialize_with = "bounded::<_, _, MAX_BLOCK_OPS>")]
    pub ops: Vec<BatchOp>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub durability: Option<String>,
}

/// A `put` of a key with a `value`, or a `delete` of a key, with optional preconditions.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BatchOp {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub put: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delete: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub encoding: Option<Encoding>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl_ms: Option<u64>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub if_absent: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub if_match: Option<String>,
    /// The dots of the siblings to replace; by default, all.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub seen: Option<Vec<String>>,
}

impl BatchRequest {
    /// Parses a JSON document.
    ///
    /// # Errors
    /// If it is malformed. The problem never quotes the body.
    pub fn read(json: &[u8]) -> Result<Self, Problem> {
        parse(json, "", SHAPE)
    }

    /// Parses a JSON array of ops.
    ///
    /// # Errors
    /// As [`BatchRequest::read`].
    pub fn read_array(json: &[u8]) -> Result<Self, Problem> {
        let ops = parse_array(json)?;
        let durability = None;
        Ok(Self { ops, durability })
    }

    /// Parses NDJSON.
    ///
    /// # Errors
    /// As [`BatchRequest::read`].
    pub fn read_lines(json: &[u8]) -> Result<Self, Problem> {
        let ops = parse_lines(json)?;
        Ok(Self {
            ops,
            durability: None,
        })
    }

    /// Validates and decodes the ops. Times to live count from `now`.
    ///
    /// # Errors
    /// If there are too many ops, or one is invalid.
    pub fn into_ops(self, now: WallTime) -> Result<Vec<LocalOp>, Problem> {
        let ops: Vec<_> = self.ops.into_iter().map(internal::BatchOp::from).collect();
        let ops = internal::BatchRequest::from(ops).into_ops()?;
        Ok(ops.iter().map(|op| op.to_local(now)).collect())
    }
}

impl BatchOp {
    /// Validates and decodes the op. Its time to live counts from `now`.
    ///
    /// # Errors
    /// If the op is invalid.
    pub fn decode(self, now: WallTime) -> Result<LocalOp, Problem> {
        Ok(internal::BatchOp::from(self).decode()?.to_local(now))
    }
}

pub(super) fn parse_array<T: DeserializeOwned>(json: &[u8]) -> Result<Vec<T>, Problem> {
    #[derive(Deserialize)]
    #[serde(bound = "T: DeserializeOwned")]
    struct Ops<T>(#[serde(deserialize_with = "bounded::<_, _, MAX_BLOCK_OPS>")] Vec<T>);
    parse(json, "", "an array of ops").map(|Ops(ops)| ops)
}

pub(super) fn parse_lines<T: DeserializeOwned>(json: &[u8]) -> Result<Vec<T>, Problem> {
    json.split(|byte| *byte == b'\n')
        .zip(1..)
        .filter(|(line, _)| !line.trim_ascii().is_empty())
        .take(MAX_BLOCK_OPS + 1)
        .map(|(line, number)| parse(line, &format!("line {number}: "), OP_SHAPE))
        .collect()
}

pub(super) fn bad(detail: impl Into<String>) -> Problem {
    Problem::new(Code::BadRequest, detail)
}

/// Keeps at most one item over the limit, since a parsed op can be fifty times the size of its JSON.
pub(super) fn bounded<'de, D: Deserializer<'de>, T: Deserialize<'de>, const LIMIT: usize>(
    list: D,
) -> Result<Vec<T>, D::Error> {
    struct Items<T>(usize, PhantomData<T>);

    impl<'de, T: Deserialize<'de>> Visitor<'de> for Items<T> {
        type Value = Vec<T>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a list")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Self::Value, A::Error> {
            let mut items = Vec::new();
            while items.len() <= self.0 {
                match list.next_element()? {
                    Some(item) => items.push(item),
                    None => return Ok(items),
                }
            }
            // serde_json rejects a sequence that is not read to its end.
            while list.next_element::<IgnoredAny>()?.is_some() {}
            Ok(items)
        }
    }

    list.deserialize_seq(Items(LIMIT, PhantomData))
}

pub(super) fn parse<T: for<'de> Deserialize<'de>>(
    json: &[u8],
    place: &str,
    shape: &str,
) -> Result<T, Problem> {
    serde_json::from_slice(json).map_err(|error| {
        let what = match error.classify() {
            serde_json::error::Category::Syntax => "is not JSON",
            serde_json::error::Category::Eof => "is truncated",
            _ => &format!("is not {shape}{}", mismatch::<T>(json).unwrap_or_default()),
        };
        let line = error.line();
        let column = error.column();
        bad(format!(
            "{place}the body {what} (line {line}, column {column})"
        ))
    })
}

/// Names the field that does not fit. The parser's own message quotes the value, which may be a secret.
fn mismatch<T: for<'de> Deserialize<'de>>(json: &[u8]) -> Option<String> {
    let mut json = serde_json::Deserializer::from_slice(json);
    let error = serde_path_to_error::deserialize::<_, T>(&mut json).err()?;
    error.path().iter().next()?;
    let message = error.inner().to_string();
    let (_, expected) = message
        .rsplit_once(" at line ")?
        .0
        .rsplit_once(", expected ")?;
    let expected = expected.replace("u64", "a whole number");
    let unknown = if message.starts_with("unknown field") {
        " is unknown"
    } else {
        ""
    };
    let field: String = error.path().to_string().chars().take(100).collect();
    Some(format!("; field {field:?}{unknown}, expected {expected}"))
}

/// Fuzzing entry point: whether the body is a valid batch. Panics if the two formats disagree.
#[doc(hidden)]
pub fn check_batch_body(body: &[u8]) -> bool {
    use internal::BatchRequest;
    let ops = |document: Result<BatchRequest, Problem>| {
        document
            .and_then(BatchRequest::into_ops)
            .map(|batch| batch.len())
    };
    let lines = ops(BatchRequest::read_lines(body));
    if let Ok(count) = lines {
        let lines: Vec<&[u8]> = body
            .split(|byte| *byte == b'\n')
            .filter(|line| !line.trim_ascii().is_empty())
            .collect();
        assert_eq!(
            ops(BatchRequest::read(
                &[b"{\"ops\":[", &lines.join(&b',')[..], b"]}"].concat()
            )),
            Ok(count)
        );
    }
    lines.is_ok() || ops(BatchRequest::read(body)).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parser_keeps_at_most_one_op_over_the_limit() {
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
            let document = BatchRequest::read(text.as_bytes()).unwrap();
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
            std::fs::read_dir(std::path::Path::new(&package).join("../../fuzz/corpus/body"))
                .unwrap();
        assert!(
            files
                .filter(|file| check_batch_body(
                    &std::fs::read(file.as_ref().unwrap().path()).unwrap()
                ))
                .count()
                > 3,
            "the corpus has too few valid batches"
        );
    }
}
