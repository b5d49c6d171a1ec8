//! Interleaves the partitions' watches. The cursor is the list of their cursors, and a reset of one restarts all.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::future::try_join_all;
use futures::stream::{self, FuturesUnordered, StreamExt as _, StreamFuture, TryStreamExt as _};
use kvdb::{WatchChange, WatchCursor, WatchFrom, WatchOptions};
use kvdb_proto::watch::internal::join_cursors;

use crate::parts::Parts;
use crate::read::{
    FailureKind, Only, ReadFailure, ReadStream, Reader, Served, Update, WatchUpdate, complete,
};

type Updates = Served<ReadStream<Served<Update>>>;
/// One partition's updates.
type Part = ReadStream<PartUpdate>;

/// An update, with the index of its partition.
struct PartUpdate {
    index: usize,
    served: Served<Update>,
}

fn too_old() -> ReadFailure {
    FailureKind::TooOld
        .because("the cursor does not have a position for each watched partition; list again")
}

fn ended() -> ReadFailure {
    FailureKind::Interrupted.because("the watch of a partition has ended")
}

/// Removes the marks that [`WideWatch::cursor`] has set, and returns their partitions.
fn take_within_batch(cursors: &mut [Option<WatchCursor>]) -> BTreeSet<usize> {
    let mut partitions = BTreeSet::new();
    for (index, cursor) in cursors.iter_mut().enumerate() {
        if let Some(cursor) = cursor
            && cursor.replace_within_batch(false)
        {
            partitions.insert(index);
        }
    }
    partitions
}

impl Reader {
    pub(in crate::read) async fn watch_routed(
        &self,
        parts: Parts,
        mut options: WatchOptions,
        resume: Option<WatchCursor>,
        only: Only,
    ) -> Result<Updates, ReadFailure> {
        let mut cursors = resume
            .as_ref()
            .map_or(&[][..], WatchCursor::partitions)
            .to_vec();
        let within_batch = take_within_batch(&mut cursors);
        if !cursors.is_empty() && (parts.layout.is_none() || parts.all().len() != cursors.len()) {
            return Err(too_old());
        }
        let name = match (&only, parts.of_prefix(&options.prefix)) {
            (Only::Key(key), _) => parts.of_key(key),
            (_, [name]) => name,
            _ => {
                let has_token = matches!(options.from, WatchFrom::Token(_));
                if (has_token || resume.is_some())
                    && (cursors.is_empty() || cursors.contains(&None))
                {
                    return Err(too_old());
                }
                if has_token {
                    options.from = WatchFrom::Now;
                }
                return WideWatch::open(self.clone(), parts, options, cursors, within_batch).await;
            }
        };
        let resume = match parts.all().iter().zip(cursors).find(|(it, _)| *it == name) {
            Some((_, own)) => Some(own.ok_or_else(too_old)?),
            None => resume,
        };
        self.one(&parts, name)
            .await?
            .watch_plain(options, resume, only)
            .await
    }
}

struct WideWatch {
    reader: Reader,
    parts: Parts,
    options: WatchOptions,
    cursors: Vec<Option<WatchCursor>>,
    active: FuturesUnordered<StreamFuture<Part>>,
    /// During the initial listing, the partitions that have finished theirs. Their changes wait for the others.
    listed: Option<Vec<Part>>,
    /// The partitions whose last event did not end a batch. Events of others interleave with theirs.
    within_batch: BTreeSet<usize>,
}

impl WideWatch {
    async fn open(
        reader: Reader,
        parts: Parts,
        options: WatchOptions,
        cursors: Vec<Option<WatchCursor>>,
        within_batch: BTreeSet<usize>,
    ) -> Result<Updates, ReadFailure> {
        let mut watch = Self {
            reader,
            parts,
            options,
            cursors,
            active: FuturesUnordered::new(),
            listed: None,
            within_batch,
        };
        let first = watch.start(None).await?;
        let rest = stream::try_unfold(watch, |mut watch| async {
            Ok(Some((watch.next().await?, watch)))
        });
        Ok(first
            .with(())
            .map(|()| stream::iter([Ok(first)]).chain(rest).boxed()))
    }

    /// Opens every partition, at its cursor if there are any, and reports the position with this change.
    async fn start(&mut self, change: Option<WatchChange>) -> Result<Served<Update>, ReadFailure> {
        self.active.clear();
        self.listed =
            (self.cursors.is_empty() && self.options.from == WatchFrom::List).then(Vec::new);
        let mut cursors = std::mem::take(&mut self.cursors).into_iter();
        let mut opening = Vec::new();
        let only = Only::Partition(Arc::default());
        for reader in self.reader.all(&self.parts).await? {
            let only = only.clone();
            let options = self.options.clone();
            let resume = cursors.next().flatten();
            opening.push(async move {
                let mut updates = reader.watch_plain(options, resume.clone(), only).await?;
                let position = updates
                    .value
                    .try_next()
                    .await?
                    .ok_or_else(ended)?
                    .value
                    .event;
                // A watch begins with its position, unless its holder has already failed.
                if position.change.is_some() {
                    return Err(ended());
                }
                Ok(updates.map(|it| (position.cursor.or(resume), it)))
            });
        }
        let parts = try_join_all(opening).await?;
        Ok(self.reader.combined(parts).map(|parts| {
            for (index, (cursor, updates)) in parts.into_iter().enumerate() {
                self.cursors.push(cursor);
                let part = updates.map_ok(move |served| PartUpdate { index, served });
                self.active.push(part.boxed().into_future());
            }
            complete(WatchUpdate {
                change,
                expiry: None,
                cursor: self.cursor(),
            })
        }))
    }

    fn cursor(&self) -> Option<WatchCursor> {
        if self.listed.is_some() {
            return None;
        }
        let mut cursors = self.cursors.clone();
        for index in &self.within_batch {
            if let Some(Some(cursor)) = cursors.get_mut(*index) {
                cursor.replace_within_batch(true);
            }
        }
        Some(join_cursors(cursors))
    }

    async fn next(&mut self) -> Result<Served<Update>, ReadFailure> {
        loop {
            let (next, part) = self.active.next().await.ok_or_else(ended)?;
            let PartUpdate { index, mut served } = next.ok_or_else(ended)??;
            let update = &mut served.value.event;
            if update.change.is_some() {
                if served.value.ends_batch {
                    self.within_batch.remove(&index);
                } else {
                    self.within_batch.insert(index);
                }
            }
            let mut has_moved = false;
            if let (Some(new), Some(old)) = (update.cursor.take(), self.cursors.get_mut(index)) {
                has_moved = old.as_ref() != Some(&new);
                *old = Some(new);
            }
            match (&update.change, &mut self.listed) {
                (Some(WatchChange::Reset), _) => {
                    drop(part);
                    self.cursors.clear();
                    self.within_batch.clear();
                    return Box::pin(self.start(Some(WatchChange::Reset))).await;
                }
                (Some(WatchChange::Listed), Some(listed)) => {
                    listed.push(part);
                    if !self.active.is_empty() {
                        continue;
                    }
                    self.active.extend(
                        self.listed
                            .take()
                            .into_iter()
                            .flatten()
                            .map(Part::into_future),
                    );
                }
                _ => self.active.push(part.into_future()),
            }
            // Forward the keep-alives of the first partition only.
            if update.change.is_some() || has_moved || index == 0 || self.listed.is_some() {
                update.cursor = self.cursor();
                served.value.ends_batch = self.within_batch.is_empty() && self.listed.is_none();
                return Ok(served);
            }
        }
    }
}
