//! Parses the arguments of commands on keys.

use std::cmp::Ordering;

use bytes::Bytes;
use kvdb::Key;

use super::command::{Command, ExpireIf, Lifetime, Property, Returns, Set};
use super::errors::{self, not_an_integer, syntax};
use super::key;
use super::reply::Error;
use super::request::integer;
use super::table::Data;
use crate::limits::{MAX_TTL_MS, MAX_VALUE_BYTES};
use crate::problem::{Code, Problem};

const SECONDS: u64 = 1_000;

/// The arguments that remain. Their minimum number was checked.
struct Arguments<'a> {
    name: &'static str,
    rest: std::slice::Iter<'a, Bytes>,
}

pub(super) fn parse(name: &'static str, data: Data, arguments: &[Bytes]) -> Result<Command, Error> {
    let mut it = Arguments {
        name,
        rest: arguments.iter(),
    };
    let expiry = |unit, absolute| Property::Expiry { unit, absolute };
    Ok(match data {
        Data::Get => Command::Inspect(it.key()?, Property::Value),
        Data::Type => Command::Inspect(it.key()?, Property::Type),
        Data::StrLen => Command::Inspect(it.key()?, Property::Length),
        Data::Ttl => Command::Inspect(it.key()?, expiry(SECONDS, false)),
        Data::PTtl => Command::Inspect(it.key()?, expiry(1, false)),
        Data::ExpireTime => Command::Inspect(it.key()?, expiry(SECONDS, true)),
        Data::PExpireTime => Command::Inspect(it.key()?, expiry(1, true)),
        Data::MGet => Command::GetMany(it.keys()?),
        Data::Exists => Command::Exists(it.keys()?),
        Data::Del => Command::Delete(it.keys()?),
        Data::GetDel => Command::GetDelete(it.key()?),
        Data::Set | Data::SetEx | Data::PSetEx | Data::SetNx | Data::GetSet => {
            Command::Set(it.set(data)?)
        }
        Data::MSet | Data::MSetNx => it.set_many(data == Data::MSetNx)?,
        Data::GetEx => Command::GetExpire(it.key()?, it.options(None)?.unwrap_or(Lifetime::Keep)),
        Data::Incr => Command::Increment(it.key()?, 1),
        Data::Decr => Command::Increment(it.key()?, -1),
        Data::IncrBy => Command::Increment(it.key()?, it.integer()?),
        Data::DecrBy => {
            let overflow = || Error::new("ERR decrement would overflow");
            Command::Increment(it.key()?, it.integer()?.checked_neg().ok_or_else(overflow)?)
        }
        Data::Expire => it.expire(SECONDS, false)?,
        Data::PExpire => it.expire(1, false)?,
        Data::ExpireAt => it.expire(SECONDS, true)?,
        Data::PExpireAt => it.expire(1, true)?,
        Data::Persist => {
            let only_if = ExpireIf {
                has_expiry: Some(true),
                order: None,
            };
            Command::Expire(it.key()?, Lifetime::Forever, only_if)
        }
    })
}

impl<'a> Arguments<'a> {
    fn word(&mut self) -> Result<&'a Bytes, Error> {
        self.rest.next().ok_or_else(syntax)
    }

    fn key(&mut self) -> Result<Key, Error> {
        Ok(key::encode(self.word()?)?)
    }

    fn keys(&mut self) -> Result<Vec<Key>, Error> {
        (0..self.rest.len()).map(|_| self.key()).collect()
    }

    fn integer(&mut self) -> Result<i64, Error> {
        integer(self.word()?).ok_or_else(not_an_integer)
    }

    fn value(&mut self) -> Result<Bytes, Error> {
        match self.word()? {
            value if value.len() <= MAX_VALUE_BYTES => Ok(value.clone()),
            value => {
                let detail = format!(
                    "the value has {} bytes, the limit is {MAX_VALUE_BYTES}",
                    value.len()
                );
                Err(Problem::new(Code::ValueTooLong, detail).into())
            }
        }
    }

    /// A time of at least `minimum`, in units of so many milliseconds.
    fn lifetime(
        &self,
        time: &[u8],
        minimum: i64,
        unit: u64,
        absolute: bool,
    ) -> Result<Lifetime, Error> {
        let invalid = |why| {
            Error::new(format!(
                "ERR invalid expire time in '{}' command{why}",
                self.name
            ))
        };
        let time = integer(time).ok_or_else(not_an_integer)?;
        let ms = time
            .checked_mul(unit.cast_signed())
            .filter(|_| time >= minimum);
        let ms = ms.ok_or_else(|| invalid(""))?;
        let (lifetime, latest) = if absolute {
            (Lifetime::Until(ms), kvdb::clock::wall_time().0 + MAX_TTL_MS)
        } else {
            (Lifetime::For(ms), MAX_TTL_MS)
        };
        if ms > latest.cast_signed() {
            return Err(invalid(": the limit is 100 years"));
        }
        Ok(lifetime)
    }

    fn set(&mut self, data: Data) -> Result<Set, Error> {
        let key = self.key()?;
        let lifetime = match data {
            Data::SetEx | Data::PSetEx => {
                let time = self.word()?;
                self.lifetime(
                    time,
                    1,
                    if data == Data::SetEx { SECONDS } else { 1 },
                    false,
                )?
            }
            _ => Lifetime::Forever,
        };
        let (must_exist, returns) = match data {
            Data::SetNx => (Some(false), Returns::Count),
            Data::GetSet => (None, Returns::OldValue),
            _ => (None, Returns::Status),
        };
        let mut set = Set {
            key,
            value: self.value()?,
            lifetime,
            must_exist,
            returns,
        };
        set.lifetime = self.options(Some(&mut set))?.unwrap_or(lifetime);
        Ok(set)
    }

    /// The options of `SET`, or else of `GETEX`. An option may repeat, and then its last time counts.
    fn options(&mut self, mut set: Option<&mut Set>) -> Result<Option<Lifetime>, Error> {
        let mut expiry: Option<(Vec<u8>, Option<&Bytes>)> = None;
        while let Some(word) = self.rest.next() {
            let word = word.to_ascii_uppercase();
            let is_compatible = expiry.as_ref().is_none_or(|(earlier, _)| *earlier == word);
            match (word.as_slice(), &mut set) {
                (b"NX", Some(set)) if set.must_exist != Some(true) => set.must_exist = Some(false),
                (b"XX", Some(set)) if set.must_exist != Some(false) => set.must_exist = Some(true),
                (b"GET", Some(set)) => set.returns = Returns::OldValue,
                (b"KEEPTTL", Some(_)) | (b"PERSIST", None) if is_compatible => {
                    expiry = Some((word, None));
                }
                (b"EX" | b"PX" | b"EXAT" | b"PXAT", _) if is_compatible => {
                    expiry = Some((word, Some(self.word()?)));
                }
                _ => return Err(syntax()),
            }
        }
        let lifetime = expiry.map(|(word, time)| match time {
            Some(time) => {
                let unit = if word.starts_with(b"E") { SECONDS } else { 1 };
                self.lifetime(time, 1, unit, word.ends_with(b"AT"))
            }
            None if word == b"KEEPTTL" => Ok(Lifetime::Keep),
            None => Ok(Lifetime::Forever),
        });
        lifetime.transpose()
    }

    fn set_many(&mut self, only_new: bool) -> Result<Command, Error> {
        if self.rest.len() % 2 == 1 {
            return Err(errors::arity(self.name));
        }
        let pairs = (0..self.rest.len() / 2).map(|_| Ok((self.key()?, self.value()?)));
        let (keys, values) = pairs.collect::<Result<_, Error>>()?;
        Ok(Command::SetMany {
            keys,
            values,
            only_new,
        })
    }

    fn expire(&mut self, unit: u64, absolute: bool) -> Result<Command, Error> {
        let (key, time) = (self.key()?, self.word()?);
        let [mut nx, mut xx, mut gt, mut lt] = [false; 4];
        for word in &mut self.rest {
            match word.to_ascii_uppercase().as_slice() {
                b"NX" => nx = true,
                b"XX" => xx = true,
                b"GT" => gt = true,
                b"LT" => lt = true,
                _ => {
                    return Err(Error::new(format!(
                        "ERR Unsupported option {}",
                        errors::quote(word)
                    )));
                }
            }
        }
        if nx && (xx || gt || lt) {
            return Err(Error::new(
                "ERR NX and XX, GT or LT options at the same time are not compatible",
            ));
        }
        if gt && lt {
            return Err(Error::new(
                "ERR GT and LT options at the same time are not compatible",
            ));
        }
        let only_if = ExpireIf {
            has_expiry: (nx || xx).then_some(xx),
            order: (gt || lt).then_some(if gt {
                Ordering::Greater
            } else {
                Ordering::Less
            }),
        };
        Ok(Command::Expire(
            key,
            self.lifetime(time, i64::MIN, unit, absolute)?,
            only_if,
        ))
    }
}
