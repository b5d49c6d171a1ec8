//! Replies and their encoding in RESP2 and RESP3.

use std::borrow::Cow;
use std::fmt::Write as _;

use bytes::{Bytes, BytesMut};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Protocol {
    Resp2 = 2,
    Resp3 = 3,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Reply {
    Status(Cow<'static, str>),
    Error(Error),
    Integer(i64),
    Bulk(Bytes),
    Nil,
    NilArray,
    /// From another member, in the client's protocol, with its [`Self::status`].
    Encoded(Bytes, u16),
    Array(Vec<Reply>),
    /// Alternating keys and values.
    Map(Vec<Reply>),
    Push(Vec<Reply>),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Error {
    /// Starts with a code such as `ERR`.
    pub(super) text: String,
    /// The equivalent HTTP status, for metrics.
    pub(super) status: u16,
}

impl Error {
    /// A mistake of the client.
    pub(super) fn new(text: impl Into<String>) -> Self {
        let text = text.into();
        Self { text, status: 400 }
    }

    /// Whether Redis rejects the same arguments, so that clients are prepared for it.
    pub(super) fn is_native(&self) -> bool {
        self.text.starts_with("ERR ")
    }
}

impl Reply {
    pub(super) const OK: Self = Self::simple("OK");

    pub(super) const fn simple(text: &'static str) -> Self {
        Self::Status(Cow::Borrowed(text))
    }

    /// The memory that it takes, which exceeds its encoding.
    pub(super) fn size(&self) -> usize {
        size_of::<Self>()
            + match self {
                Self::Status(text) => text.len(),
                Self::Error(error) => error.text.len(),
                Self::Bulk(bytes) | Self::Encoded(bytes, _) => bytes.len(),
                Self::Array(items) | Self::Map(items) | Self::Push(items) => {
                    items.iter().map(Self::size).sum()
                }
                Self::Integer(_) | Self::Nil | Self::NilArray => 0,
            }
    }

    pub(super) fn write(&self, protocol: Protocol, out: &mut BytesMut) {
        self.write_header(protocol, out);
        match self {
            Self::Bulk(bytes) => out.extend([bytes.clone(), Bytes::from_static(b"\r\n")]),
            Self::Encoded(bytes, _) => out.extend_from_slice(bytes),
            Self::Array(items) | Self::Map(items) | Self::Push(items) => {
                for item in items {
                    item.write(protocol, out);
                }
            }
            _ => {}
        }
    }

    pub(super) fn text(text: impl Into<Bytes>) -> Self {
        Self::Bulk(text.into())
    }

    pub(super) fn number(number: impl TryInto<i64>) -> Self {
        Self::Integer(number.try_into().unwrap_or(i64::MAX))
    }

    pub(super) fn status(&self) -> u16 {
        match self {
            Self::Error(error) => error.status,
            Self::Encoded(_, status) => *status,
            _ => 200,
        }
    }

    /// Writes the first line. The bytes of a bulk string or the items of an aggregate must follow it.
    pub(super) fn write_header(&self, protocol: Protocol, out: &mut BytesMut) {
        let resp3 = protocol == Protocol::Resp3;
        // Writing to memory cannot fail.
        let _ = match self {
            Self::Status(text) => write!(out, "+{text}\r\n"),
            Self::Error(error) => write!(out, "-{}\r\n", error.text.replace(char::is_control, " ")),
            Self::Integer(number) => write!(out, ":{number}\r\n"),
            Self::Bulk(bytes) => write!(out, "${}\r\n", bytes.len()),
            Self::Encoded(..) => Ok(()),
            Self::Nil | Self::NilArray if resp3 => out.write_str("_\r\n"),
            Self::Nil => out.write_str("$-1\r\n"),
            Self::NilArray => out.write_str("*-1\r\n"),
            Self::Map(items) if resp3 => write!(out, "%{}\r\n", items.len() / 2),
            Self::Push(items) if resp3 => write!(out, ">{}\r\n", items.len()),
            Self::Array(items) | Self::Map(items) | Self::Push(items) => {
                write!(out, "*{}\r\n", items.len())
            }
        };
    }
}

impl From<Option<Bytes>> for Reply {
    fn from(value: Option<Bytes>) -> Self {
        value.map_or(Self::Nil, Self::Bulk)
    }
}

impl From<Result<Self, Error>> for Reply {
    fn from(result: Result<Self, Error>) -> Self {
        result.unwrap_or_else(Self::Error)
    }
}
