//! Ends a join in one commit: the switch, and the blocks that remove the surplus values which it brings together.
//!
//! Only a comparison of both sides reveals those values. With two commits, a crash between them
//! would leave the values in place.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::data::{
    BlockHash, Dot, Expiry, Key, KeyRange, RequestId, Row, Stamp, VersionVector, WallTime,
};
use crate::interface::store::{ReplicaState, Staged, StoredBlock};
use crate::interface::{LogEntry, Order, Projection, RequestRecord, SnapshotWrite, Step, View};
use crate::merge::{Env, Replica};
use crate::transfer::mirror::{Mirror, MirrorError};
use crate::transfer::snapshot::{Joined, SnapshotHead, SnapshotJoin};

/// A join whose last piece is ready.
#[derive(Debug)]
pub struct LastPiece {
    /// The join.
    pub join: SnapshotJoin,
    /// The state after the join.
    pub joined: Joined,
    /// The last piece's writes.
    pub writes: Vec<SnapshotWrite>,
}

impl Replica {
    /// The steps for the last piece of a join. Commit them together. The second also merges the blocks that waited for the snapshot.
    ///
    /// # Errors
    /// The view cannot be read; the replica must then be dropped.
    #[doc(hidden, alias = "internal")]
    pub fn switch_steps<V: View>(
        &mut self,
        last: LastPiece,
        is_watched: bool,
        env: &mut Env<'_>,
        view: &V,
    ) -> Result<[Step; 2], V::Error> {
        let LastPiece {
            mut join,
            joined,
            writes,
        } = last;
        let mut after = Switched {
            before: view,
            patched: BTreeMap::new(),
            entry: LogEntry::switch(self.meta().revision + 1),
            keeps_history: !joined.replaces,
            is_in_place: join.is_in_place(),
        };
        for write in &writes {
            if let SnapshotWrite::Patch(rows) = write {
                after.patched.extend(
                    rows.iter()
                        .map(|patch| (patch.key.clone(), patch.row.clone())),
                );
            }
        }
        // Request records outlast a replacement, and may name blocks that it discards.
        let kept = if joined.replaces {
            VersionVector::default()
        } else {
            self.vv()
        };
        let mut switch = self.switch(joined, writes);
        if after.is_in_place {
            switch.patch_live_rows();
        }
        self.reissues.findings = std::mem::take(&mut join.reissues.findings);
        let mut turn = self.begin();
        if is_watched {
            turn = turn.watched(env.now);
        }
        self.order_joined(std::mem::take(&mut join.order), &after, &mut turn)?;
        if after.keeps_history {
            self.release(&after, &mut turn)?;
        }
        self.remove_duplicates(&join.into_duplicates(&kept), env, &after, &mut turn)?;
        Ok([switch, self.finish(turn)])
    }

    /// Starts to join a complete mirror, in place if its differences take at most `max_bytes`.
    ///
    /// # Errors
    /// The view cannot be read.
    #[doc(hidden, alias = "internal")]
    pub fn join_mirror<V: View>(
        &self,
        mirror: &Mirror<'_, V>,
        head: SnapshotHead,
        max_bytes: u64,
    ) -> Result<SnapshotJoin, MirrorError<V::Error>> {
        let is_in_place = mirror.fits_in_place(&head, self.meta(), max_bytes)?;
        Ok(SnapshotJoin::of_mirror(
            self.database(),
            self.meta().revision,
            head,
            mirror.goal,
            is_in_place,
        ))
    }
}

/// A view of the rows, blocks and log as they will be after the uncommitted switch. Scans, the
/// state and the staging area still show the data from before it.
struct Switched<'a, V> {
    before: &'a V,
    patched: BTreeMap<Key, Row>,
    entry: LogEntry,
    keeps_history: bool,
    is_in_place: bool,
}

impl<V: View> View for Switched<'_, V> {
    type Error = V::Error;

    fn row(&self, key: &Key) -> Result<Row, V::Error> {
        match self.patched.get(key) {
            Some(row) => Ok(row.clone()),
            None if self.is_in_place => self.before.row(key),
            None => self.built(key),
        }
    }

    fn is_corruption(error: &V::Error) -> bool {
        V::is_corruption(error)
    }

    fn value(&self, key: &Key, dot: &Dot) -> Result<Option<Bytes>, V::Error> {
        let built = if self.is_in_place {
            let mut siblings = self.patched.get(key).into_iter().flat_map(Row::siblings);
            siblings
                .find(|it| it.dot == *dot)
                .and_then(|it| it.value.clone())
        } else {
            self.before.built_value(key, dot)?
        };
        match built {
            // The join's last step, which copies the value, is not committed yet.
            None => self.before.value(key, dot),
            built => Ok(built),
        }
    }

    fn block_hash(&self, dot: &Dot) -> Result<Option<BlockHash>, V::Error> {
        if self.keeps_history {
            self.before.block_hash(dot)
        } else {
            Ok(None)
        }
    }

    fn block(&self, dot: &Dot) -> Result<Option<StoredBlock>, V::Error> {
        if self.keeps_history {
            self.before.block(dot)
        } else {
            Ok(None)
        }
    }

    fn log(&self, from: u64) -> impl Iterator<Item = Result<LogEntry, V::Error>> {
        let kept = self.before.log(from).take_while(|_| self.keeps_history);
        kept.chain((from <= self.entry.revision).then_some(Ok(self.entry)))
    }

    fn scan(
        &self,
        range: KeyRange,
        order: Order,
        projection: Projection,
    ) -> impl Iterator<Item = Result<(Key, Row), V::Error>> {
        self.before.scan(range, order, projection)
    }

    fn expired(&self, until: WallTime) -> impl Iterator<Item = Result<(Expiry, Key), V::Error>> {
        self.before.expired(until)
    }

    fn state(&self) -> Result<ReplicaState, V::Error> {
        self.before.state()
    }

    fn request(&self, request: &RequestId) -> Result<Option<RequestRecord>, V::Error> {
        self.before.request(request)
    }

    fn requests(
        &self,
        after: Option<RequestId>,
    ) -> impl Iterator<Item = Result<(RequestId, RequestRecord), V::Error>> {
        self.before.requests(after)
    }

    fn oldest_requests(&self) -> impl Iterator<Item = Result<(Stamp, RequestId), V::Error>> {
        self.before.oldest_requests()
    }

    fn staged(&self) -> Result<Option<Staged>, V::Error> {
        self.before.staged()
    }

    fn staged_chunk(&self, index: u64) -> Result<Option<(Bytes, Bytes)>, V::Error> {
        self.before.staged_chunk(index)
    }

    fn built(&self, key: &Key) -> Result<Row, V::Error> {
        self.before.built(key)
    }
}
