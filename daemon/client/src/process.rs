//! Only the process that a write names may commit it without agreement, so all its attempts name the same.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use ureq::http::{HeaderMap, HeaderValue};

pub(crate) const PROCESS: &str = "kvdb-process";
/// Behind a load balancer, the id keeps changing, and naming a process would mostly cost a second round of agreement.
const STEADY_RESPONSES: u8 = 100;

/// The fleet member's process behind each server, by index.
#[derive(Debug, Default)]
pub(crate) struct Processes(Mutex<BTreeMap<usize, Process>>);

#[derive(Debug)]
struct Process {
    id: HeaderValue,
    /// How many more responses must have the id before a write names it.
    awaited: u8,
}

impl Processes {
    pub(crate) fn observe(&self, server: usize, headers: &HeaderMap) {
        let Some(id) = headers.get(PROCESS).cloned() else {
            return;
        };
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let awaited = match all.get(&server) {
            None => 0,
            Some(last) if last.id == id => last.awaited.saturating_sub(1),
            Some(_) => STEADY_RESPONSES,
        };
        all.insert(server, Process { id, awaited });
    }

    /// The header's value for a call that begins at `server`. Unless its request ids are new, an earlier call may have named a process.
    pub(crate) fn name(&self, server: usize, is_new: bool) -> Option<HeaderValue> {
        if !is_new {
            return Some(HeaderValue::from_static("none"));
        }
        let all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let process = all.get(&server)?;
        (process.awaited == 0).then(|| process.id.clone())
    }
}
