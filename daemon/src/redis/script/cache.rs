//! The scripts that a node knows by their SHA-1, and `SCRIPT`.

use bytes::Bytes;
use indexmap::IndexMap;
use parking_lot::Mutex;

use crate::redis::errors::{self, syntax};
use crate::redis::limits::MAX_SCRIPTS;
use crate::redis::parse::script_source;
use crate::redis::reply::{Error, Reply};
use crate::service::Caller;

/// The most recently used is last.
#[derive(Default)]
pub(in crate::redis) struct Scripts(Mutex<IndexMap<Vec<u8>, Bytes>>);

pub(super) fn sha1(bytes: &[u8]) -> String {
    sha1_smol::Sha1::from(bytes).digest().to_string()
}

impl Scripts {
    pub(in crate::redis) fn add(&self, source: &Bytes) -> String {
        let name = sha1(source);
        let mut scripts = self.0.lock();
        let known = scripts.shift_remove(name.as_bytes());
        scripts.insert(name.clone().into(), known.unwrap_or_else(|| source.clone()));
        if scripts.len() > MAX_SCRIPTS {
            scripts.shift_remove_index(0);
        }
        name
    }

    pub(in crate::redis) fn get(&self, name: &[u8]) -> Option<Bytes> {
        let name = name.to_ascii_lowercase();
        let mut scripts = self.0.lock();
        let source = scripts.shift_remove(&name)?;
        Some(scripts.entry(name).or_insert(source).clone())
    }

    pub(in crate::redis) async fn subcommand(
        &self,
        caller: &Caller,
        arguments: &[Bytes],
    ) -> Result<Reply, Error> {
        let (word, rest) = arguments.split_first().ok_or_else(syntax)?;
        match (word.to_ascii_lowercase().as_slice(), rest) {
            (b"load", [source]) => {
                let checked = script_source(source)?;
                caller.compute(move || Ok(super::check(&checked))).await??;
                Ok(Reply::text(self.add(source)))
            }
            (b"exists", [_, ..]) => Ok(Reply::Array(
                rest.iter()
                    .map(|hash| Reply::number(self.get(hash).is_some()))
                    .collect(),
            )),
            (known @ (b"load" | b"exists"), _) => {
                Err(errors::arity(&format!("script|{}", errors::quote(known))))
            }
            _ => Err(errors::unsupported(&[&b"SCRIPT"[..], &word[..]])),
        }
    }
}
