//! Streaming parser for NDJSON listings.

use std::io::{BufRead, BufReader, Read};

use serde::Deserialize;

use crate::encoding::Encoding;
use crate::error::ClientError;
use crate::limits::MAX_LINE_BYTES;
use crate::problem::Problem;

/// Reads lines of bounded length and strips their terminators.
#[derive(Debug)]
pub struct Lines<R> {
    input: BufReader<R>,
    line: Vec<u8>,
}

impl<R: Read> Lines<R> {
    /// The lines of this input.
    pub fn new(input: R) -> Self {
        Self {
            input: BufReader::with_capacity(64 << 10, input),
            line: Vec::new(),
        }
    }

    /// The next line; `None` at the end.
    ///
    /// # Errors
    /// When the input fails, and for a line longer than [`MAX_LINE_BYTES`].
    #[expect(clippy::should_implement_trait, reason = "it lends what it has read")]
    pub fn next(&mut self) -> std::io::Result<Option<&[u8]>> {
        self.line.clear();
        let read = (&mut self.input)
            .take(MAX_LINE_BYTES as u64 + 1)
            .read_until(b'\n', &mut self.line)?;
        if read > MAX_LINE_BYTES {
            let message = format!("the line exceeds the limit of {MAX_LINE_BYTES} bytes");
            return Err(std::io::Error::new(
                std::io::ErrorKind::InvalidData,
                message,
            ));
        }
        Ok((read > 0).then(|| self.line.strip_suffix(b"\n").unwrap_or(&self.line)))
    }
}

/// A listing record or key event. The request determines which fields are present.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Record {
    /// The key, in normal form.
    pub key: Option<String>,
    /// In a delimited listing: a common prefix, in place of a key.
    pub prefix: Option<String>,
    /// The dot of the write.
    pub dot: Option<String>,
    /// The number of live values at the key.
    pub siblings: Option<usize>,
    /// When it expires, in milliseconds since 1970.
    pub expires_ms: Option<u64>,
    /// The encoding of `value`.
    pub encoding: Option<Encoding>,
    /// The value, unless only keys were asked for or it is too long for an event.
    pub value: Option<String>,
}

#[derive(Deserialize)]
struct Line {
    #[serde(flatten)]
    record: Record,
    end: Option<End>,
    error: Option<Box<Problem>>,
}

/// The record that marks a listing as complete.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, serde::Serialize, utoipa::ToSchema)]
pub struct End {
    /// The number of preceding records.
    pub count: usize,
    /// The cursor for the next page, if there is one.
    pub next: Option<String>,
}

/// An item of a listing.
#[derive(Debug)]
pub enum Next<'a> {
    /// A record, parsed and as it was sent.
    Record(Record, &'a [u8]),
    /// The listing is complete.
    End(End),
}

impl Next<'_> {
    /// The entry, or `None` at the end.
    pub(crate) fn entry(self) -> Result<Option<Entry>, ClientError> {
        let Self::Record(record, _) = self else {
            return Ok(None);
        };
        let invalid = || ClientError::retry("the listing contains an invalid entry");
        record.entry().map(Some).ok_or_else(invalid)
    }
}

/// The records of a listing.
#[derive(Debug)]
pub struct Records<R> {
    lines: Lines<R>,
    parser: ListParser,
}

impl<R: Read> Records<R> {
    pub(crate) fn new(input: R) -> Self {
        Self {
            lines: Lines::new(input),
            parser: ListParser::default(),
        }
    }

    /// Reads the next record.
    ///
    /// # Errors
    /// If the end record is missing or its count is wrong. A truncated listing is never reported as complete.
    #[expect(clippy::should_implement_trait, reason = "it lends what it has read")]
    pub fn next(&mut self) -> Result<Next<'_>, ClientError> {
        self.parser.parse(self.lines.next())
    }
}

/// Parses the lines of a listing and checks that it is complete.
#[derive(Debug, Default)]
pub(crate) struct ListParser {
    count: usize,
    done: bool,
}

impl ListParser {
    pub(crate) fn parse<'a>(
        &mut self,
        line: std::io::Result<Option<&'a [u8]>>,
    ) -> Result<Next<'a>, ClientError> {
        if self.done {
            return Err(ClientError::retry("the listing has ended"));
        }
        let cut = |why: &dyn std::fmt::Display| {
            ClientError::retry(format!(
                "the listing was cut short ({why}); the output is incomplete, so retry"
            ))
        };
        let text = line
            .map_err(|error| cut(&error))?
            .ok_or_else(|| cut(&"no end record"))?;
        let line: Line = serde_json::from_slice(text).map_err(|_| cut(&"truncated record"))?;
        if let Some(problem) = line.error {
            let detail = problem.detail;
            return Err(ClientError::retry(format!(
                "the listing failed: {detail}; the output is incomplete"
            )));
        }
        if let Some(end) = line.end {
            self.done = true;
            let sent = end.count;
            let came = self.count;
            return if sent == came {
                Ok(Next::End(end))
            } else {
                Err(cut(&format!("received {came} of {sent} records")))
            };
        }
        self.count += 1;
        Ok(Next::Record(line.record, text))
    }
}

/// A key with its value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The key, in normal form.
    pub key: String,
    /// The value.
    pub value: Vec<u8>,
    /// The dot of the write.
    pub dot: String,
    /// The number of live values at the key.
    pub siblings: usize,
}

impl Record {
    /// Converts the record to an entry, if it has all required fields.
    pub fn entry(self) -> Option<Entry> {
        let value = self.encoding?.decode(self.value?).ok()?;
        Some(Entry {
            key: self.key?,
            value,
            dot: self.dot?,
            siblings: self.siblings?,
        })
    }
}

/// An iterator over entries. The listing is complete only if no item is an error.
#[derive(Debug)]
pub struct Listing<R>(Option<Records<R>>);

impl<R: Read> Listing<R> {
    pub(crate) fn new(records: Records<R>) -> Self {
        Self(Some(records))
    }
}

impl<R: Read> Iterator for Listing<R> {
    type Item = Result<Entry, ClientError>;

    fn next(&mut self) -> Option<Self::Item> {
        let item = self.0.as_mut()?.next().and_then(Next::entry).transpose();
        if !matches!(item, Some(Ok(_))) {
            self.0 = None;
        }
        item
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a05_a_listing_without_its_end_is_a_failure() {
        let whole = "{\"key\":\"/a\"}\n{\"end\":{\"count\":1,\"next\":null}}\n";
        let mut listing = Records::new(whole.as_bytes());
        assert!(
            matches!(listing.next(), Ok(Next::Record(record, _)) if record.key.as_deref() == Some("/a"))
        );
        assert!(matches!(
            listing.next(),
            Ok(Next::End(End {
                count: 1,
                next: None
            }))
        ));
        for cut in [
            "",
            "{\"key\":\"/a\"}\n",
            "{\"key\":\"/a\"}\n{\"end\":{\"cou",
            &whole.replace('1', "2"),
        ] {
            let mut listing = Records::new(cut.as_bytes());
            let error = loop {
                match listing.next() {
                    Ok(Next::Record(..)) => {}
                    Ok(Next::End(_)) => panic!("{cut}"),
                    Err(error) => break error,
                }
            };
            assert!(error.retry, "{cut}");
            assert!(error.to_string().contains("cut short"));
        }
        let failed = serde_json::json!({ "error": Problem::new(crate::problem::Code::ReadFailed, "bad sector") }).to_string();
        assert!(
            Records::new(failed.as_bytes())
                .next()
                .err()
                .unwrap()
                .to_string()
                .contains("bad sector")
        );
    }

    #[test]
    fn lines_have_a_limit_and_a_longer_one_is_refused_with_the_number() {
        let line = |bytes: usize| {
            let mut lines = Lines::new(std::io::repeat(b'x').take(bytes as u64));
            lines.next().map(|line| line.map_or(0, <[u8]>::len))
        };
        assert_eq!(line(MAX_LINE_BYTES).unwrap(), MAX_LINE_BYTES);
        let error = line(MAX_LINE_BYTES + 1).unwrap_err().to_string();
        assert!(error.contains(&MAX_LINE_BYTES.to_string()), "{error}");
    }
}
