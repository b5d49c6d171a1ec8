//! What each command does to a transaction's workspace, and what it replies.

use kvdb::{Expiry, Key};

use super::command::{Command, ExpireIf, Lifetime, Property, Returns, Set};
use super::errors::not_an_integer;
use super::reply::{Error, Reply};
use super::request::integer;
use crate::service::workspace::Workspace;

pub(super) fn eval(command: &Command, space: &mut Workspace) -> Reply {
    match command {
        Command::Constant(reply) => reply.clone(),
        Command::Inspect(key, property) => inspect(space, key, *property),
        Command::GetMany(keys) => {
            Reply::Array(keys.iter().map(|key| space.get(key).into()).collect())
        }
        Command::Exists(keys) => {
            Reply::number(keys.iter().filter_map(|key| space.get(key)).count())
        }
        Command::Delete(keys) => {
            Reply::number(keys.iter().filter_map(|key| space.delete(key)).count())
        }
        Command::GetDelete(key) => space.delete(key).into(),
        Command::Set(command) => set(space, command),
        Command::SetMany {
            keys,
            values,
            only_new,
        } => {
            if *only_new && keys.iter().any(|key| space.get(key).is_some()) {
                return Reply::Integer(0);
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
            let value = space.get(key);
            expire(space, key, *lifetime, ExpireIf::default());
            value.into()
        }
        Command::Increment(key, by) => increment(space, key, *by).into(),
        Command::Expire(key, lifetime, only_if) => {
            Reply::number(expire(space, key, *lifetime, *only_if))
        }
    }
}

fn inspect(space: &mut Workspace, key: &Key, property: Property) -> Reply {
    match (property, space.get(key)) {
        (Property::Value, value) => value.into(),
        (Property::Type, value) => Reply::Status(value.map_or("none", |_| "string")),
        (Property::Length, value) => Reply::number(value.map_or(0, |value| value.len())),
        (Property::Expiry { .. }, None) => Reply::Integer(-2),
        (Property::Expiry { unit, absolute }, Some(_)) => {
            space.expiry(key).map_or(Reply::Integer(-1), |expiry| {
                let ms = expiry
                    .unix_ms()
                    .saturating_sub(if absolute { 0 } else { space.now() });
                Reply::number((ms + unit / 2) / unit)
            })
        }
    }
}

fn set(space: &mut Workspace, set: &Set) -> Reply {
    let old = space.get(&set.key);
    let applies = set.must_exist.is_none_or(|must| must == old.is_some());
    if applies {
        space.put(&set.key, set.value.clone());
        expire(space, &set.key, set.lifetime, ExpireIf::default());
    }
    match set.returns {
        Returns::OldValue => old.into(),
        Returns::Count => Reply::number(applies),
        Returns::Status if applies => Reply::OK,
        Returns::Status => Reply::Nil,
    }
}

fn increment(space: &mut Workspace, key: &Key, by: i64) -> Result<Reply, Error> {
    let old = space.get(key).map_or(Some(0), |value| integer(&value));
    let new = old.ok_or_else(not_an_integer)?.checked_add(by);
    let new = new.ok_or_else(|| Error::new("ERR increment or decrement would overflow"))?;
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
        Lifetime::For(ms) => space.now().saturating_add_signed(ms),
        Lifetime::Until(ms) => ms.try_into().unwrap_or(0),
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
