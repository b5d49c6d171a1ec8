//! Garbage collection of blob files within the free space.
//!
//! A compaction moves the live values out of the oldest files, and needs space for them until it ends. A full disk therefore
//! takes several compactions, each of a few files.

use std::sync::atomic::Ordering::Relaxed;

use kvdb_proto::engine::internal::Space;
use kvdb_proto::format::layout::Family;
use kvdb_proto::limits::{DROP_PIECE_BYTES, MAX_BLOB_GARBAGE_PERCENT};

use super::error::{Failure, FailureKind, StoreError};
use super::reclaim::{Rewrite, SMALL_FILES, key_range};
use super::{RocksStore, files};

/// The fraction of the files from which background compactions move values, if the disk has space for that.
const BACKGROUND_CUTOFF: f64 = 0.25;

impl RocksStore {
    /// Lets background compactions move values only while that cannot make the disk short of space.
    pub(super) fn adapt_blob_collection(&self, space: Space) -> Result<(), StoreError> {
        let Some(_one) = self.0.reclaiming.try_lock() else {
            return Ok(());
        };
        let (live, _) = self.blob_bytes()?;
        let fits = live > 0 && (space.reserve == 0 || space.free > live / 2 + 2 * space.reserve);
        let collects = fits && !self.has_corruption();
        if self.0.collects_blobs.swap(collects, Relaxed) != collects {
            self.set_blob_cutoff(self.background_cutoff())?;
        }
        Ok(())
    }

    fn background_cutoff(&self) -> f64 {
        if self.0.collects_blobs.load(Relaxed) {
            BACKGROUND_CUTOFF
        } else {
            0.0
        }
    }

    fn set_blob_cutoff(&self, cutoff: f64) -> Result<(), StoreError> {
        let inner = &self.0.inner;
        let cutoff = cutoff.to_string();
        let option = [("blob_garbage_collection_age_cutoff", cutoff.as_str())];
        Ok(inner
            .rocks()
            .set_options_cf(inner.family(Family::Values), &option)?)
    }

    /// Runs a compaction that moves the values of this fraction of the files.
    pub(super) fn with_blob_cutoff(
        &self,
        cutoff: f64,
        compact: impl FnOnce(),
    ) -> Result<(), StoreError> {
        let cutoff = if self.has_corruption() { 0.0 } else { cutoff };
        // Skip the option changes if possible, because each one makes RocksDB write an options file.
        if cutoff == 0.0 && self.background_cutoff() == 0.0 {
            compact();
            return Ok(());
        }
        let result = self.set_blob_cutoff(cutoff).map(|()| compact());
        self.set_blob_cutoff(self.background_cutoff()).and(result)
    }

    /// Rewrites the blob files if much of them is garbage. Databases share these files.
    pub(super) fn collect_blobs(&self) -> Result<(), StoreError> {
        let (live, _) = self.blob_bytes()?;
        self.collect_blobs_above(
            (live / 100 * MAX_BLOB_GARBAGE_PERCENT).max(DROP_PIECE_BYTES as u64),
        )
    }

    /// Removes the garbage if it exceeds this many bytes and the disk has space for that.
    pub(super) fn collect_blobs_above(&self, tolerated: u64) -> Result<(), StoreError> {
        let (_, garbage) = self.blob_bytes()?;
        if garbage <= tolerated || self.has_corruption() {
            return Ok(());
        }
        let last = files::blobs(&self.0.inner)?
            .into_iter()
            .rfind(|it| it.garbage > 0);
        match self.rewrite_blobs_through(last.map_or(0, |it| it.number)) {
            // Not an error here, because the health monitor reports the full disk.
            Err(StoreError::RocksDb(error)) if error.kind == FailureKind::NoSpace => {
                tracing::debug!(%error, garbage, "cannot reclaim deleted values");
                Ok(())
            }
            rewritten => rewritten,
        }
    }

    /// Rewrites the blob files if they are mostly garbage, as after overwrites or a removal that a reader delayed. Under constant
    /// writes, this threshold at most doubles the bytes written.
    pub(crate) fn limit_blob_garbage(&self) -> Result<(), StoreError> {
        let _one = self.0.reclaiming.lock();
        self.apply_large_deletes()?;
        let (live, _) = self.blob_bytes()?;
        self.collect_blobs_above(live.max(DROP_PIECE_BYTES as u64))
    }

    /// Merges small blob files. RocksDB only rewrites blob files from the oldest on, so a merge moves all values, and waits until there are
    /// enough small files to justify that cost.
    pub(super) fn merge_small_blobs(&self) -> Result<(), StoreError> {
        let _one = self.0.reclaiming.lock();
        let space = self.space()?;
        let (live, _) = self.blob_bytes()?;
        // The size of new files was fixed at opening, and the disk may have grown since.
        let mut at_opening = space;
        at_opening.reserve = self.reserve();
        let limit = at_opening.step() / SMALL_FILES as u64;
        let files = files::blobs(&self.0.inner)?;
        let small = files.iter().filter(|it| it.live() < limit).count() as u64;
        if small >= SMALL_FILES as u64 + live / limit
            && live <= space.for_rewrites()
            && !self.has_corruption()
        {
            self.check_values()?;
            self.rewrite_blobs()?;
        }
        Ok(())
    }

    /// Moves every live blob of the store into new files.
    pub(super) fn rewrite_blobs(&self) -> Result<(), StoreError> {
        let last = files::blobs(&self.0.inner)?.pop();
        self.rewrite_blobs_through(last.map_or(0, |it| it.number))
    }

    /// Rewrites the blob files up to number `last`, in steps that fit the free space. Success does not prove that the old files are gone,
    /// so a purge checks that itself.
    fn rewrite_blobs_through(&self, last: u64) -> Result<(), StoreError> {
        let mut previous = None;
        loop {
            let files = files::blobs(&self.0.inner)?;
            // Stop if the oldest file has survived its compaction, which means that the store is shutting down or has failed.
            let Some(oldest) = files
                .first()
                .filter(|file| file.number <= last && previous != Some(file.number))
            else {
                return Ok(());
            };
            previous = Some(oldest.number);
            let space = self.space()?;
            if space.reserve > 0 && space.free < 2 * oldest.live() {
                return Err(StoreError::RocksDb(Failure {
                    kind: FailureKind::NoSpace,
                    cause: format!(
                        "no space to rewrite a blob file; {} bytes must be free",
                        2 * oldest.live()
                    ),
                }));
            }
            let mut moved = 0;
            let fitting = files.iter().take_while(|file| {
                moved += file.live();
                file.number <= last && moved <= space.for_rewrites()
            });
            // RocksDB rounds the number of files down.
            #[expect(clippy::cast_precision_loss, reason = "numbers of files are small")]
            let cutoff = (fitting.count().max(1) as f64 + 0.5) / files.len() as f64;
            self.rewrite(
                Family::Values,
                key_range(0..u32::MAX),
                Rewrite::Blobs(cutoff.min(1.0)),
            )?;
        }
    }

    /// The live and the garbage bytes in blob files.
    pub(super) fn blob_bytes(&self) -> Result<(u64, u64), StoreError> {
        let property = |name| self.0.inner.property(Family::Values, name);
        let garbage = property("rocksdb.live-blob-file-garbage-size")?;
        Ok((
            property("rocksdb.live-blob-file-size")?.saturating_sub(garbage),
            garbage,
        ))
    }
}
