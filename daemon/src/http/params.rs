//! Request parameters. One declaration both validates and documents a parameter.

use std::borrow::Cow;
use std::fmt::Display;
use std::str::FromStr;
use std::time::Duration;

use axum::http::HeaderMap;
use percent_encoding::percent_decode_str;

use crate::limits::MAX_QUERY_BYTES;
use crate::problem::{Code, Problem};

#[derive(Debug, Clone, Copy)]
pub(super) struct Param {
    pub(super) name: &'static str,
    pub(super) kind: Kind,
    pub(super) description: &'static str,
    /// A header that may carry the value instead of the query.
    pub(super) header: Option<&'static str>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Text,
    RequiredText,
    RepeatedText,
    Flag,
    /// A whole number within inclusive bounds.
    Number(u64, u64),
    OneOf(&'static [&'static str]),
    /// A header that the handler parses itself.
    Header,
}

pub(super) const fn param(name: &'static str, kind: Kind, description: &'static str) -> Param {
    Param {
        name,
        kind,
        description,
        header: None,
    }
}

impl Param {
    pub(super) const fn or_header(mut self, header: &'static str) -> Self {
        self.header = Some(header);
        self
    }

    fn check(&self, text: &str) -> Result<(), Problem> {
        let within = |min, max| text.parse().is_ok_and(|n: u64| (min..=max).contains(&n));
        let expected = match self.kind {
            Kind::Flag if parse_flag(text).is_none() => "one of true, false, 1, 0".to_owned(),
            Kind::Number(min, max) if !within(min, max) => {
                format!("a whole number from {min} to {max}")
            }
            Kind::OneOf(words) if !words.contains(&text) => format!("one of {}", words.join(", ")),
            _ => return Ok(()),
        };
        let detail = format!("{}={text:?}: expected {expected}", self.name);
        Err(Problem::bad_request(detail))
    }
}

fn parse_flag(text: &str) -> Option<bool> {
    match text {
        "true" | "True" | "TRUE" | "1" => Some(true),
        "false" | "False" | "FALSE" | "0" => Some(false),
        _ => None,
    }
}

/// The validated parameters of a request.
#[derive(Debug, PartialEq)]
pub(super) struct Params(Vec<ParamValue>);

/// One occurrence of a parameter in a request.
#[derive(Debug, PartialEq)]
struct ParamValue {
    name: &'static str,
    value: String,
}

impl Params {
    /// Decodes a query, in which `+` is a space. Rejects undeclared, repeated and invalid parameters.
    pub(super) fn new(
        declared: &[Param],
        query: &str,
        headers: &HeaderMap,
    ) -> Result<Self, Problem> {
        if query.len() > MAX_QUERY_BYTES {
            let length = query.len();
            let detail = format!("the query has {length} bytes, the limit is {MAX_QUERY_BYTES}");
            return Err(Problem::new(Code::QueryTooLong, detail));
        }
        let bad = |detail: String| Err(Problem::bad_request(detail));
        let query = query.replace('+', " ");
        let mut params = Self(Vec::new());
        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let name = decode(name)?;
            let matches = |param: &&Param| param.name == name && param.kind != Kind::Header;
            let Some(param) = declared.iter().find(matches) else {
                return bad(format!("unknown parameter {name:?}"));
            };
            if param.kind != Kind::RepeatedText && params.text(*param).is_some() {
                return bad(format!("the parameter {name:?} is given twice"));
            }
            params.add(param, decode(value)?.into_owned())?;
        }
        for param in declared {
            let Some(header) = param.header else { continue };
            match headers.get(header).map(|value| value.to_str()) {
                None => {}
                Some(_) if params.text(*param).is_some() => {
                    return bad(format!(
                        "give the header {header} or the parameter {}, not both",
                        param.name
                    ));
                }
                Some(Ok(text)) => params.add(param, text.trim().to_owned())?,
                Some(Err(_)) => return bad(format!("the header {header} is not ASCII")),
            }
        }
        Ok(params)
    }

    fn add(&mut self, param: &Param, value: String) -> Result<(), Problem> {
        param.check(&value)?;
        let name = param.name;
        self.0.push(ParamValue { name, value });
        Ok(())
    }

    pub(super) fn all(&self, param: Param) -> impl Iterator<Item = &str> {
        let given = self.0.iter().filter(move |it| it.name == param.name);
        given.map(|it| it.value.as_str())
    }

    pub(super) fn text(&self, param: Param) -> Option<&str> {
        self.all(param).next()
    }

    pub(super) fn flag(&self, param: Param) -> bool {
        self.text(param).and_then(parse_flag) == Some(true)
    }

    /// The value of a [`Kind::Number`], whose bounds must fit `T`.
    pub(super) fn number<T: FromStr>(&self, param: Param) -> Option<T> {
        self.text(param)?.parse().ok()
    }

    pub(super) fn millis(&self, param: Param) -> Option<Duration> {
        self.number(param).map(Duration::from_millis)
    }

    pub(super) fn optional<T: FromStr<Err: Display>>(
        &self,
        param: Param,
    ) -> Result<Option<T>, Problem> {
        let text = self.text(param);
        text.map(|text| parse(param.name, text)).transpose()
    }

    pub(super) fn required<T: FromStr<Err: Display>>(&self, param: Param) -> Result<T, Problem> {
        let missing = || Problem::bad_request(format!("the parameter {:?} is missing", param.name));
        self.optional(param)?.ok_or_else(missing)
    }
}

/// Parses the text of a parameter or field.
pub(super) fn parse<T: FromStr<Err: Display>>(name: &str, text: &str) -> Result<T, Problem> {
    text.parse()
        .map_err(|error| Problem::bad_request(format!("{name}={text:?}: {error}")))
}

/// Decodes percent-encoding once, rejecting malformed escapes and invalid UTF-8.
pub(super) fn decode(text: &str) -> Result<Cow<'_, str>, Problem> {
    let is_hex = |at: usize| text.as_bytes().get(at).is_some_and(u8::is_ascii_hexdigit);
    let mut escapes = text.match_indices('%').map(|(at, _)| at);
    if let Some(at) = escapes.find(|at| !(is_hex(at + 1) && is_hex(at + 2))) {
        let detail = format!(
            "the percent sign at byte {at} is not followed by two hex digits; \
             a percent sign itself is %25"
        );
        return Err(Problem::new(Code::BadEncoding, detail));
    }
    let decoded = percent_decode_str(text).decode_utf8();
    decoded.map_err(|_| Problem::new(Code::BadEncoding, "the decoded text is not UTF-8"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: Param = param("key", Kind::Text, "");
    const LIMIT: Param = param("limit", Kind::Number(1, 5), "").or_header("x-limit");

    fn params(query: &str, header: Option<&str>) -> Result<Params, Problem> {
        let header = header.map(|value| ("x-limit".parse().unwrap(), value.parse().unwrap()));
        Params::new(&[KEY, LIMIT], query, &header.into_iter().collect())
    }

    quickcheck::quickcheck! {
        fn any_query_is_accepted_or_a_client_error(query: String) -> bool {
            params(&format!("key={query}"), None).err().is_none_or(|problem| problem.status < 500)
        }

        fn decoding_reverses_encoding(key: String) -> bool {
            decode(&kvdb_client::encode(&key)).is_ok_and(|decoded| decoded == key)
        }
    }

    #[test]
    fn values_come_from_the_query_or_a_header() {
        let query = params("key=a%2Bb+c%26&limit=5", None).unwrap();
        assert_eq!(query.text(KEY), Some("a+b c&"));
        assert_eq!(query.number(LIMIT), Some(5));
        assert_eq!(params("limit=5", None), params("", Some("5")));
    }

    #[test]
    fn invalid_parameters_are_rejected_with_the_cause() {
        for (query, header, cause) in [
            ("x", None, "unknown parameter \"x\""),
            ("key=1&key=2", None, "twice"),
            ("key=a%b", None, "hex digits"),
            ("key=%FF", None, "UTF-8"),
            ("limit=-1", None, "from 1 to 5"),
            ("", Some("6"), "from 1 to 5"),
            ("limit=1", Some("1"), "not both"),
        ] {
            let problem = params(query, header).unwrap_err();
            assert!(problem.detail.contains(cause), "{query}: {problem:?}");
        }
    }
}
