//! The calls that embedded, remote and simulated databases share.

use std::pin::pin;
use std::time::{Duration, SystemTime};

use futures::Stream;
use futures::future::{Either, select};
use serde::Serialize;
use serde::de::DeserializeOwned;

#[cfg(doc)]
use crate::ErrorKind;
use crate::{Bytes, Change, Claims, DbError, Durability, Entry, Op, Update, Written, json, swap};

/// A database on an embedded node, a daemon or a simulated node. Keys and prefixes are paths such as `/rack/7`.
///
/// A wrapper or mock may implement this trait: methods of later releases will have default implementations.
///
/// Every call fails with a [`DbError`], whose kind says whether a write may exist.
#[expect(
    async_fn_in_trait,
    reason = "the futures of a real database are `Send`, and those of a simulated one are not"
)]
pub trait Db: Clone {
    /// The result of [`Self::watch`]. An error is the last item.
    type Watch: Stream<Item = Result<Change, DbError>> + Unpin + 'static;

    /// Returns a key's value, or the latest of its siblings.
    async fn get(&self, key: &str) -> Result<Option<Entry>, DbError>;

    /// Returns all values of a key, winner first.
    async fn siblings(&self, key: &str) -> Result<Vec<Entry>, DbError>;

    /// Collects the keys below a prefix in order, from one snapshot. `/a` covers `/a/b`, but not `/a` or `/ab`.
    async fn list(&self, prefix: &str) -> Result<Vec<Entry>, DbError>;

    /// Reports the current values below a prefix, then their changes. Changes to one key may be coalesced or repeated.
    async fn watch(&self, prefix: &str) -> Result<Self::Watch, DbError>;

    /// Applies ops atomically. They can have preconditions and expiries. Over HTTP, a touch must be the only op.
    async fn batch(&self, ops: impl IntoIterator<Item = Op>) -> Result<Written, DbError>;

    /// Puts a value.
    async fn put(&self, key: &str, value: impl AsRef<[u8]>) -> Result<Written, DbError> {
        let op = Op::put(key.parse()?, value.as_ref().to_vec());
        self.batch([op]).await
    }

    /// Puts a value with a time to live.
    async fn put_for(
        &self,
        key: &str,
        value: impl AsRef<[u8]>,
        ttl: Duration,
    ) -> Result<Written, DbError> {
        let op = Op::put_for(key.parse()?, value.as_ref().to_vec(), ttl);
        self.batch([op]).await
    }

    /// Deletes a key. The result has no dot if the key was absent.
    async fn delete(&self, key: &str) -> Result<Written, DbError> {
        let op = Op::delete(key.parse()?);
        self.batch([op]).await
    }

    /// Replaces a key's value with `change(value)` by compare-and-swap, and returns the new value. If `change` returns `None`,
    /// nothing is written. Standalone peers and edge replicas compare only with their own copy.
    async fn update<V: Into<Bytes>>(
        &self,
        key: &str,
        mut change: impl FnMut(Option<&[u8]>) -> Option<V>,
    ) -> Result<Option<Bytes>, DbError> {
        self.try_update(key, |old| {
            Ok(change(old.map(|it| &*it.value)).map_or(Update::Keep, Update::put))
        })
        .await
    }

    /// As [`Self::update`], but `change` can also delete the key, or fail without a write. Returns the value that was put, if any.
    async fn try_update<E: From<DbError>>(
        &self,
        key: &str,
        change: impl FnMut(Option<&Entry>) -> Result<Update, E>,
    ) -> Result<Option<Bytes>, E> {
        swap::update(self, key, change).await
    }

    /// Replaces a key's siblings with `merge(siblings)`, and returns the new value. Returns `None` if the key has no conflict.
    ///
    /// Disconnected nodes may merge the same siblings, and later each other's results, so prefer a union or maximum to a sum.
    async fn resolve<V: Into<Bytes>>(
        &self,
        key: &str,
        mut merge: impl FnMut(&[Entry]) -> V,
    ) -> Result<Option<Bytes>, DbError> {
        self.try_resolve(key, |old| Ok(Update::put(merge(old))))
            .await
    }

    /// As [`Self::resolve`], but `merge` can also keep the conflict, delete the key or fail.
    async fn try_resolve<E: From<DbError>>(
        &self,
        key: &str,
        merge: impl FnMut(&[Entry]) -> Result<Update, E>,
    ) -> Result<Option<Bytes>, E> {
        swap::resolve(self, key, merge).await
    }

    /// As [`Self::get`], for a value in JSON. Use [`Entry::json`] for the entries of listings,
    /// watches and siblings.
    async fn get_json<T: DeserializeOwned>(&self, key: &str) -> Result<Option<T>, DbError> {
        self.get(key).await?.as_ref().map(Entry::json).transpose()
    }

    /// Puts a value as JSON.
    async fn put_json(
        &self,
        key: &str,
        value: &(impl Serialize + ?Sized),
    ) -> Result<Written, DbError> {
        self.put(key, json::encode(value)?).await
    }

    /// As [`Self::update`], for a value in JSON.
    async fn update_json<T: Serialize + DeserializeOwned>(
        &self,
        key: &str,
        mut change: impl FnMut(Option<T>) -> Option<T>,
    ) -> Result<Option<T>, DbError> {
        let mut new = None;
        let update = self.try_update(key, |old| {
            new = change(old.map(Entry::json).transpose()?);
            new.as_ref().map_or(Ok(Update::Keep), Update::json)
        });
        update.await?;
        Ok(new)
    }

    /// Returns a counter's value, which is 0 before the first add. Fails if unrelated keys are
    /// stored below the counter's key.
    async fn counter(&self, key: &str) -> Result<i64, DbError>;

    /// Adds to a counter, or subtracts a negative amount. Adds on disconnected nodes all count. On a member, an add needs the write
    /// quorum. If [`Self::retry`] ends with [`ErrorKind::ConditionFailed`], nothing was added.
    async fn add(&self, key: &str, amount: i64) -> Result<Written, DbError>;

    /// Records a claim to a resource; [`Self::resolve_claims`] names the winner. Claiming again keeps the claimant's place.
    async fn claim(&self, resource: &str, claimant: &str) -> Result<Written, DbError> {
        let key = self.resolve_claims(resource).await?.key_for(claimant)?;
        self.batch([Op::put(key, Bytes::new())]).await
    }

    /// Reads the claims to a resource. The winner can change when the claim of a disconnected node arrives.
    async fn resolve_claims(&self, resource: &str) -> Result<Claims, DbError> {
        let mut claims = Claims::new(&resource.parse()?);
        for entry in self.list(resource).await? {
            claims.insert(entry.key)?;
        }
        Ok(claims)
    }

    /// Withdraws a claim, if it exists. The next claimant succeeds a withdrawn winner.
    async fn release_claim(&self, resource: &str, claimant: &str) -> Result<(), DbError> {
        let claims = self.resolve_claims(resource).await?;
        let ops: Vec<_> = claims.keys_of(claimant).map(Op::delete).collect();
        if !ops.is_empty() {
            self.batch(ops).await?;
        }
        Ok(())
    }

    /// Repeats the write that failed with [`ErrorKind::MaybeWritten`], so that it takes effect at
    /// most once. Success and [`ErrorKind::ConditionFailed`] are final; after any other error, the
    /// outcome is still unknown.
    async fn retry(&self, error: &DbError) -> Result<Written, DbError>;

    /// A handle whose writes wait for these acknowledgements.
    fn with_durability(&self, durability: Durability) -> Self;

    /// A handle whose reads and writes each wait this long for other nodes: 10 s by default, and at most 60 s. A write that may
    /// exist by then fails with [`ErrorKind::MaybeWritten`]. An update is several such calls, and an open watch has no deadline.
    fn with_deadline(&self, deadline: Duration) -> Self;

    /// A handle whose reads in a fleet check the set of holders with the other members, instead of relying on a lease.
    fn with_confirmed_reads(&self) -> Self;

    /// The system clock, or in a simulation the node's.
    fn now(&self) -> SystemTime;

    /// A random number below `end`, or 0 if `end` is 0. In a simulation, it depends only on the
    /// seed.
    fn random(&self, end: u64) -> u64;

    /// Waits on tokio's timer, or in a simulation in virtual time.
    async fn sleep(&self, duration: Duration);

    /// Returns the future's result, or drops it after `limit` and returns `None`.
    async fn timeout<T>(&self, limit: Duration, future: impl Future<Output = T>) -> Option<T> {
        match select(pin!(future), pin!(self.sleep(limit))).await {
            Either::Left((result, _)) => Some(result),
            Either::Right(_) => None,
        }
    }
}
