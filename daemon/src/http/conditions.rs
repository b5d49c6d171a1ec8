//! Conditional request headers. An unsupported condition is an error, since ignoring it could lose
//! an update.

use std::fmt::Display;

use axum::http::Method;
use axum::http::header::{self, HeaderMap, HeaderName};
use crdt::{Condition, Dot};

use super::params::{Kind, Param, param, parse};
use crate::problem::{Code, Problem};

pub(super) const CONDITIONS: &[Param] = &[
    param("if-match", Kind::Header, "The ETag that the key must have"),
    param(
        "if-none-match",
        Kind::Header,
        "Cached ETags; `*` to write only if absent",
    ),
];

/// Rejects preconditions on a route that cannot evaluate them. `If-None-Match` on a read only asks
/// to save bandwidth, so the full response satisfies it.
pub(super) fn reject(method: &Method, headers: &HeaderMap) -> Result<(), Problem> {
    let on_write = (!method.is_safe()).then_some(header::IF_NONE_MATCH);
    let names = [header::IF_MATCH, header::IF_UNMODIFIED_SINCE];
    let advice = "applies only to a single key; in a batch, set if_match or if_absent on an op";
    let mut names = names.into_iter().chain(on_write);
    let found = names.find(|name| headers.contains_key(name));
    found.map_or(Ok(()), |name| Err(unsupported(&name, advice)))
}

/// Evaluates `If-Match` on a get.
pub(super) fn check_read(headers: &HeaderMap, dot: Dot) -> Result<(), Problem> {
    check_tag(headers, dot).map_err(|problem| problem.with_current(Some(dot)))
}

/// As [`check_read`], for any `ETag`.
pub(super) fn check_tag(headers: &HeaderMap, current: impl Display) -> Result<(), Problem> {
    let mut tags = tags(headers, header::IF_MATCH).peekable();
    if tags.peek().is_none() || tags.any(|tag| tag == "*" || tag == format!("\"{current}\"")) {
        return Ok(());
    }
    let detail = format!("if-match does not name the current ETag \"{current}\"");
    Err(Problem::new(Code::ConditionFailed, detail))
}

/// Whether `If-None-Match` names this dot. Weak tags match too.
pub(super) fn is_cached(headers: &HeaderMap, dot: &str) -> bool {
    tags(headers, header::IF_NONE_MATCH)
        .any(|tag| tag == "*" || tag.trim_start_matches("W/").trim_matches('"') == dot)
}

fn tags(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &str> {
    let values = headers.get_all(name).into_iter();
    values.flat_map(|value| value.to_str().unwrap_or("?").split(',').map(str::trim))
}

/// The precondition of a single-key write.
pub(super) fn of_write(headers: &HeaderMap) -> Result<Option<Condition>, Problem> {
    for name in [
        header::IF_UNMODIFIED_SINCE,
        header::IF_MODIFIED_SINCE,
        header::IF_RANGE,
    ] {
        if headers.contains_key(&name) {
            return Err(unsupported(&name, "is not supported"));
        }
    }
    match (
        only(headers, &header::IF_MATCH)?,
        only(headers, &header::IF_NONE_MATCH)?,
    ) {
        (None, None) => Ok(None),
        (Some(_), Some(_)) => Err(Problem::bad_request(
            "if-match and if-none-match are mutually exclusive",
        )),
        (None, Some("*")) => Ok(Some(Condition::IfAbsent)),
        (None, Some(_)) => Err(unsupported(&header::IF_NONE_MATCH, "must be * on a write")),
        (Some(tag), None) if tag.starts_with("W/") && !tag.contains(',') => Err(Problem::new(
            Code::ConditionFailed,
            "a weak ETag, as sent by a compressing proxy, never satisfies if-match; \
             send the value of the kvdb-dot header in quotes",
        )),
        (Some(tag), None) => match tag.strip_prefix('"').and_then(|tag| tag.strip_suffix('"')) {
            Some(tag) if !tag.contains('"') => {
                Ok(Some(Condition::IfMatch(parse("if-match", tag)?)))
            }
            _ => Err(unsupported(
                &header::IF_MATCH,
                "must be a single quoted ETag",
            )),
        },
    }
}

/// The value of a header that must not repeat.
fn only<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Result<Option<&'a str>, Problem> {
    let mut values = headers.get_all(name).iter();
    let Some(value) = values.next() else {
        return Ok(None);
    };
    match value.to_str() {
        Ok(text) if values.next().is_none() => Ok(Some(text.trim())),
        _ => Err(unsupported(name, "must be ASCII and appear only once")),
    }
}

fn unsupported(name: &HeaderName, what: &str) -> Problem {
    Problem::new(
        Code::ConditionUnsupported,
        format!("{name} {what}; nothing was written"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_condition_is_understood_or_refused_and_never_ignored() {
        let dot = format!("{}-7", "ab".repeat(16));
        let read = |pairs: &[(&str, &str)]| {
            let pairs = pairs
                .iter()
                .map(|(name, value)| (name.parse::<HeaderName>().unwrap(), value.parse().unwrap()));
            let mut headers = HeaderMap::new();
            for (name, value) in pairs {
                headers.append(name, value);
            }
            of_write(&headers).map_err(|problem| problem.code)
        };
        assert_eq!(read(&[]), Ok(None));
        assert_eq!(
            read(&[("if-none-match", "*")]),
            Ok(Some(Condition::IfAbsent))
        );
        assert_eq!(
            read(&[("if-match", &format!("\"{dot}\""))]),
            Ok(Some(Condition::IfMatch(dot.parse().unwrap())))
        );
        for (pairs, code) in [
            (
                &[("if-none-match", "\"x\"")][..],
                Code::ConditionUnsupported,
            ),
            (&[("if-match", "*")], Code::ConditionUnsupported),
            (&[("if-match", &dot)], Code::ConditionUnsupported),
            (
                &[("if-match", &format!("W/\"{dot}\""))],
                Code::ConditionFailed,
            ),
            (
                &[("if-match", &format!("\"{dot}\", \"{dot}\""))],
                Code::ConditionUnsupported,
            ),
            (
                &[("if-match", "\"a\""), ("if-match", "\"b\"")],
                Code::ConditionUnsupported,
            ),
            (
                &[("if-modified-since", "Mon, 30 Nov 2026 21:00:00 GMT")],
                Code::ConditionUnsupported,
            ),
            (&[("if-match", "\"7\"")], Code::BadRequest),
            (
                &[("if-match", &format!("\"{dot}\"")), ("if-none-match", "*")],
                Code::BadRequest,
            ),
        ] {
            assert_eq!(read(pairs), Err(code), "{pairs:?}");
        }
    }
}
