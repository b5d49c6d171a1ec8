//! Writes during a rolling upgrade, while some members lack the newer kinds of op.

use crdt::Expiry;
use crdt::internal::{Action, WriteOp};
use futures::future::BoxFuture;
use hoarder_proto::internal::has_expiry_level;
use kvdb::Batch;
use kvdb::internal::{batch_of, write_of};

use super::calls::Call;
use super::{Fleet, FleetError, ReadOptions, Refusal};

/// Whether a member of an earlier release may be unable to decode the op.
pub(super) fn may_refuse(op: &WriteOp) -> bool {
    matches!(op.action, Action::Touch(_)) || !op.fits_local()
}

fn unsupported(what: &str) -> FleetError {
    let cause = format!("{what}; upgrade every member, or forget those that are gone");
    FleetError::Refused(Refusal::Malformed { cause })
}

impl Fleet {
    /// A form of the batch that every member supports; `None` if it has one already. An expiry that must be kept is read
    /// beforehand, so a concurrent touch can be lost, as in those releases.
    ///
    /// The future is boxed, because a confirmed read may write in turn.
    pub(super) fn adapt<'a>(
        &'a self,
        batch: &'a Batch,
        call: &'a Call<'_>,
    ) -> BoxFuture<'a, Result<Option<Batch>, FleetError>> {
        Box::pin(self.downgrade(batch, call))
    }

    async fn downgrade(&self, batch: &Batch, call: &Call<'_>) -> Result<Option<Batch>, FleetError> {
        let levels = self.look(|it, _| {
            let has_touches = it.is_upgraded_to_format_2();
            (it.has_synced_registry(), has_touches, has_expiry_level(it))
        });
        let (is_synced, has_touches, has_all) =
            call.within(levels).await.ok_or(FleetError::NotReady)??;
        if has_touches && has_all {
            return Ok(None);
        }
        let mut write = write_of(batch).clone();
        for op in &mut write.ops {
            match &op.action {
                Action::Touch(_) if !is_synced => return Err(FleetError::NotReady),
                Action::Touch(_) if !has_touches => {
                    return Err(unsupported("a touch needs format version 2"));
                }
                _ if has_all => {}
                _ if op.if_expiry.is_some() => {
                    return Err(unsupported("release 0.3.0 has no condition on the expiry"));
                }
                Action::Update(value) => {
                    let options = ReadOptions {
                        deadline: call.remaining() / 2,
                        ..ReadOptions::default()
                    };
                    let mut old = self.siblings(call.database, &op.key, options).await?;
                    old.retain(|it| op.seen.as_ref().is_none_or(|seen| seen.contains(&it.dot)));
                    let expiries = old.iter().map(|it| it.expiry);
                    let latest = expiries.max_by_key(|it| it.map_or(u64::MAX, Expiry::unix_ms));
                    op.action = Action::Put(value.clone(), latest.flatten().into());
                }
                _ => {}
            }
        }
        Ok(Some(batch_of(write)))
    }
}
