//! Plans the undo of a file, which counts as one value. It ends its page, and the front end restores it by the rules of files.

use hoarder_proto::internal::files::{FileKey, LostFile, RestoreMode, Restored};
use kvdb::internal::trash::{
    CurrentValue, LossKind, TrashedValue, UndoChoice, UndoPlan, UndoStep, UndoValues,
};
use kvdb::{After, Database, Entry, Key, ListItem, ListOptions, ReadError, Selection};

use super::{SkipReason, Undo, Undone};
use crate::handle::CallError;
use crate::handle::trash::{LostValue, lost_parts};

/// The file that ends a page.
pub(super) struct PageFile {
    file: FileKey,
    /// The key by which the undo has reached it.
    part: Key,
}

/// The planned undo of a file.
#[derive(Debug)]
pub struct FileUndo {
    /// The versions to restore.
    pub lost: LostFile,
    /// How to restore them.
    pub mode: RestoreMode,
    /// The decision for the latest of those versions.
    step: Option<UndoStep>,
    /// The file as a dry run lists it.
    listed: Option<LostValue>,
    pub(super) is_incomplete: bool,
}

/// Ends a page before the first key that belongs to a file, and returns that file. The undo of one key also covers the file at that key.
/// If it names a chunk, it restores that chunk alone, which repairs a file after a stray write.
pub(super) fn split_off_file(selection: &Selection, values: &mut UndoValues) -> Option<PageFile> {
    let found = |file, part: &Key| PageFile {
        file,
        part: part.clone(),
    };
    let (end, file) = match selection {
        Selection::Key(key) => match FileKey::of_head(key) {
            Some(file) => (0, found(file, key)),
            None => return Some(found(FileKey::new(key.clone()).ok()?, key)),
        },
        Selection::Prefix(_) => {
            let mut chosen = values.chosen.iter().enumerate();
            chosen
                .find_map(|(at, lost)| Some((at, found(FileKey::of_part(&lost.key)?, &lost.key))))?
        }
    };
    values.chosen.truncate(end);
    let last = values.chosen.last().map(|lost| &lost.key);
    values.with_other_values.retain(|key| Some(key) <= last);
    Some(file)
}

/// A file's heads and chunks, and the bytes of its latest head.
#[derive(Default)]
struct LiveFile {
    parts: Vec<Entry>,
    latest: Option<Entry>,
}

impl LiveFile {
    /// Blocks the thread.
    fn read(copy: &Database, file: &FileKey) -> Result<Self, ReadError> {
        let end = file.end();
        let mut live = Self::default();
        let mut after = Some(After::Key(file.start()));
        while let Some(start) = after {
            let options = ListOptions::new(file.prefix()).keys_only();
            let page = copy.list(&options.after(start).limit(1_000))?;
            after = page.next;
            for item in page.items {
                match item {
                    ListItem::Entry(entry) if entry.key < end => live.parts.push(entry),
                    _ => after = None,
                }
            }
        }
        if let Some(head) = live.heads().max_by_key(|head| head.stamp) {
            live.latest = copy.get(&head.key)?;
        }
        Ok(live)
    }

    fn heads(&self) -> impl Iterator<Item = &Entry> {
        let parts = self.parts.iter();
        parts.filter(|part| FileKey::of_head(&part.key).is_some())
    }
}

/// Whether a head or a chunk belongs to the version with this head.
fn is_of_version(part: &Key, head: &Key) -> bool {
    part.as_str().starts_with(head.as_str())
}

impl PageFile {
    pub(super) fn end(&self) -> Key {
        self.file.end()
    }

    /// Chooses the versions, and adds their parts and those that they replace to `plan`.
    pub(super) async fn plan(
        self,
        copy: &Database,
        undo: &Undo,
        choice: UndoChoice,
        plan: &mut UndoPlan,
    ) -> Result<FileUndo, CallError> {
        let mut parts = lost_parts(copy, &self.file).await?;
        let is_head = |lost: &&TrashedValue| FileKey::of_head(&lost.key).is_some();
        let heads: Vec<_> = parts.iter().filter(is_head).cloned().collect();
        let choice = LostFile::choice_for(&self.part, &heads, choice);
        let mut file = FileUndo {
            lost: LostFile::choose(self.file.clone(), heads, choice),
            mode: RestoreMode {
                overwrite: undo.overwrite,
                is_dry_run: undo.is_dry_run,
            },
            step: None,
            listed: None,
            is_incomplete: false,
        };
        if parts.is_empty() {
            return Ok(file);
        }
        let reader = copy.clone();
        let live = kvdb::task::spawn_blocking(move || LiveFile::read(&reader, &self.file));
        let live = live.await.map_err(|_| ReadError::Closed)??;
        // A live version needs its lost chunks for a repair.
        let lost_heads = file.lost.heads.iter().map(|head| &head.key);
        let needed: Vec<_> = lost_heads.chain(live.heads().map(|it| &it.key)).collect();
        parts.retain(|part| needed.iter().any(|head| is_of_version(&part.key, head)));
        for part in &parts {
            plan.restore(part);
        }
        if let Some(head) = file.lost.heads.first() {
            let loaded = copy.choose_from_trash(head.key.clone().into(), choice, None, 1);
            let mut loaded = loaded.await?;
            file.is_incomplete = loaded.is_incomplete;
            let current = live.latest.as_ref().map(|latest| CurrentValue {
                stamp: latest.stamp,
                // `restore` compares the versions.
                is_equal: false,
            });
            let step = choice.step(head, current, undo.overwrite);
            let bytes = loaded.chosen.pop().and_then(|head| head.value);
            if step == UndoStep::Replace && live.latest.map(|it| it.value) != bytes {
                for part in &live.parts {
                    plan.replace(part, LossKind::Deleted);
                }
            }
            file.mode.overwrite &= matches!(step, UndoStep::Create | UndoStep::Replace);
            file.step = Some(step);
        }
        file.listed = file.listing(&parts);
        Ok(file)
    }
}

impl FileUndo {
    /// One entry for the file, with the length of the chunks that return.
    fn listing(&self, parts: &[TrashedValue]) -> Option<LostValue> {
        let head = self.lost.heads.first();
        let chunks = parts.iter().filter(|part| {
            head.is_none_or(|head| is_of_version(&part.key, &head.key) && part.key != head.key)
        });
        let mut listed = LostValue::from(head.or(parts.first())?.clone());
        listed.key = self.lost.file.key().clone();
        listed.len = chunks.map(|chunk| chunk.len).fold(0, u32::saturating_add);
        listed.value = None;
        Some(listed)
    }
}

impl Undone {
    /// Counts a file.
    #[doc(hidden, alias = "internal")]
    pub fn record_file(&mut self, file: &FileUndo, restored: Restored) {
        let key = file.lost.file.key().clone();
        if file.lost.has_other_versions || restored == Restored::WrittenInPart {
            self.other_values.push(key.clone());
        }
        match restored {
            Restored::NothingLost => {}
            Restored::Written | Restored::WrittenInPart if file.mode.is_dry_run => {
                self.would_restore.extend(file.listed.clone());
            }
            Restored::Written | Restored::WrittenInPart => self.restored += 1,
            Restored::Unchanged => self.unchanged += 1,
            Restored::HasVersion => match file.step {
                Some(UndoStep::Keep) => self.unchanged += 1,
                Some(UndoStep::TooNew) => self.skip(key, SkipReason::TooNew),
                _ => self.skip(key, SkipReason::HasValue),
            },
            Restored::Changed => self.skip(key, SkipReason::Changed),
            Restored::NotWhole => self.skip(key, SkipReason::ValueMissing),
        }
    }
}
