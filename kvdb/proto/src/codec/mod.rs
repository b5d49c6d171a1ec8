//! Derives a message's encoder and decoder from one declaration.
//!
//! A declaration lists fields in wire order, as `name: encoding`. An encoding is a [`Field`]: a string for a plain value,
//! which names it in errors; one of the types in `fields`; or, if it is omitted, the `Standard` that is in scope. Each crate has
//! its own, so that it can encode foreign types.

#![expect(
    missing_docs,
    clippy::missing_errors_doc,
    reason = "no part of the API"
)]

mod error;
mod fields;
mod slab;

use bytes::Bytes;
pub use crdt::codec::cbor::{Reader, Writer};
use sha2::{Digest as _, Sha256};

pub use error::WireError;
pub use fields::*;

pub type Decoded<T> = Result<T, WireError>;

/// An encoding of `T` as consecutive CBOR items.
pub trait Field<T> {
    /// The number of items.
    fn width(&self) -> usize;
    fn write(&self, value: &T, out: &mut Writer);
    fn read(&self, input: &mut Reader) -> Decoded<T>;

    fn encode(&self, value: &T) -> Bytes {
        let mut out = Writer::with_capacity(64);
        self.write(value, &mut out);
        out.into_bytes()
    }

    fn decode(&self, bytes: Bytes) -> Decoded<T> {
        let mut input = Reader::new(bytes);
        let value = self.read(&mut input)?;
        input.finish()?;
        Ok(value)
    }
}

/// A set of messages of the form `[kind, field, …]`, declared with `messages!`.
pub trait Messages: Sized {
    const KINDS: &'static [u64];

    /// `head` gets the kind and the width of the fields, and writes what precedes them.
    fn write(&self, out: &mut Writer, head: impl FnOnce(&mut Writer, u64, usize));
    fn read(kind: u64, width: usize, input: &mut Reader) -> Decoded<Self>;

    fn append(&self, out: &mut Writer) {
        self.write(out, |out, kind, width| _ = out.array(1 + width).uint(kind));
    }

    fn to_bytes(&self, capacity: usize) -> Bytes {
        slab::encode(capacity, |out| self.append(out))
    }

    fn from_bytes(bytes: Bytes) -> Decoded<Self> {
        let (mut input, width, kind) = open(bytes)?;
        let message = Self::read(kind, width, &mut input)?;
        input.finish()?;
        Ok(message)
    }
}

#[doc(hidden)]
#[macro_export]
macro_rules! __internal_encoding {
    () => {
        Standard
    };
    ($encoding:expr) => {
        $encoding
    };
}

/// Implements [`Messages`] from rows of `kind (value) [fields]`, where the value serves as both pattern and constructor.
///
/// Encoding takes the first row that matches the value, and decoding the first with the right kind and width. A final `else`
/// names a substitute for the values that have no row.
#[doc(hidden)]
#[macro_export]
macro_rules! __internal_messages {
    ($type:ty: $($kind:literal ($($value:tt)+) [$($name:ident $(: $how:expr)?),*])+
        $(else $other:pat => $substitute:expr)?) => { const _: () = {
        use $crate::internal::codec::{Decoded, Field, Messages, Reader, Writer, encoding, width_of};
        impl Messages for $type {
            const KINDS: &'static [u64] = &[$($kind),+];

            #[allow(unreachable_patterns, reason = "a row may only be decoded")]
            fn write(&self, out: &mut Writer, head: impl FnOnce(&mut Writer, u64, usize)) {
                match self {
                    $($($value)+ => {
                        head(out, $kind, 0 $(+ width_of(&encoding!($($how)?), |(): &()| $name))*);
                        $(encoding!($($how)?).write($name, out);)*
                    })+
                    $($other => $substitute.write(out, head),)?
                }
            }

            fn read(kind: u64, width: usize, input: &mut Reader) -> Decoded<Self> {
                $(if kind == $kind {
                    $(let $name: &dyn Field<_> = &encoding!($($how)?);)*
                    if width == 0 $(+ $name.width())* {
                        $(let $name = $name.read(input)?;)*
                        return Ok($($value)+);
                    }
                })+
                Err(if Self::KINDS.contains(&kind) {
                    $crate::internal::codec::invalid("the number of fields")
                } else {
                    $crate::internal::codec::WireError::UnknownKind { kind }
                })
            }
        }
    }; };
}

/// Declares the `Standard` encodings of structs as `Type [fields];`. The fields continue the enclosing array, and those of a
/// following `"name" [fields]` form an array of their own.
#[doc(hidden)]
#[macro_export]
macro_rules! __internal_records {
    ($($type:ident [$($name:ident $(: $how:expr)?),*]
        $($what:literal [$($inner:ident $(: $inner_how:expr)?),+])?;)+) => { const _: () = {
        use $crate::internal::codec::{Decoded, Field, Reader, Writer, encoding, width_of};
        $(impl Field<$type> for Standard {
            fn width(&self) -> usize {
                0 $(+ width_of(&encoding!($($how)?), |it: &$type| &it.$name))* $(+ [$what].len())?
            }

            fn write(&self, value: &$type, out: &mut Writer) {
                $(encoding!($($how)?).write(&value.$name, out);)*
                $(
                    out.array(0 $(+ width_of(&encoding!($($inner_how)?), |it: &$type| &it.$inner))+);
                    $(encoding!($($inner_how)?).write(&value.$inner, out);)+
                )?
            }

            fn read(&self, input: &mut Reader) -> Decoded<$type> {
                $(let $name = encoding!($($how)?).read(input)?;)*
                $(
                    let width = 0 $(+ width_of(&encoding!($($inner_how)?), |it: &$type| &it.$inner))+;
                    input.array_of($what, width)?;
                    $(let $inner = encoding!($($inner_how)?).read(input)?;)+
                )?
                Ok($type { $($name,)* $($($inner,)+)? })
            }
        })+
    }; };
}

/// Implements [`Field`] from rows of `{generics} Encoding => Type, width, write, read;`. The first line names the encoding, the
/// value, the writer and the reader for all rows.
#[doc(hidden)]
#[macro_export]
macro_rules! __internal_encodings {
    (|$this:ident, $value:ident, $out:ident, $input:ident|
        $($({$($generics:tt)+})? $how:ty => $type:ty, $width:expr, $write:expr, $read:expr;)+) => {$(
        #[allow(unused_variables)]
        impl<$($($generics)+)?> $crate::internal::codec::Field<$type> for $how {
            fn width(&$this) -> usize {
                $width
            }

            fn write(&$this, $value: &$type, $out: &mut $crate::internal::codec::Writer) {
                _ = $write;
            }

            fn read(&$this, $input: &mut $crate::internal::codec::Reader) -> $crate::internal::codec::Decoded<$type> {
                Ok($read)
            }
        }
    )+};
}

pub use {
    __internal_encoding as encoding, __internal_encodings as encodings,
    __internal_messages as messages, __internal_records as records,
};

/// The accessor only tells the compiler the field's type.
pub fn width_of<'a, S: 'a, T: 'a>(field: &impl Field<T>, _: impl Fn(&'a S) -> &'a T) -> usize {
    field.width()
}

pub fn invalid(what: &'static str) -> WireError {
    WireError::Value { what }
}

/// Reads `[kind, …]` up to the fields, and returns their width and the kind.
pub fn open(bytes: Bytes) -> Decoded<(Reader, usize, u64)> {
    let mut input = Reader::new(bytes);
    let width = input.array("a frame", 16)?.checked_sub(1);
    let width = width.ok_or(invalid("the number of fields"))?;
    let kind = input.uint("a kind")?;
    Ok((input, width, kind))
}

/// The bytes that the signature at the end of a message covers.
pub fn signed_part(context: &[u8], message: &[u8]) -> Vec<u8> {
    let parts = message.split_last_chunk::<{ 2 + 64 }>();
    [context, parts.map_or(message, |(body, _)| body)].concat()
}

/// A file's contents, followed by their SHA-256.
pub fn with_checksum(body: &[u8]) -> Vec<u8> {
    [body, &Sha256::digest(body)[..]].concat()
}

/// Reverses [`with_checksum`].
pub fn checked(file: &[u8]) -> Decoded<Bytes> {
    match file.split_last_chunk::<32>() {
        Some((body, hash)) if Sha256::digest(body)[..] == hash[..] => Ok(body.to_vec().into()),
        _ => Err(invalid("the checksum")),
    }
}
