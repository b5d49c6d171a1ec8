//! The `call` lines of a script. Their member retries them, as it does the calls of clients.
//!
//! ```text
//! 40  call 1 put /k x       # another line with this key and value is a retry of the same request
//! 40  call 1 put /k x 20    # with a TTL, which each attempt counts from its own start
//! 40  call 1 repeat /k x    # a proxy sends the first attempt of that put again, so the call does not say that it is a retry
//! 40  call 1 update /k y    # on condition that the key stays as that node has it
//! 40  call 1 delete /k
//! 40  call 1 get /k y       # the read must find this value, or `absent`
//! ```

use bytes::Bytes;
use crdt::{Change, Condition, Expiry, Key, LocalOp};
use hoarder_proto::wire::{Answer, Code};

use super::calls::CALLBACK_CLIENT;
use super::clients::{put_if, scripted_mark};
use super::{Asked, listing, request};
use crate::observe::NodeId;
use crate::script::time;
use crate::time::Time;
use crate::world::World;

/// The calls of clients have lower numbers.
const FIRST_NUMBER: u64 = 1 << 40;

#[derive(Debug, Clone, PartialEq, Eq)]
enum Action {
    Put { value: Bytes, ttl: Option<Time> },
    Update(Bytes),
    Delete,
    Get { expected: Option<Bytes> },
}

#[derive(Debug, Clone)]
pub(crate) struct ScriptedCall {
    node: NodeId,
    key: Key,
    action: Action,
    is_repeat: bool,
}

impl ScriptedCall {
    /// Parses the words after `call`.
    pub(super) fn parse(words: &[&str]) -> Option<Self> {
        let [node, verb, key, rest @ ..] = words else {
            return None;
        };
        let bytes = |text: &str| Bytes::copy_from_slice(text.as_bytes());
        let action = match (*verb, rest) {
            ("put" | "repeat", [value]) => Action::Put {
                value: bytes(value),
                ttl: None,
            },
            ("put", [value, ttl]) => Action::Put {
                value: bytes(value),
                ttl: Some(time(ttl)?),
            },
            ("update", [value]) => Action::Update(bytes(value)),
            ("delete", []) => Action::Delete,
            ("get", [value]) => Action::Get {
                expected: (*value != "absent").then(|| bytes(value)),
            },
            _ => return None,
        };
        Some(Self {
            node: node.parse().ok()?,
            key: Key::parse(key).ok()?,
            action,
            is_repeat: *verb == "repeat",
        })
    }

    fn retries(&self, other: &Self) -> bool {
        matches!(self.action, Action::Put { .. })
            && self.key == other.key
            && self.action == other.action
    }

    fn check(&self, code: Code, answer: &Answer) -> Result<(), String> {
        let Action::Get { expected } = &self.action else {
            return Ok(());
        };
        let versions = listing::decode(&answer.payload).unwrap_or_default();
        let found = versions.first().map(|winner| &winner.value);
        if matches!(code, Code::Done | Code::Absent) && found == expected.as_ref() {
            return Ok(());
        }
        let Self { node, key, .. } = self;
        Err(format!(
            "a read of {key} through n{node} ends with {code:?} and {found:?}, expected {expected:?}"
        ))
    }
}

impl World {
    /// Makes the script's call with this index, in the first database.
    pub(super) fn make_scripted_call(&mut self, index: usize) {
        if self.start_scripted_call(index).is_none() {
            let what = format!("call {} finds no member with the database", index + 1);
            self.note_violation("expected by the script", Err(what));
        }
    }

    fn start_scripted_call(&mut self, index: usize) -> Option<()> {
        let calls = &self.fleet.directives.calls;
        let call = calls.get(index)?.clone();
        let first = calls.iter().position(|other| call.retries(other));
        let number = FIRST_NUMBER + first.unwrap_or(index) as u64;
        let registry = self.controller(call.node)?.registry();
        let (database, _) = registry.current(self.fleet.names.first()?)?;
        let key = call.key.clone();
        let op = match call.action.clone() {
            Action::Put { value, ttl } => {
                let expiry = ttl.and_then(|ttl| {
                    Expiry::at_unix_ms(self.view().wall(call.node, self.now).0 + ttl.0 / 1_000)
                });
                Some(LocalOp::new(key, Change::Put { value, expiry }))
            }
            Action::Update(value) => {
                let versions = self.versions(call.node, &database, &key)?;
                let winner = versions.first().map(|winner| winner.dot);
                let condition = winner.map_or(Condition::IfAbsent, Condition::IfMatch);
                Some(put_if(key, value, condition))
            }
            Action::Delete => Some(LocalOp::new(key, Change::Tombstone)),
            Action::Get { .. } => None,
        };
        let asked = Asked {
            number,
            client: CALLBACK_CLIENT,
            request: request(number),
            name: 0,
            read: op.is_none().then(|| call.key.clone()),
            ops: Vec::from_iter(op),
            durability: None,
            conditional: matches!(call.action, Action::Update(_)),
            stale: false,
        };
        if call.is_repeat {
            self.fleet.calls.repeats.insert(number);
        }
        self.call_then(call.node, asked, move |world, code, answer| {
            world.count(scripted_mark(code));
            world.note_violation("expected by the script", call.check(code, &answer));
        })
    }
}
