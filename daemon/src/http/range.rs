//! `Range` and `If-Range` (RFC 9110, section 14).

use std::ops::Range;

use axum::http::{HeaderMap, header};

/// The part of a file that a request selects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Selected {
    Whole,
    Part(Range<u64>),
    Unsatisfiable,
}

/// As the RFC allows, a header with several ranges, another unit or a syntax error selects the whole. So does an `If-Range` that is not
/// the strong tag.
pub(super) fn select(headers: &HeaderMap, tag: &str, length: u64) -> Selected {
    let quoted = format!("\"{tag}\"");
    let mut conditions = headers.get_all(header::IF_RANGE).iter();
    let is_current = conditions.all(|condition| condition == quoted.as_str());
    let text = headers.get(header::RANGE).filter(|_| is_current);
    match text.and_then(|text| parse(text.to_str().ok()?, length)) {
        None => Selected::Whole,
        Some(range) if range.is_empty() => Selected::Unsatisfiable,
        Some(range) => Selected::Part(range),
    }
}

fn parse(text: &str, length: u64) -> Option<Range<u64>> {
    let (unit, range) = text.split_once('=')?;
    if !unit.eq_ignore_ascii_case("bytes") {
        return None;
    }
    match range.trim().split_once('-')? {
        ("", suffix) => Some(length.saturating_sub(number(suffix)?)..length),
        (first, "") => Some(number(first)?..length),
        (first, last) => {
            let first = number(first)?;
            let last = number(last)?;
            (first <= last).then(|| first..last.saturating_add(1).min(length))
        }
    }
}

fn number(text: &str) -> Option<u64> {
    let is_number = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    is_number.then(|| text.parse().unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::Selected::{Part, Unsatisfiable, Whole};
    use super::*;

    #[test]
    fn one_range_of_the_current_version_is_served() {
        for (range, condition, expected) in [
            ("bytes=0-0", None, Part(0..1)),
            ("bytes=4-", Some("\"t\""), Part(4..10)),
            ("bytes=4-99999999999999999999999", None, Part(4..10)),
            ("bytes=-3", None, Part(7..10)),
            ("bytes=-30", None, Part(0..10)),
            ("bytes=10-", None, Unsatisfiable),
            ("bytes=-0", None, Unsatisfiable),
            ("bytes=10-", Some("\"other\""), Whole),
            ("bytes=4-", Some("W/\"t\""), Whole),
            ("bytes=5-4", None, Whole),
            ("bytes=0-1,4-5", None, Whole),
            ("lines=0-1", None, Whole),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(header::RANGE, range.parse().unwrap());
            headers.extend(condition.map(|tag| (header::IF_RANGE, tag.parse().unwrap())));
            assert_eq!(select(&headers, "t", 10), expected, "{range}");
        }
    }
}
