//! Replies and their encoding in RESP2 and RESP3.

use std::fmt::Write as _;

use bytes::{Bytes, BytesMut};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Protocol {
    Resp2 = 2,
    Resp3 = 3,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Reply {
    Status(&'static str),
    Error(Error),
    Integer(i64),
    Bulk(Bytes),
    Nil,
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
}

impl Reply {
    pub(super) const OK: Self = Self::Status("OK");

    pub(super) fn text(text: impl Into<Bytes>) -> Self {
        Self::Bulk(text.into())
    }

    pub(super) fn number(number: impl TryInto<i64>) -> Self {
        Self::Integer(number.try_into().unwrap_or(i64::MAX))
    }

    pub(super) fn status(&self) -> u16 {
        match self {
            Self::Error(error) => error.status,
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
            Self::Nil if resp3 => out.write_str("_\r\n"),
            Self::Nil => out.write_str("$-1\r\n"),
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
