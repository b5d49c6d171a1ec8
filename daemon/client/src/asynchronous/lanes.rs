//! Limits the requests in flight for each kind of call, so that calls that wait at the server hold up no other kind.

use std::collections::BTreeMap;
use std::sync::Arc;

use hyper::Method;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use super::server::Call;
use crate::ClientError;
use crate::limits::MAX_ASYNC_REQUESTS;
use crate::url::parameter;

const LARGE_BYTES: usize = 32 << 10;
const MAX_LARGE_REQUESTS: usize = 32;

/// What a call may have to wait for.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Read {
        stale: bool,
        confirmed: bool,
        at: bool,
    },
    Write {
        durability: Option<String>,
        conditional: bool,
    },
    /// A lease's renewal must not queue behind other writes.
    Renewal,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Lane {
    kind: Kind,
    capacity: usize,
}

impl Lane {
    fn of(call: &Call) -> Self {
        let has = |name| parameter(&call.path, name).is_some();
        let conditional = call.has_precondition();
        let kind = if call.reads {
            Kind::Read {
                stale: has("stale"),
                confirmed: has("confirmed"),
                at: has("at"),
            }
        } else if conditional && call.method == Method::PATCH {
            Kind::Renewal
        } else {
            Kind::Write {
                durability: parameter(&call.path, "durability").map(str::to_owned),
                conditional,
            }
        };
        let capacity = if call.body.len() > LARGE_BYTES {
            MAX_LARGE_REQUESTS
        } else {
            MAX_ASYNC_REQUESTS
        };
        Self { kind, capacity }
    }
}

#[derive(Default)]
pub(super) struct Lanes(Mutex<BTreeMap<Lane, Arc<Semaphore>>>);

impl Lanes {
    /// Waits for a slot, until the call's deadline.
    pub(super) async fn enter(&self, call: &Call) -> Result<OwnedSemaphorePermit, ClientError> {
        let create = |lane: &Lane| Arc::new(Semaphore::new(lane.capacity));
        let slots = Arc::clone(
            self.0
                .lock()
                .entry(Lane::of(call))
                .or_insert_with_key(create),
        );
        let slot = match call.timing.deadline {
            Some(deadline) => timeout(deadline.left(), slots.acquire_owned())
                .await
                .map_err(|_| deadline.unsent())?,
            None => slots.acquire_owned().await,
        };
        slot.map_err(ClientError::retry)
    }
}
