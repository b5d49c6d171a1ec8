//! Keeps request records for one rule: **an agreed write that ends (replaces or deletes) any
//! attempt of a put also ends the higher attempts.**
//!
//! [`Duplicates`](crate::fleet::duplicates) derives the same result from the log and from memory, but a
//! restart, a snapshot or a compaction loses those. One holder would then remove the higher
//! attempt, while another would remove the agreed value, which that attempt seems to overwrite. The
//! key would lose both.
//!
//! Each attempt has a record that names the next lower one. A put that an agreed write has ended has a record that says so.

use crate::data::{Dot, Key, RequestId};
use crate::interface::records::{Rank, Records, derived_id};
use crate::interface::{Turn, View};
use crate::util::flaw::Flaw;

const ENDED: &[u8] = b"kvdb/ended/1";
const LOWER: &[u8] = b"kvdb/lower-attempt/1";

fn id(kind: &[u8], key: &Key, put: Dot) -> RequestId {
    let subject = [&put.replica.0[..], &put.seq.to_be_bytes(), key.as_bytes()];
    derived_id(kind, &subject.concat())
}

/// Two attempts of one put.
#[derive(Debug)]
pub(crate) struct AttemptPair {
    pub(crate) key: Key,
    pub(crate) higher: Rank,
    pub(crate) lower: Rank,
}

impl AttemptPair {
    /// Inserts the lower attempt into the chain of records below the higher one.
    pub(crate) fn record<V: View>(&self, records: &mut Records<'_, V>) -> Result<(), V::Error> {
        let mut higher = self.higher;
        let mut lower = self.lower;
        while let Some(known) = records.derive(id(LOWER, &self.key, higher.dot), lower)?
            && known != lower
            && known < higher
        {
            higher = known.max(lower);
            lower = known.min(lower);
        }
        Ok(())
    }
}

/// Records that an agreed write has ended a quorum put.
pub(crate) fn record<V: View>(
    key: &Key,
    put: Rank,
    records: &mut Records<'_, V>,
) -> Result<(), V::Error> {
    records.derive(id(ENDED, key, put.dot), put).map(drop)
}

/// Whether an agreed write has ended this put.
pub(crate) fn is_ended<V: View>(
    key: &Key,
    put: Dot,
    view: &V,
    turn: &Turn,
) -> Result<bool, V::Error> {
    Ok(turn.request(view, &id(ENDED, key, put))?.is_some())
}

/// Whether an agreed write has ended a lower attempt of this put.
pub(crate) fn has_ended_attempt<V: View>(
    key: &Key,
    mut put: Rank,
    view: &V,
    turn: &Turn,
) -> Result<bool, V::Error> {
    while let Some(lower) = turn.request(view, &id(LOWER, key, put.dot))?
        && lower.rank() < put
    {
        put = lower.rank();
        if is_ended(key, put.dot, view, turn)? && !Flaw::EndedAttemptForgotten.is_active() {
            return Ok(true);
        }
    }
    Ok(false)
}
