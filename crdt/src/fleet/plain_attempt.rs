//! A holder's part in the rule that **a request gets one plain attempt, and every other attempt is agreed**. `docs/design/retries.md`
//! explains it, and `crdt/tests/order/outages.rs` is the model.
//!
//! The plain attempt must have a lower stamp than an agreed one, so that it loses whenever it arrives. Its stamp is the time at which its
//! quorum check began, and a retry is stamped after the holders have agreed on its *fence*, an empty write under [`fence_id`]. A holder
//! therefore refuses the plain attempt in two cases:
//!
//! - It has the fence. Otherwise the check began before the fence was confirmed.
//! - The key has a later value that passed no quorum check. The attempt's stamp would have to exceed that value's, which can be anything.

use crate::data::{RequestId, WallTime};
use crate::fleet::role::Role;
use crate::interface::records::derived_id;
use crate::interface::write::Write;
use crate::interface::{Turn, View};
use crate::util::flaw::Flaw;

/// The request id of the empty write after which no holder commits a plain attempt of `request`.
#[must_use]
pub fn fence_id(request: RequestId) -> RequestId {
    derived_id(b"kvdb/fence/1", &request.0)
}

/// Whether a holder must refuse the plain attempt of `request`, whose quorum check began at `began`.
pub(crate) fn needs_agreement<V: View>(
    write: &Write,
    request: RequestId,
    began: WallTime,
    view: &V,
    turn: &mut Turn,
) -> Result<bool, V::Error> {
    if turn.request(view, &fence_id(request))?.is_some() && !Flaw::FenceIgnored.is_active() {
        return Ok(true);
    }
    for op in &write.ops {
        let siblings = turn.row(view, &op.key)?.row.siblings().iter();
        let later = siblings.filter(|sibling| sibling.stamp.unix_ms() > began.0);
        let later: Vec<_> = later.map(|sibling| sibling.dot).collect();
        for dot in later {
            let record = |id: &RequestId| turn.request(view, id);
            let role = Role::recorded(&op.key, dot, record, || turn.block(view, &dot))?;
            if role == Role::Unordered && !Flaw::OfflineValueRaisesAttempt.is_active() {
                return Ok(true);
            }
        }
    }
    Ok(false)
}
