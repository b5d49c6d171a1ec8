//! Derives a message's encoder and decoder from one declaration.
//!
//! A declaration lists fields in wire order, as `name: encoding`. An encoding is a [`Field`]: a string for a number, flag or byte
//! array, which names it in errors; one of the types below; or, if it is omitted, the type's [`Standard`] one.

use std::ops::Deref;

use bytes::Bytes;
pub(crate) use crdt::codec::cbor::{Reader, Writer};

use super::{WireError, index_of, one_of, open};

pub(crate) type Decoded<T> = Result<T, WireError>;

/// An encoding of `T` as consecutive CBOR items.
pub(crate) trait Field<T> {
    /// The number of items.
    fn width(&self) -> usize;
    fn write(&self, value: &T, out: &mut Writer);
    fn read(&self, input: &mut Reader) -> Decoded<T>;

    fn encode(&self, value: &T) -> Bytes {
        let mut out = Writer::default();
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

/// A set of messages of the form `[kind, field, …]`, declared with [`messages`].
pub(crate) trait Messages: Sized {
    const KINDS: &'static [u64];

    /// `head` gets the kind and the width of the fields, and writes what precedes them.
    fn write(&self, out: &mut Writer, head: impl FnOnce(&mut Writer, u64, usize));
    fn read(kind: u64, width: usize, input: &mut Reader) -> Decoded<Self>;

    fn to_bytes(&self, capacity: usize) -> Bytes {
        let mut out = Writer::with_capacity(capacity);
        self.write(&mut out, |out, kind, width| {
            _ = out.array(1 + width).uint(kind);
        });
        out.into_bytes()
    }

    fn from_bytes(bytes: Bytes) -> Decoded<Self> {
        let (mut input, count, kind) = open(bytes)?;
        let message = Self::read(kind, count - 1, &mut input)?;
        input.finish()?;
        Ok(message)
    }
}

macro_rules! encoding {
    () => {
        $crate::wire::codec::Standard
    };
    ($encoding:expr) => {
        $encoding
    };
}

/// Implements [`Messages`] from rows of `kind (value) [fields]`, where the value serves as both pattern and constructor.
///
/// Encoding takes the first row that matches the value, and decoding the first with the right kind and width. A final `else`
/// names a substitute for the values that have no row.
macro_rules! messages {
    ($type:ty: $($kind:literal ($($value:tt)+) [$($name:ident $(: $how:expr)?),*])+
        $(else $other:pat => $substitute:expr)?) => { const _: () = {
        use $crate::wire::codec::{Decoded, Field, Messages, Reader, Writer, encoding, width_of};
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
                    $crate::wire::invalid("the number of fields")
                } else {
                    $crate::wire::WireError::UnknownKind { kind }
                })
            }
        }
    }; };
}

/// Declares the [`Standard`] encodings of structs as `Type [fields];`. The fields continue the enclosing array, and those of a
/// following `"name" [fields]` form an array of their own.
macro_rules! records {
    ($($type:ident [$($name:ident $(: $how:expr)?),*]
        $($what:literal [$($inner:ident $(: $inner_how:expr)?),+])?;)+) => { const _: () = {
        use $crate::wire::codec::{Decoded, Field, Reader, Standard, Writer, encoding, width_of};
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
macro_rules! encodings {
    (|$this:ident, $value:ident, $out:ident, $input:ident|
        $($({$($generics:tt)+})? $how:ty => $type:ty, $width:expr, $write:expr, $read:expr;)+) => {$(
        #[allow(unused_variables)]
        impl<$($($generics)+)?> $crate::wire::codec::Field<$type> for $how {
            fn width(&$this) -> usize {
                $width
            }

            fn write(&$this, $value: &$type, $out: &mut $crate::wire::codec::Writer) {
                _ = $write;
            }

            fn read(&$this, $input: &mut $crate::wire::codec::Reader) -> $crate::wire::codec::Decoded<$type> {
                Ok($read)
            }
        }
    )+};
}

pub(crate) use {encoding, encodings, messages, records};

/// The accessor only tells the compiler the field's type.
pub(crate) fn width_of<'a, S: 'a, T: 'a>(
    field: &impl Field<T>,
    _: impl Fn(&'a S) -> &'a T,
) -> usize {
    field.width()
}

/// The usual encoding of a type.
pub(crate) struct Standard;
/// No item; the value is decoded as its default.
pub(crate) struct Omitted;
/// A named byte string, and its limit.
pub(crate) struct Blob(pub &'static str, pub usize);
/// The index of one of these values.
pub(crate) struct OneOf<T: 'static>(pub &'static str, pub &'static [T]);
/// A named array, its limit, and the encoding of its elements as one item each.
pub(crate) struct List<F>(pub &'static str, pub usize, pub F);
/// The items of an encoding, as an array of their own.
pub(crate) struct Nested<F>(pub &'static str, pub F);
/// The encoding of a box's content.
pub(crate) struct Boxed<F>(pub F);

encodings! { |self, value, out, input|
    {T: Default} Omitted => T, 0, (), T::default();
    Blob => Bytes, 1, out.bytes(value), input.bytes(self.0, self.1)?;
    Blob => Option<Bytes>, 1,
        if let Some(bytes) = value { out.bytes(bytes) } else { out.null() },
        input.bytes_or_null(self.0, self.1)?;
    {T: Copy + PartialEq} OneOf<T> => T, 1,
        out.uint(index_of(value, self.1)),
        one_of(input, self.0, self.1)?;
    {T, C: Deref<Target = [T]> + From<Vec<T>>, F: Field<T>} List<F> => C, 1,
        self.write_all(value, out),
        self.read_all(input)?.into();
    {T, F: Field<T>} Nested<F> => T, 1,
        self.1.write(value, out.array(self.1.width())),
        { input.array_of(self.0, self.1.width())?; self.1.read(input)? };
    {T, F: Field<T>} Boxed<F> => Box<T>, self.0.width(),
        self.0.write(value, out),
        Box::new(self.0.read(input)?);
    {A, B, F: Field<A>, G: Field<B>} (F, G) => (A, B), self.0.width() + self.1.width(),
        (self.0.write(&value.0, out), self.1.write(&value.1, out)),
        (self.0.read(input)?, self.1.read(input)?);
    {A, B, C, F: Field<A>, G: Field<B>, H: Field<C>} (F, G, H) => (A, B, C),
        self.0.width() + self.1.width() + self.2.width(),
        (self.0.write(&value.0, out), self.1.write(&value.1, out), self.2.write(&value.2, out)),
        (self.0.read(input)?, self.1.read(input)?, self.2.read(input)?);
}

impl<F> List<F> {
    pub(crate) fn write_all<T>(&self, values: &[T], out: &mut Writer)
    where
        F: Field<T>,
    {
        out.array(values.len());
        for value in values {
            self.2.write(value, out);
        }
    }

    pub(crate) fn read_all<T>(&self, input: &mut Reader) -> Decoded<Vec<T>>
    where
        F: Field<T>,
    {
        (0..input.array(self.0, self.1)?)
            .map(|_| self.2.read(input))
            .collect()
    }
}
