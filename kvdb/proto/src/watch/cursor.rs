//! Watch positions that are portable between replicas.
//!
//! Replicas merge blocks in different orders, so a revision means nothing elsewhere. A version vector does, but it grows with
//! every restart of a writer. A cursor therefore spells out only the entries of recent writers and leaves the rest to the token's
//! checksum. Another replica rewinds its own log until its remaining entries complete that checksum, which recovers the vector.
//! Missing entries can make that search fail, but cannot make it find another position.

use std::fmt;
use std::str::FromStr;

use crdt::internal::partition::MAX_PARTITIONS;
use crdt::{Dot, LogEntry, VersionVector, View};

use super::{Position, VvSum, WatchToken, WatchTokenError};
use crate::error::{ReadError, read_error};
use crate::limits::{MAX_CURSOR_WRITERS, WATCH_CURSOR_WINDOW};

/// A [`WatchToken`] with what another replica needs to resume from it: see `kvdb::Database::translate`.
///
/// As text the token, followed by `@<dots>_<dots>` if there are any, with periods between the dots. A watch across
/// partitions joins their cursors with `~`, and puts `m` before those that are in the middle of a batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WatchCursor {
    token: WatchToken,
    /// The last block of each recent writer at the token's position, except the token's own block.
    at: Vec<Dot>,
    /// As `at`, but at the later position whose values events may already have carried.
    seen: Vec<Dot>,
    /// For a watch across partitions, the position in each, if it has one.
    partitions: Vec<Option<WatchCursor>>,
    /// In a partition's cursor: the partition's last event did not end a batch.
    is_within_batch: bool,
}

const WITHIN_BATCH: &str = "m";

/// The length limit of a cursor's text, which must fit in a URL. The next two constants are generous estimates for a token and a dot.
const MAX_TEXT_BYTES: usize = 7_000;
const TOKEN_BYTES: usize = 90;
const DOT_BYTES: usize = 44;

/// The cursor of a watch across partitions. If it would be too long, it names fewer writers, which makes it less portable.
pub fn join_cursors(mut partitions: Vec<Option<WatchCursor>>) -> WatchCursor {
    let mut budget = MAX_TEXT_BYTES.saturating_sub(partitions.len() * TOKEN_BYTES) / DOT_BYTES;
    for dots in partitions
        .iter_mut()
        .flatten()
        .flat_map(|cursor| [&mut cursor.at, &mut cursor.seen])
    {
        dots.truncate(budget);
        budget -= dots.len();
    }
    // No single log position applies to all partitions, so use the start of the log, which skips no change.
    let start = WatchToken {
        at: Position::default(),
        seen: None,
    };
    WatchCursor {
        partitions,
        ..start.into()
    }
}

/// A bare token is usually portable only to a replica that merged concurrent writes in a similar order.
impl From<WatchToken> for WatchCursor {
    fn from(token: WatchToken) -> Self {
        Self {
            token,
            at: Vec::new(),
            seen: Vec::new(),
            partitions: Vec::new(),
            is_within_batch: false,
        }
    }
}

impl WatchCursor {
    /// The position on the replica that issued the cursor.
    #[must_use]
    pub fn token(&self) -> WatchToken {
        self.token
    }

    /// Blocks that a replica needs before it can resume from here.
    #[doc(hidden)]
    pub fn dots(&self) -> impl Iterator<Item = Dot> {
        self.at
            .iter()
            .chain(&self.seen)
            .copied()
            .chain(self.token.dot())
    }

    /// A token of the viewed replica that skips no change after this cursor. `latest` must be no newer than the view.
    #[doc(hidden)]
    pub fn translate<V: View>(
        &self,
        latest: Position,
        view: &V,
    ) -> Result<Option<WatchToken>, ReadError> {
        // The client may have seen values up to `seen`. If this replica lacks their blocks, it could never send the events that correct
        // them.
        if let Some((_, sum)) = self.token.seen
            && locate(view, latest, sum, &self.seen)?.is_none()
        {
            return Ok(None);
        }
        let writers: Vec<Dot> = self.at.iter().copied().chain(self.token.dot()).collect();
        let at = locate(view, latest, self.token.at.sum, &writers)?;
        Ok(at.map(|at| WatchToken {
            at,
            seen: (latest.revision > at.revision).then_some((latest.revision, latest.sum)),
        }))
    }

    /// Reverses [`join_cursors`]; empty for the cursor of one log.
    #[doc(hidden, alias = "internal")]
    pub fn partitions(&self) -> &[Option<WatchCursor>] {
        &self.partitions
    }

    /// Records in a partition's cursor whether the reader has only part of a batch, and returns the previous record. A watch that
    /// resumes must know that, or an event of another partition would end the batch.
    #[doc(hidden, alias = "internal")]
    pub fn replace_within_batch(&mut self, is_within_batch: bool) -> bool {
        std::mem::replace(&mut self.is_within_batch, is_within_batch)
    }
}

/// The last log position that lies within the version vector with this checksum and these entries. `None` unless the replica
/// covers that vector at `latest` and has kept its log since the position.
fn locate<V: View>(
    view: &V,
    latest: Position,
    wanted: VvSum,
    entries: &[Dot],
) -> Result<Option<Position>, ReadError> {
    let named: VersionVector = entries.iter().map(|dot| (dot.replica, dot.seq)).collect();
    let state = view.state().map_err(|error| read_error(&error))?;
    let merged = state.merged();
    if !merged.dominates(&named) {
        return Ok(None);
    }
    let mut revision = state.meta.revision;
    let mut sum = VvSum::of(&merged);
    // The checksum at `revision`, with the named entries in place of the local ones. It stops changing once it matches `wanted`.
    let mut candidate = named.iter().fold(sum, |sum, (replica, seq)| {
        sum.raised(&replica, merged.get(&replica), seq)
    });
    // Blocks of the named writers, up to `revision`, that are outside the vector.
    let mut excess = named
        .iter()
        .map(|(replica, seq)| merged.get(&replica) - seq)
        .fold(0, u64::saturating_add);
    let mut window = Vec::new();
    while revision > 0 {
        if window.is_empty() {
            window = log_window(view, 0, revision)?;
        }
        let Some(LogEntry { dot, .. }) = window
            .pop()
            .filter(|entry| entry.revision == revision && entry.names_block())
        else {
            return Ok(None);
        };
        if candidate == wanted && excess == 0 {
            return Ok((revision <= latest.revision).then_some(Position {
                revision,
                dot: Some(dot),
                sum,
            }));
        }
        match named.get(&dot.replica) {
            0 if candidate != wanted => candidate = candidate.without(&dot),
            seq if seq > 0 && dot.seq > seq => excess = excess.saturating_sub(1),
            _ if revision > latest.revision => return Ok(None),
            _ => {}
        }
        revision -= 1;
        sum = sum.without(&dot);
    }
    Ok((candidate == wanted).then(Position::default))
}

/// The log entries in `(after, end]`, at most the last [`WATCH_CURSOR_WINDOW`].
fn log_window<V: View>(view: &V, after: u64, end: u64) -> Result<Vec<LogEntry>, ReadError> {
    let log = view.log(after.max(end.saturating_sub(WATCH_CURSOR_WINDOW)) + 1);
    let entries = log.take_while(|entry| !entry.as_ref().is_ok_and(|entry| entry.revision > end));
    entries
        .map(|entry| entry.map_err(|error| read_error(&error)))
        .collect()
}

/// The writers of the log entries shortly before a revision.
#[derive(Debug, Clone, Default)]
pub struct RecentWriters {
    revision: u64,
    /// Newest first.
    entries: Vec<LastBlock>,
}

/// A writer's last block, and its place in the log.
#[derive(Debug, Clone, Copy)]
struct LastBlock {
    revision: u64,
    dot: Dot,
}

impl RecentWriters {
    /// The cursor for a token of the viewed replica. Reads only the log entries since the previous call.
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn cursor<V: View>(
        &mut self,
        token: WatchToken,
        view: &V,
    ) -> Result<WatchCursor, ReadError> {
        let mut at = self.advance(token.revision(), view)?;
        at.retain(|dot| Some(*dot) != token.dot());
        let seen = token
            .seen
            .map(|(revision, _)| self.clone().advance(revision, view))
            .transpose()?;
        Ok(WatchCursor {
            at,
            seen: seen.unwrap_or_default(),
            ..token.into()
        })
    }

    /// As [`Self::cursor`], but without reading the log. Returns `None` unless the token names the only block since the previous call.
    #[doc(hidden, alias = "internal")]
    pub fn next_cursor(&mut self, token: WatchToken) -> Option<WatchCursor> {
        let revision = token.revision();
        let is_next = token.seen.is_none() && revision.checked_sub(1) == Some(self.revision);
        let dot = token.dot().filter(|_| is_next)?;
        self.record(LastBlock { revision, dot });
        let mut at = self.move_to(revision);
        at.retain(|other| *other != dot);
        Some(WatchCursor { at, ..token.into() })
    }

    fn advance<V: View>(&mut self, revision: u64, view: &V) -> Result<Vec<Dot>, ReadError> {
        if revision < self.revision {
            *self = Self::default();
        }
        for entry in log_window(view, self.revision, revision)? {
            if entry.names_block() {
                self.record(LastBlock {
                    revision: entry.revision,
                    dot: entry.dot,
                });
            } else {
                // A snapshot may have advanced any writer.
                self.entries.clear();
            }
        }
        Ok(self.move_to(revision))
    }

    fn record(&mut self, block: LastBlock) {
        self.entries
            .retain(|known| known.dot.replica != block.dot.replica);
        self.entries.insert(0, block);
        self.entries.truncate(MAX_CURSOR_WRITERS);
    }

    /// Forgets the writers that are no longer recent at this revision, and returns the last blocks of the others.
    fn move_to(&mut self, revision: u64) -> Vec<Dot> {
        self.revision = revision;
        self.entries
            .retain(|entry| revision - entry.revision < WATCH_CURSOR_WINDOW);
        self.entries.iter().map(|entry| entry.dot).collect()
    }
}

impl fmt::Display for WatchCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.partitions.is_empty() {
            return self
                .partitions
                .iter()
                .enumerate()
                .try_for_each(|(index, cursor)| {
                    f.write_str(if index == 0 { "" } else { "~" })?;
                    cursor.as_ref().map_or(Ok(()), |it| it.fmt(f))
                });
        }
        if self.is_within_batch {
            f.write_str(WITHIN_BATCH)?;
        }
        if self.at.is_empty() && self.seen.is_empty() {
            return self.token.fmt(f);
        }
        let join = |dots: &[Dot]| {
            dots.iter()
                .map(Dot::to_string)
                .collect::<Vec<_>>()
                .join(".")
        };
        write!(f, "{}@{}_{}", self.token, join(&self.at), join(&self.seen))
    }
}

impl FromStr for WatchCursor {
    type Err = WatchTokenError;

    fn from_str(text: &str) -> Result<Self, WatchTokenError> {
        match text.matches('~').count() {
            0 => {}
            separators if separators >= MAX_PARTITIONS.into() => return Err(WatchTokenError),
            _ => {
                let parts = text
                    .split('~')
                    .map(|part| (!part.is_empty()).then(|| part.parse()).transpose());
                return parts.collect::<Result<_, _>>().map(join_cursors);
            }
        }
        let unmarked = text.strip_prefix(WITHIN_BATCH);
        let text = unmarked.unwrap_or(text);
        let (token, writers) = text.split_once('@').unwrap_or((text, "_"));
        let (at, seen) = writers.split_once('_').ok_or(WatchTokenError)?;
        // Excess dots stay in the last part, which then fails to parse.
        let dots = |text: &str| match text {
            "" => Ok(Vec::new()),
            _ => text
                .splitn(MAX_CURSOR_WRITERS, '.')
                .map(|dot| dot.parse().map_err(|_| WatchTokenError))
                .collect(),
        };
        Ok(Self {
            token: token.parse()?,
            at: dots(at)?,
            seen: dots(seen)?,
            partitions: Vec::new(),
            is_within_batch: unmarked.is_some(),
        })
    }
}
