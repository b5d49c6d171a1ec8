//! Parses the arguments of commands on keys.

use std::cmp::Ordering;

use bytes::Bytes;
use kvdb::Key;

use super::command::{Command, ExpireIf, Hash, Lifetime, Property, Returns, Script, Set};
use super::errors::{self, not_an_integer, syntax};
use super::limits::MAX_SCRIPT_BYTES;
use super::reply::{Error, Reply};
use super::request::integer;
use super::table::Data;
use super::{key, script, value};
use crate::limits::MAX_VALUE_BYTES;
use crate::problem::{Code, Problem};

const SECONDS: u64 = 1_000;

/// The arguments that remain. Their minimum number was checked.
struct Arguments<'a> {
    name: &'static str,
    rest: std::slice::Iter<'a, Bytes>,
}

/// `EVALSHA` must have its script in place of the hash.
pub(super) fn parse(name: &'static str, data: Data, arguments: &[Bytes]) -> Result<Command, Error> {
    command(name, data, arguments).or_else(|error| {
        let is_too_long = arguments
            .first()
            .is_some_and(|name| key::encode(name).is_err());
        if_absent(data, arguments.len())
            .filter(|_| is_too_long)
            .map(Command::Constant)
            .ok_or(error)
    })
}

/// The reply for an absent key, of a command on one key that cannot create it.
fn if_absent(data: Data, arguments: usize) -> Option<Reply> {
    Some(match data {
        Data::Get | Data::GetDel | Data::GetEx | Data::HGet => Reply::Nil,
        Data::Type => Reply::simple("none"),
        Data::GetRange => Reply::text(""),
        Data::Ttl | Data::PTtl | Data::ExpireTime | Data::PExpireTime => Reply::Integer(-2),
        Data::StrLen
        | Data::Expire
        | Data::PExpire
        | Data::ExpireAt
        | Data::PExpireAt
        | Data::Persist
        | Data::HExists
        | Data::HLen
        | Data::HDel => Reply::Integer(0),
        Data::HKeys | Data::HVals | Data::HMGet => {
            Reply::Array(vec![Reply::Nil; arguments.saturating_sub(1)])
        }
        Data::HGetAll => Reply::Map(Vec::new()),
        _ => return None,
    })
}

pub(super) fn script_source(source: &Bytes) -> Result<Bytes, Error> {
    match source.len() {
        _ if !cfg!(feature = "lua") => Err(errors::script_unavailable(script::DISABLED)),
        _ if source.starts_with(b"#!") => {
            Err(errors::refused("script flags (#!lua) are unsupported"))
        }
        ..=MAX_SCRIPT_BYTES => Ok(source.clone()),
        bytes => Err(errors::refused(format!(
            "the script has {bytes} bytes, the limit is {MAX_SCRIPT_BYTES}"
        ))),
    }
}

fn command(name: &'static str, data: Data, arguments: &[Bytes]) -> Result<Command, Error> {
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
        Data::GetRange => {
            Command::Inspect(it.key()?, Property::Range(it.integer()?, it.integer()?))
        }
        Data::MGet => {
            let (keys, too_long) = it.keys();
            Command::GetMany(keys, too_long)
        }
        Data::Exists => Command::Exists(it.keys().0),
        Data::Del => Command::Delete(it.keys().0),
        Data::Rename | Data::RenameNx => Command::Rename {
            keys: [it.key()?, it.key()?],
            only_new: data == Data::RenameNx,
        },
        Data::Time => Command::Time,
        Data::Eval | Data::EvalSha => Command::Script(it.script()?),
        Data::HGet => Command::Hash(it.key()?, Hash::Get(it.word()?.clone())),
        Data::HMGet => Command::Hash(it.key()?, Hash::GetMany(it.rest.cloned().collect())),
        Data::HGetAll => Command::Hash(it.key()?, Hash::All),
        Data::HExists => Command::Hash(it.key()?, Hash::Exists(it.word()?.clone())),
        Data::HLen => Command::Hash(it.key()?, Hash::Length),
        Data::HKeys => Command::Hash(it.key()?, Hash::Names),
        Data::HVals => Command::Hash(it.key()?, Hash::Values),
        Data::HSet | Data::HMSet => match (it.key()?, it.rest.as_slice().as_chunks()) {
            (key, (pairs, [])) => Command::Hash(
                key,
                Hash::Set {
                    pairs: pairs.to_vec(),
                    counts: data == Data::HSet,
                },
            ),
            _ => return Err(errors::arity(name)),
        },
        Data::HSetNx => Command::Hash(
            it.key()?,
            Hash::SetNew(it.word()?.clone(), it.word()?.clone()),
        ),
        Data::HDel => Command::Hash(it.key()?, Hash::Delete(it.rest.cloned().collect())),
        Data::HIncrBy => Command::Hash(
            it.key()?,
            Hash::Increment(it.word()?.clone(), it.integer()?),
        ),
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

    /// The keys that can exist, and the positions of the others.
    fn keys(&mut self) -> (Vec<Key>, Vec<usize>) {
        let mut too_long = Vec::new();
        let keys = (0..self.rest.len())
            .filter_map(|at| self.key().inspect_err(|_| too_long.push(at)).ok());
        (keys.collect(), too_long)
    }

    fn script(&mut self) -> Result<Script, Error> {
        let source = script_source(self.word()?)?;
        let count = usize::try_from(self.integer()?)
            .map_err(|_| Error::new("ERR Number of keys can't be negative"))?;
        let words = self.rest.as_slice().split_at_checked(count);
        let (names, arguments) = words
            .ok_or_else(|| Error::new("ERR Number of keys can't be greater than number of args"))?;
        Ok(Script {
            source,
            keys: (0..count).map(|_| self.key()).collect::<Result<_, _>>()?,
            names: names.to_vec(),
            arguments: arguments.to_vec(),
        })
    }

    fn integer(&mut self) -> Result<i64, Error> {
        integer(self.word()?).ok_or_else(not_an_integer)
    }

    fn value(&mut self) -> Result<Bytes, Error> {
        match value::encode_string(self.word()?) {
            value if value.len() <= MAX_VALUE_BYTES => Ok(value),
            value => {
                let detail = format!(
                    "the value has {} bytes, the limit is {MAX_VALUE_BYTES}; store larger data as a file, with `kvdb file put`",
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
        let time = integer(time).ok_or_else(not_an_integer)?;
        let base = if absolute {
            0
        } else {
            kvdb::clock::wall_time().0
        };
        let ms = time
            .checked_mul(unit.cast_signed())
            .filter(|ms| time >= minimum && ms.checked_add_unsigned(base).is_some());
        ms.map(if absolute {
            Lifetime::Until
        } else {
            Lifetime::For
        })
        .ok_or_else(|| {
            Error::new(format!(
                "ERR invalid expire time in '{}' command",
                self.name
            ))
        })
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
        let key = self.key()?;
        let time = self.word()?;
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
