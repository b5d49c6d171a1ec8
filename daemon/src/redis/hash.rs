//! Commands on hashes. Each decodes the whole hash, and a change rewrites it.

use std::collections::BTreeSet;

use bytes::Bytes;
use kvdb::Key;

use super::command::Hash;
use super::errors::{overflow, wrong_type};
use super::reply::{Error, Reply};
use super::request::integer;
use super::value::{Fields, decode_hash, encode_hash};
use crate::service::workspace::Workspace;

/// A copy, because a slice would keep the whole hash in memory.
fn bulk(part: &&[u8]) -> Reply {
    Reply::Bulk(Bytes::copy_from_slice(part))
}

pub(super) fn eval(space: &mut Workspace, key: &Key, command: &Hash) -> Result<Reply, Error> {
    let (stored, sum) = (space.get(key), &mut String::new());
    let mut fields = stored
        .as_deref()
        .map_or(Some(Fields::new()), decode_hash)
        .ok_or_else(wrong_type)?;
    let before = fields.len();
    let get = |name: &Bytes| fields.get(&name[..]);
    let reply = match command {
        Hash::Get(name) => return Ok(get(name).map_or(Reply::Nil, bulk)),
        Hash::GetMany(names) => {
            // A repeated field shares its copy.
            let mut copies = std::collections::BTreeMap::new();
            let copy = |name| {
                copies
                    .entry(name)
                    .or_insert_with(|| get(name).map_or(Reply::Nil, bulk))
                    .clone()
            };
            return Ok(Reply::Array(names.iter().map(copy).collect()));
        }
        Hash::Exists(name) => return Ok(Reply::number(get(name).is_some())),
        Hash::Length => return Ok(Reply::number(before)),
        Hash::Names => return Ok(Reply::Array(fields.keys().map(bulk).collect())),
        Hash::Values => return Ok(Reply::Array(fields.values().map(bulk).collect())),
        Hash::All => {
            return Ok(Reply::Map(
                fields.iter().flat_map(<[_; 2]>::from).map(bulk).collect(),
            ));
        }
        Hash::SetNew(name, _) if get(name).is_some() => return Ok(Reply::Integer(0)),
        Hash::SetNew(name, value) => {
            fields.insert(name, value);
            Reply::Integer(1)
        }
        Hash::Set { pairs, counts } => {
            fields.extend(pairs.iter().map(|[name, value]| (&name[..], &value[..])));
            if *counts {
                Reply::number(fields.len() - before)
            } else {
                Reply::OK
            }
        }
        Hash::Delete(names) if names.iter().all(|it| get(it).is_none()) => {
            return Ok(Reply::Integer(0));
        }
        Hash::Delete(names) => {
            let names: BTreeSet<_> = names.iter().map(|it| &it[..]).collect();
            fields.retain(|name, _| !names.contains(name));
            Reply::number(before - fields.len())
        }
        Hash::Increment(name, by) => {
            let old = get(name).map_or(Some(0), |it| integer(it));
            let old = old.ok_or_else(|| Error::new("ERR hash value is not an integer"))?;
            let new = old.checked_add(*by).ok_or_else(overflow)?;
            *sum = new.to_string();
            fields.insert(name, sum.as_bytes());
            Reply::Integer(new)
        }
    };
    if fields.is_empty() {
        space.delete(key);
    } else {
        space.put(key, encode_hash(&fields));
    }
    Ok(reply)
}
