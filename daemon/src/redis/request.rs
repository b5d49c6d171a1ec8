//! An incremental, bounded parser of requests: arrays of bulk strings, and inline commands.
//!
//! The `redis-protocol` crate has neither size nor depth limits, and parses an incomplete frame again after every read.

use bytes::{Buf as _, Bytes, BytesMut};

/// The memory that an argument takes besides its bytes.
const ARGUMENT_OVERHEAD: usize = 64;
const MAX_INLINE_BYTES: usize = 16 << 10;
/// The type, up to 20 digits and the line break.
const MAX_HEADER_BYTES: usize = 23;

/// A command's name and arguments. Never empty.
pub(super) type Request = Vec<Bytes>;

/// The memory that a request takes.
pub(super) fn size(request: &[Bytes]) -> usize {
    request.iter().map(|it| it.len() + ARGUMENT_OVERHEAD).sum()
}

/// After any of these, the connection must close.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum ProtocolError {
    #[error("invalid multibulk length")]
    Count,
    #[error("invalid bulk length")]
    Length,
    #[error("expected a bulk string")]
    NotBulk,
    #[error("the command exceeds the limit of {0} bytes")]
    TooLarge(usize),
    #[error("an inline command must be text; if this is TLS, set http.tls_cert")]
    Inline,
    #[error("unbalanced quotes in request")]
    Quotes,
    #[error("this port speaks the Redis protocol, not HTTP")]
    Http,
}

#[derive(Debug, Default)]
pub(super) struct Decoder {
    arguments: Request,
    missing: usize,
    /// The [`size`] of `arguments`.
    pub(super) size: usize,
}

impl Decoder {
    /// Consumes input up to the end of the next request, whose [`size`] may be `limit` at most.
    pub(super) fn decode(
        &mut self,
        input: &mut BytesMut,
        limit: usize,
    ) -> Result<Option<Request>, ProtocolError> {
        let too_large = Err(ProtocolError::TooLarge(limit));
        while self.missing == 0 {
            if input.first() == Some(&b'*') {
                let Some((count, end)) = header(input, ProtocolError::Count)? else {
                    return Ok(None);
                };
                if count > limit / ARGUMENT_OVERHEAD {
                    return too_large;
                }
                input.advance(end);
                self.missing = count;
                continue;
            }
            match inline(input)? {
                Some(words) if words.is_empty() => {}
                Some(words) if size(&words) > limit => return too_large,
                words => return Ok(words),
            }
        }
        while self.missing > 0 {
            if input.first().is_some_and(|kind| *kind != b'$') {
                return Err(ProtocolError::NotBulk);
            }
            let Some((length, start)) = header(input, ProtocolError::Length)? else {
                return Ok(None);
            };
            let size = length.saturating_add(self.size + ARGUMENT_OVERHEAD);
            if size > limit {
                return too_large;
            }
            let Some(line) = input.get(start..start + length + 2) else {
                return Ok(None);
            };
            let argument = line.strip_suffix(b"\r\n").ok_or(ProtocolError::Length)?;
            // A slice of the input would keep the whole buffer alive.
            self.arguments.push(Bytes::copy_from_slice(argument));
            input.advance(start + length + 2);
            self.size = size;
            self.missing -= 1;
        }
        Ok(Some(std::mem::take(self).arguments))
    }
}

/// The length of the first line with its break, if it is complete.
fn line_length(
    input: &[u8],
    limit: usize,
    too_long: ProtocolError,
) -> Result<Option<usize>, ProtocolError> {
    match input.iter().take(limit).position(|byte| *byte == b'\n') {
        None if input.len() >= limit => Err(too_long),
        end => Ok(end.map(|end| end + 1)),
    }
}

/// The number in a line such as `$5`, and the line's length.
fn header(input: &[u8], invalid: ProtocolError) -> Result<Option<(usize, usize)>, ProtocolError> {
    let Some(end) = line_length(input, MAX_HEADER_BYTES, invalid)? else {
        return Ok(None);
    };
    let digits = input
        .get(1..end)
        .and_then(|line| line.strip_suffix(b"\r\n"));
    let number = digits
        .and_then(integer)
        .and_then(|number| number.try_into().ok());
    Ok(Some((number.ok_or(invalid)?, end)))
}

/// Parses a number as Redis does: without a plus sign, leading zeros or spaces.
pub(super) fn integer(text: &[u8]) -> Option<i64> {
    match text {
        [b'0'] | [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..] => {
            str::from_utf8(text).ok()?.parse().ok()
        }
        _ => None,
    }
}

/// A web page can make a browser connect to this port, and control later parts of what it sends. The first line is always an
/// HTTP request line or binary, so refusing those keeps the page from running commands.
fn inline(input: &mut BytesMut) -> Result<Option<Request>, ProtocolError> {
    let is_text = |byte: &u8| !byte.is_ascii_control() || byte.is_ascii_whitespace();
    if !input.first().is_none_or(is_text) {
        return Err(ProtocolError::Inline);
    }
    let Some(end) = line_length(
        input,
        MAX_INLINE_BYTES,
        ProtocolError::TooLarge(MAX_INLINE_BYTES),
    )?
    else {
        return Ok(None);
    };
    let line = input.split_to(end).freeze();
    let words = line
        .split(u8::is_ascii_whitespace)
        .filter(|word| !word.is_empty());
    if words
        .skip(2)
        .last()
        .is_some_and(|version| version.starts_with(b"HTTP/"))
    {
        return Err(ProtocolError::Http);
    }
    if !line.iter().all(is_text) {
        return Err(ProtocolError::Inline);
    }
    let mut words = Vec::new();
    let mut rest = line.trim_ascii();
    while !rest.is_empty() {
        words.push(inline_word(&mut rest).ok_or(ProtocolError::Quotes)?.into());
        rest = rest.trim_ascii_start();
    }
    Ok(Some(words))
}

/// Takes a word with the quoting of `redis-cli`.
fn inline_word(rest: &mut &[u8]) -> Option<Vec<u8>> {
    let mut word = Vec::new();
    let mut quote = None;
    while let Some(&byte) = rest.split_off_first() {
        match (quote, byte, *rest) {
            (None, b'"' | b'\'', _) => quote = Some(byte),
            (None, ..) if byte.is_ascii_whitespace() => break,
            _ if quote == Some(byte) => {
                return rest
                    .first()
                    .is_none_or(u8::is_ascii_whitespace)
                    .then_some(word);
            }
            (Some(b'"'), b'\\', [b'x', high, low, tail @ ..])
                if high.is_ascii_hexdigit() && low.is_ascii_hexdigit() =>
            {
                word.push(u8::from_str_radix(str::from_utf8(&[*high, *low]).ok()?, 16).ok()?);
                *rest = tail;
            }
            (Some(b'"'), b'\\', _) | (Some(_), b'\\', [b'\'', ..]) => {
                word.push(match *rest.split_off_first()? {
                    b'n' => b'\n',
                    b'r' => b'\r',
                    b't' => b'\t',
                    b'a' => 7,
                    b'b' => 8,
                    other => other,
                });
            }
            _ => word.push(byte),
        }
    }
    quote.is_none().then_some(word)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode(input: &[u8], step: usize) -> Result<Vec<Request>, ProtocolError> {
        let mut decoder = Decoder::default();
        let mut buffer = BytesMut::new();
        let mut requests = Vec::new();
        for chunk in input.chunks(step) {
            buffer.extend_from_slice(chunk);
            while let Some(request) = decoder.decode(&mut buffer, 1_000)? {
                requests.push(request);
            }
        }
        Ok(requests)
    }

    #[test]
    fn requests_do_not_depend_on_how_the_input_is_split() {
        let input =
            b"*3\r\n$3\r\nSET\r\n$0\r\n\r\n$2\r\n\r\n\r\n\r\n*0\r\n GET  a\nPING\r\n*1\r\n$1";
        for step in 1..input.len() {
            let expected = [&["SET", "", "\r\n"][..], &["GET", "a"], &["PING"]];
            assert_eq!(decode(input, step).unwrap(), expected);
        }
    }

    #[test]
    fn malformed_and_oversized_input_is_refused_before_it_is_buffered() {
        for (input, error) in [
            ("*-1\r\n", ProtocolError::Count),
            ("*11111111111111111111111", ProtocolError::Count),
            ("*16\r\n", ProtocolError::TooLarge(1_000)),
            ("*1\r\n*1\r\n", ProtocolError::NotBulk),
            ("*1\r\n$1\r\nab\r\n", ProtocolError::Length),
            (
                "*1\r\n$9223372036854775807\r\n",
                ProtocolError::TooLarge(1_000),
            ),
            ("SET a \"b c\"d\r\n", ProtocolError::Quotes),
            ("\x16\x03\x01", ProtocolError::Inline),
            ("GET /a HTTP/1.1\r\n", ProtocolError::Http),
            (
                &"a".repeat(20_000),
                ProtocolError::TooLarge(MAX_INLINE_BYTES),
            ),
        ] {
            assert_eq!(decode(input.as_bytes(), 7), Err(error), "{input:.30}");
        }
    }
}
