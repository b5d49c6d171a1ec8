//! What each command does to a transaction's workspace, and what it replies.

use bytes::Bytes;
use kvdb::{Expiry, Key};

use super::command::{Command, ExpireIf, Lifetime, Property, Returns, Set};
use super::errors::{not_an_integer, overflow, refused, wrong_type};
use super::hash::Hashes;
use super::reply::{Error, Reply};
use super::request::integer;
use super::value;
use crate::limits::MAX_TTL_MS;
use crate::service::workspace::Workspace;

pub(super) fn eval(
    command: &Command,
    space: &mut Workspace,
    hashes: &mut Hashes,
) -> Result<Reply, Error> {
    Ok(match command {
        Command::Constant(reply) => reply.clone(),
        Command::Inspect(key, property) => inspect(space, key, *property)?,
        Command::GetMany(keys, too_long) => {
            let mut values = keys.iter().map(|key| value::decode_string(space.get(key)?));
            let value = |at| {
                too_long
                    .binary_search(&at)
                    .err()
                    .and_then(|_| values.next()?)
                    .into()
            };
            Reply::Array((0..keys.len() + too_long.len()).map(value).collect())
        }
        Command::Hash(key, command) => hashes.eval(space, key, command)?,
        Command::Rename { keys, only_new } => {
            hashes.flush(space);
            rename(space, keys, *only_new)?
        }
        Command::Script(_) => return Err(refused("scripts cannot be nested")),
        Command::Time => {
            let now = space.offset.to_system(space.now());
            let parts = [now / 1_000, now % 1_000 * 1_000];
            Reply::Array(parts.map(|part| Reply::text(part.to_string())).into())
        }
        Command::Exists(keys) => {
            Reply::number(keys.iter().filter_map(|key| space.get(key)).count())
        }
        Command::Delete(keys) => {
            Reply::number(keys.iter().filter_map(|key| space.delete(key)).count())
        }
        Command::GetDelete(key) => {
            let value = string(space.get(key))?;
            space.delete(key);
            value.into()
        }
        Command::Set(command) => set(space, command)?,
        Command::SetMany {
            keys,
            values,
            only_new,
        } => {
            if *only_new && keys.iter().any(|key| space.get(key).is_some()) {
                return Ok(Reply::Integer(0));
            }
            for (key, value) in keys.iter().zip(values) {
                space.put(key, value.clone());
                space.set_expiry(key, None);
            }
            if *only_new {
                Reply::Integer(1)
            } else {
                Reply::OK
            }
        }
        Command::GetExpire(key, lifetime) => {
            let value = string(space.get(key))?;
            // Like `PERSIST`, it leaves a key without an expiry unchanged.
            let only_if = ExpireIf {
                has_expiry: (*lifetime == Lifetime::Forever).then_some(true),
                order: None,
            };
            expire(space, key, *lifetime, only_if);
            value.into()
        }
        Command::Increment(key, by) => increment(space, key, *by)?,
        Command::Expire(key, lifetime, only_if) => {
            Reply::number(expire(space, key, *lifetime, *only_if))
        }
    })
}

pub(super) fn string(stored: Option<Bytes>) -> Result<Option<Bytes>, Error> {
    stored
        .map(|bytes| value::decode_string(bytes).ok_or_else(wrong_type))
        .transpose()
}

fn rename(space: &mut Workspace, [from, to]: &[Key; 2], only_new: bool) -> Result<Reply, Error> {
    let value = space
        .get(from)
        .ok_or_else(|| Error::new("ERR no such key"))?;
    let moves = from != to && !(only_new && space.get(to).is_some());
    if moves {
        let expiry = space.expiry(from);
        space.delete(from);
        space.put(to, value);
        space.set_expiry(to, expiry);
    }
    Ok(if only_new {
        Reply::number(moves)
    } else {
        Reply::OK
    })
}

fn range(text: &[u8], first: i64, last: i64) -> Bytes {
    let index = |at: i64| {
        let distance = usize::try_from(at.unsigned_abs()).unwrap_or(usize::MAX);
        if at < 0 {
            text.len().saturating_sub(distance)
        } else {
            distance
        }
    };
    let part = text.get(index(first)..index(last).saturating_add(1).min(text.len()));
    Bytes::copy_from_slice(
        part.filter(|_| first >= 0 || first <= last)
            .unwrap_or_default(),
    )
}

fn inspect(space: &mut Workspace, key: &Key, property: Property) -> Result<Reply, Error> {
    Ok(match (property, space.get(key)) {
        (Property::Value, value) => string(value)?.into(),
        (Property::Type, value) => Reply::simple(value.as_deref().map_or("none", value::type_name)),
        (Property::Length, value) => Reply::number(string(value)?.map_or(0, |value| value.len())),
        (Property::Range(first, last), value) => {
            Reply::Bulk(range(&string(value)?.unwrap_or_default(), first, last))
        }
        (Property::Expiry { .. }, None) => Reply::Integer(-2),
        (Property::Expiry { unit, absolute }, Some(_)) => {
            space.expiry(key).map_or(Reply::Integer(-1), |expiry| {
                let ms = if absolute {
                    space.offset.to_system(expiry.unix_ms())
                } else {
                    expiry.unix_ms().saturating_sub(space.now())
                };
                Reply::number((ms + unit / 2) / unit)
            })
        }
    })
}

fn set(space: &mut Workspace, set: &Set) -> Result<Reply, Error> {
    let old = match set.returns {
        Returns::OldValue => string(space.get(&set.key))?,
        _ => space.get(&set.key),
    };
    let applies = set.must_exist.is_none_or(|must| must == old.is_some());
    if applies {
        space.put(&set.key, set.value.clone());
        expire(space, &set.key, set.lifetime, ExpireIf::default());
    }
    Ok(match set.returns {
        Returns::OldValue => old.into(),
        Returns::Count => Reply::number(applies),
        Returns::Status if applies => Reply::OK,
        Returns::Status => Reply::Nil,
    })
}

fn increment(space: &mut Workspace, key: &Key, by: i64) -> Result<Reply, Error> {
    let old = string(space.get(key))?.map_or(Some(0), |value| integer(&value));
    let new = old.ok_or_else(not_an_integer)?.checked_add(by);
    let new = new.ok_or_else(overflow)?;
    space.put(key, new.to_string().into());
    Ok(Reply::Integer(new))
}

/// Returns whether the expiry was set. A time in the past deletes the key.
fn expire(space: &mut Workspace, key: &Key, lifetime: Lifetime, only_if: ExpireIf) -> bool {
    const NEVER: u64 = u64::MAX;
    let new = match lifetime {
        _ if space.get(key).is_none() => return false,
        Lifetime::Keep => return false,
        Lifetime::Forever => NEVER,
        Lifetime::For(ms) => space
            .now()
            .saturating_add_signed(ms.min(MAX_TTL_MS.cast_signed())),
        Lifetime::Until(ms) => space
            .offset
            .to_fleet(u64::try_from(ms).unwrap_or(0))
            .min(space.now() + MAX_TTL_MS),
    };
    if only_if != ExpireIf::default() {
        let old = space.expiry(key).map_or(NEVER, Expiry::unix_ms);
        if only_if.has_expiry.is_some_and(|has| has != (old != NEVER))
            || only_if.order.is_some_and(|order| order != new.cmp(&old))
        {
            return false;
        }
    }
    if new != NEVER && new <= space.now() {
        space.delete(key);
    } else {
        space.set_expiry(key, Expiry::at_unix_ms(new));
    }
    true
}
