//! Converts the input to UTF-8 and counts its lines.

use std::io::{self, BufRead, BufReader, Cursor, Read};
use std::str::FromStr;

use encoding_rs::{Decoder, DecoderResult, Encoding, UTF_8, UTF_16BE, UTF_16LE};

pub(crate) const NOT_UTF8: &str = "the text is not UTF-8; save it as UTF-8, or name its character set, as in --charset windows-1252";
const CHUNK_BYTES: usize = 16 << 10;

/// A character set, parsed from a label such as `windows-1252` or `shift_jis`.
#[derive(Debug, Clone, Copy)]
pub struct Charset(&'static Encoding);

impl FromStr for Charset {
    type Err = &'static str;

    fn from_str(label: &str) -> Result<Self, Self::Err> {
        Encoding::for_label_no_replacement(label.as_bytes())
            .map(Self)
            .ok_or("expected a character set such as windows-1252, macintosh, shift_jis or gbk")
    }
}

/// Strips the byte-order mark and transcodes. UTF-8 is passed through, and validated record by record.
pub(crate) fn decode<'a>(
    input: &'a mut dyn Read,
    charset: Option<Charset>,
) -> io::Result<Box<dyn Read + 'a>> {
    let mut magic = Vec::new();
    input.take(4).read_to_end(&mut magic)?;
    let unmarked = match magic.as_slice() {
        b"PK\x03\x04" | b"\xd0\xcf\x11\xe0" => {
            Err("this is a workbook or archive; save the sheet as CSV, or unpack it")
        }
        [0x1f, 0x8b, ..] | b"\x28\xb5\x2f\xfd" => {
            Err("the input is compressed; decompress it first")
        }
        [_, 0, _, 0] => Ok(UTF_16LE),
        [0, _, 0, _] => Ok(UTF_16BE),
        _ => Ok(UTF_8),
    }
    .map_err(io::Error::other)?;
    let unmarked = charset.map_or(unmarked, |charset| charset.0);
    let (encoding, mark) = Encoding::for_bom(&magic).unwrap_or((unmarked, 0));
    let input = Cursor::new(magic.split_off(mark)).chain(input);
    if encoding == UTF_8 {
        return Ok(Box::new(input));
    }
    Ok(Box::new(Transcoder {
        input: BufReader::new(input),
        decoder: encoding.new_decoder_without_bom_handling(),
        output: Cursor::default(),
        state: State::Reading,
    }))
}

/// Fails on malformed input, where `encoding_rs_io` would silently substitute U+FFFD.
struct Transcoder<R> {
    input: R,
    decoder: Decoder,
    output: Cursor<Vec<u8>>,
    state: State,
}

enum State {
    Reading,
    Malformed,
    Finished,
}

impl<R: BufRead> Read for Transcoder<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.output.fill_buf()?.is_empty() {
            match self.state {
                State::Reading => {}
                State::Finished => break,
                State::Malformed => {
                    let name = self.decoder.encoding().name();
                    return Err(io::Error::other(format!(
                        "the text is not valid {name}; check --charset"
                    )));
                }
            }
            let source = self.input.fill_buf()?;
            let mut chunk = vec![0; CHUNK_BYTES];
            let (result, read, written) = self.decoder.decode_to_utf8_without_replacement(
                source,
                &mut chunk,
                source.is_empty(),
            );
            self.state = match result {
                DecoderResult::Malformed(..) => State::Malformed,
                DecoderResult::InputEmpty if source.is_empty() => State::Finished,
                _ => State::Reading,
            };
            self.input.consume(read);
            chunk.truncate(written);
            self.output = Cursor::new(chunk);
        }
        self.output.read(buffer)
    }
}

/// Counts lines that end with LF, CRLF or CR.
#[derive(Default)]
pub(crate) struct LineCounter {
    ends: u64,
    previous: u8,
}

impl LineCounter {
    pub(crate) fn advance(&mut self, bytes: &[u8]) {
        for &byte in bytes {
            self.ends += u64::from(byte == b'\r' || (byte == b'\n' && self.previous != b'\r'));
            self.previous = byte;
        }
    }

    pub(crate) fn line(&self) -> u64 {
        self.ends + 1
    }
}
