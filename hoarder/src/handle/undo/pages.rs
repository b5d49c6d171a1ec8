//! Turns values from the trash into conditional puts.
//!
//! **The rule.** An undo puts a value back if its key is absent, or with `overwrite` if the key still has the winner that the undo has
//! read. It skips every other key, and deletes none. The front end sends the puts through its ordinary write path.
//! In the undo of one change, the puts of a page, or of an entity in it, are one batch, so that no reader sees a part of what a batch removed.
//!
//! Before its first write, an undo plans all its pages once, to protect the values that it needs and to measure those that it replaces.

use std::collections::BTreeMap;

use kvdb::internal::trash::{
    CurrentValue, LossKind, TrashedValue, UndoChoice, UndoId, UndoPlan, UndoProtection, UndoStep,
    UndoValues,
};
use kvdb::{Batch, Database, Key, Op, ReadError, Selection};

use super::file::{FileUndo, split_off_file};
use super::{SkipReason, Undo, Undone};
use crate::handle::trash::MAX_TRASH_PAGE;
use crate::handle::{CallError, Handle};
use crate::parts::Parts;
use crate::{WriteOptions, new_request};

/// One page of an undo, before its writes. Keep it until those have ended.
#[derive(Debug, Default)]
pub struct UndoPage {
    /// The keys of each batch in `puts`.
    pub keys: Vec<Vec<Key>>,
    /// Batches of conditional puts.
    pub puts: Vec<Batch>,
    /// The file to restore after those puts.
    pub file: Option<FileUndo>,
    /// The result for the keys that get no write.
    pub undone: Undone,
    /// `None` on the last page.
    pub next: Option<Key>,
    plan: UndoPlan,
    /// The partition; `None` for an empty page.
    copy: Option<Database>,
    protections: Vec<UndoProtection>,
}

impl UndoPage {
    /// Reads the current value of each key, and so blocks.
    fn plan(
        copy: &Database,
        parts: &Parts,
        values: UndoValues,
        undo: &Undo,
        choice: UndoChoice,
    ) -> Result<Self, ReadError> {
        let mut page = Self::default();
        page.undone.other_values = values.with_other_values;
        for mut chosen in values.chosen {
            let key = chosen.key.clone();
            page.next = Some(key.clone());
            let Some(value) = chosen.value.take() else {
                page.undone.skip(key, SkipReason::ValueMissing);
                continue;
            };
            let winner = copy.get(&key)?;
            let current = winner.as_ref().map(|winner| CurrentValue {
                stamp: winner.stamp,
                is_equal: winner.value == value && winner.expiry.is_none(),
            });
            // The trash lacks the value that replaced this one, for example because it had an expiry.
            page.undone.incomplete |= winner.is_none()
                && chosen.kind == LossKind::Replaced
                && matches!(choice, UndoChoice::Last | UndoChoice::LastSince(_));
            match choice.step(&chosen, current, undo.overwrite) {
                UndoStep::Keep => page.undone.unchanged += 1,
                UndoStep::HasValue => page.undone.skip(key, SkipReason::HasValue),
                UndoStep::TooNew => page.undone.skip(key, SkipReason::TooNew),
                UndoStep::Create | UndoStep::Replace => {
                    let put = Op::put(key, value);
                    let put = match winner {
                        None => put.if_absent(),
                        Some(winner) => {
                            page.plan.replace(&winner, LossKind::Replaced);
                            put.if_match(winner.dot).seen([winner.dot])
                        }
                    };
                    page.add(chosen, put, undo, parts);
                }
            }
        }
        Ok(page)
    }

    fn add(&mut self, chosen: TrashedValue, put: Op, undo: &Undo, parts: &Parts) {
        self.plan.restore(&chosen);
        if undo.is_dry_run {
            self.undone.would_restore.push(chosen.into());
        } else if undo.change.is_some()
            && let Some(keys) = self.keys.last_mut()
            && parts
                .of_keys(keys.last().into_iter().chain([&chosen.key]))
                .is_ok()
            && let Some(batch) = self.puts.pop()
        {
            keys.push(chosen.key);
            self.puts.push(batch.op(put));
        } else {
            self.keys.push(vec![chosen.key]);
            self.puts.push(put.into());
        }
    }
}

impl Handle<'_> {
    /// Plans the next page of an undo.
    ///
    /// # Errors
    /// The node has no trash, a prefix has neither a time nor a change, the trash cannot hold the replaced values, or a read fails.
    pub async fn undo_page(
        &self,
        undo: &Undo,
        options: WriteOptions,
    ) -> Result<UndoPage, CallError> {
        self.all.check_trash()?;
        let choice = undo.choice()?;
        let barrier = self.barrier(&options, false)?;
        let mut protections = self.protect(undo, choice).await?;
        let mut page = self.plan_page(undo, choice).await?;
        if page.next.is_some() && !undo.is_dry_run {
            (protections.iter_mut()).for_each(UndoProtection::expect_next_page);
        }
        page.protections = protections;
        let node = &self.all.copies.node;
        // Only these puts replace values.
        if undo.overwrite {
            let puts = page.puts.into_iter();
            page.puts = puts.map(|batch| node.as_one_change(batch)).collect();
        }
        // These values may come from an earlier undo that timed out before other nodes had them.
        if page.undone.unchanged > 0
            && !undo.is_dry_run
            && let Some((barrier, copy)) = barrier.zip(page.copy.as_ref())
        {
            (barrier.confirm(copy, node.peer_id(), None, new_request())).await?;
        }
        Ok(page)
    }

    /// Protects the values of the remaining pages, and frees the space for those that they replace.
    async fn protect(
        &self,
        undo: &Undo,
        choice: UndoChoice,
    ) -> Result<Vec<UndoProtection>, CallError> {
        if undo.is_dry_run && (undo.after.is_some() || undo.force || !undo.overwrite) {
            return Ok(Vec::new());
        }
        let copies = self.local(&undo.selection).await?;
        let selection = undo.selection.clone();
        let id = UndoId { selection, choice };
        if undo.after.is_some() {
            let resumed = copies.iter().map(|copy| copy.resume_undo(&id));
            if let Some(protections) = resumed.collect::<Result<_, _>>()? {
                return Ok(protections);
            }
        }
        let mut plans = BTreeMap::<_, UndoPlan>::new();
        let mut rest = undo.clone();
        loop {
            let page = self.plan_page(&rest, choice).await?;
            if let Some(copy) = page.copy {
                plans.entry(copy.id()).or_default().include(page.plan);
            }
            rest.after = page.next;
            if rest.after.is_none() {
                break;
            }
        }
        let mut protections = Vec::new();
        for copy in &copies {
            let plan = plans.remove(&copy.id()).unwrap_or_default();
            protections.push(copy.protect_undo(id.clone(), plan)?);
        }
        let replacing = || (copies.iter().zip(&protections)).filter(|(_, it)| it.replaces());
        for (copy, protection) in replacing() {
            match copy.check_undo_capacity().await? {
                Ok(()) => {}
                Err(_) if undo.force => protection.discard_replaced(),
                Err(sizes) => return Err(CallError::TrashTooSmall(sizes)),
            }
        }
        for (copy, _) in replacing() {
            if !undo.is_dry_run {
                copy.free_space_for_undos().await?;
            }
        }
        Ok(protections)
    }

    /// Takes the partitions in turn, and [`Undo::after`] shows which one it has reached.
    async fn plan_page(&self, undo: &Undo, choice: UndoChoice) -> Result<UndoPage, CallError> {
        let parts = self.parts()?;
        let mut after = undo.after.clone();
        let mut is_incomplete = false;
        let reached = after.as_ref().map(|key| parts.of_key(key));
        let remaining = parts.of(&undo.selection).iter();
        for part in remaining.skip_while(|part| reached.is_some_and(|name| name != *part)) {
            let copy = self.all.copies.open(part).await?;
            let selection = undo.selection.clone();
            let values = copy.choose_from_trash(selection, choice, after.take(), MAX_TRASH_PAGE);
            let mut values = values.await?;
            let file = split_off_file(&undo.selection, &mut values);
            is_incomplete |= values.is_incomplete;
            if values.chosen.is_empty() && file.is_none() {
                continue;
            }
            let options = undo.clone();
            let reader = copy.clone();
            let layout = parts.clone();
            let plan = move || UndoPage::plan(&reader, &layout, values, &options, choice);
            let planned = kvdb::task::spawn_blocking(plan).await;
            let mut page = planned.map_err(|_| ReadError::Closed)??;
            if let Some(file) = file {
                page.next = Some(file.end());
                let file = file.plan(&copy, undo, choice, &mut page.plan).await?;
                is_incomplete |= file.is_incomplete;
                page.file = Some(file);
            }
            let is_prefix = matches!(undo.selection, Selection::Prefix(_));
            page.next = page.next.filter(|_| is_prefix);
            page.undone.incomplete |= is_incomplete;
            page.copy = Some(copy);
            return Ok(page);
        }
        let mut last = UndoPage::default();
        last.undone.incomplete = is_incomplete;
        Ok(last)
    }
}
