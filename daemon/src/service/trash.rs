//! The trash and undo. Every operation needs the scope `admin`, because `read` does not cover values that were deleted weeks ago.
//! An undo also needs `write`, like any put.

use std::time::{SystemTime, UNIX_EPOCH};

use crdt::WallTime;
use hoarder::internal::NoTrash;
use hoarder::internal::files::restore;
use hoarder::{LostValue, Undone};
use kvdb::internal::trash::TrashPosition;
use kvdb::{DatabaseName, Key, Selection};
use kvdb_client::api;
use kvdb_client::problem::Outcome;

use super::auth::Caller;
use super::backend::Service;
use super::budget::Resource;
use super::file_store::CallerFiles;
use super::grant::Target;
use super::write::{IndependentWrite, Write};
use crate::config::Scope;
use crate::encoding::Encoding;
use crate::problem::{Code, Problem};

pub(crate) use hoarder::internal::{MAX_TRASH_PAGE, TrashQuery, Undo};
pub(crate) use hoarder::{Since, UndoOptions};

fn authorize<'a>(
    caller: &'a Caller,
    name: &DatabaseName,
    selection: &Selection,
) -> Result<&'a Service, Problem> {
    let target = match selection {
        Selection::Key(key) => Target::Key(key),
        Selection::Prefix(prefix) => Target::Prefix(prefix),
    };
    caller.authorize_in(Scope::Admin, name, target)
}

/// The size of the node's trash; `None` if it has none.
pub(super) async fn status(service: &Service) -> Result<Option<api::TrashStatus>, Problem> {
    let usage = service.with_node(|node| node.trash_usage()).await?;
    Ok(usage.map(|usage| {
        let mut status = api::TrashStatus::default();
        status.available_bytes = usage.available_bytes;
        status.bytes = usage.bytes;
        status.entries = usage.entries;
        status.limit_bytes = usage.limit_bytes;
        status.oldest_ms = usage.oldest.map(|time| time.0);
        status
    }))
}

pub(crate) async fn list(
    caller: &Caller,
    name: &DatabaseName,
    query: &TrashQuery,
) -> Result<api::TrashPage, Problem> {
    let service = authorize(caller, name, &query.selection)?;
    let _slot = caller.slot(Resource::Listings).await?;
    let found = service.database(name).trash_page(query).await;
    let found = found.map_err(|error| service.problem(name, error))?;
    let removers = found.entries.iter().filter_map(|lost| lost.remover);
    let names = super::authors::names(&service.kvdb, name, removers.collect()).await;
    let mut page = api::TrashPage::default();
    for lost in &found.entries {
        let mut record = describe(lost, query.loads_values);
        record.remover_name = lost.remover.and_then(|peer| names.get(&peer).cloned());
        page.entries.push(record);
    }
    page.next = found.next.map(|last| format!("{}{}", last.dot, last.key));
    if query.after.is_none() {
        page.available_bytes = status(service).await?.map(|trash| trash.available_bytes);
    }
    page.time_ms = kvdb::clock::wall_time().0;
    caller.check_valid().map(|()| page)
}

fn describe(lost: &LostValue, with_value: bool) -> api::LostValue {
    let value = lost.value.as_deref().filter(|_| with_value);
    let mut record = api::LostValue::default();
    (record.encoding, record.value) = value.map(Encoding::encode).unzip();
    record.change = lost.change.to_string();
    record.dot = lost.dot.to_string();
    record.key = lost.key.to_string();
    record.length = lost.len;
    lost.loss.as_str().clone_into(&mut record.loss);
    record.lost_ms = unix_ms(lost.lost_at);
    record.written_ms = unix_ms(lost.written_at);
    record.remover = lost.remover.map(|peer| peer.to_string());
    record
}

fn unix_ms(time: SystemTime) -> u64 {
    let elapsed = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX)
}

/// Parses a cursor, which is a number or a dot followed by a key.
fn parse_cursor<T: std::str::FromStr>(text: &str) -> Result<(T, Key), Problem> {
    let parsed = text.split_once('/').and_then(|(head, key)| {
        let head = head.parse().ok()?;
        Some((head, Key::parse(key).ok()?))
    });
    parsed.ok_or_else(|| {
        Problem::bad_request(format!(
            "after={text:?}: expected `next` of the previous page"
        ))
    })
}

/// Parses `next` of a page of the trash.
pub(crate) fn parse_position(text: &str) -> Result<TrashPosition, Problem> {
    parse_cursor(text).map(|(dot, key)| TrashPosition { key, dot })
}

/// Continues an undo from `next` of its previous page. That is a key, after the time that the first page has fixed, if there is one.
pub(crate) fn resume(undo: &mut Undo, cursor: &str) -> Result<(), Problem> {
    if undo.change.is_some() {
        undo.after = Some(Key::parse(cursor)?);
        return Ok(());
    }
    let (since, key) = parse_cursor(cursor)?;
    undo.since = Some(WallTime(since));
    undo.after = Some(key);
    Ok(())
}

/// Runs one page of an undo.
pub(crate) async fn undo(write: &Write<'_>, undo: &Undo) -> Result<api::UndoPage, Problem> {
    let caller = write.caller;
    let name = &write.database;
    let service = authorize(caller, name, &undo.selection)?;
    caller.check_scope(Scope::Write)?;
    let slot = caller.slot(Resource::Listings).await?;
    let options = write.options(service)?;
    let page = service.database(name).undo_page(undo, options).await;
    let mut page = page.map_err(|error| service.problem(name, error))?;
    let mut failure = None;
    let mut admitted = Vec::new();
    for batch in page.puts {
        if let Err(problem) = service.check_quota(name, &batch).await {
            failure = Some(problem);
            break;
        }
        let request = None;
        admitted.push(IndependentWrite { batch, request });
    }
    // Measuring the database may have taken long.
    caller.check_valid()?;
    let results = write.each(service, admitted).await;
    for (keys, result) in page.keys.into_iter().zip(results) {
        match result.map_err(|failed| *failed.problem) {
            Ok(_) => page.undone.record(keys, true),
            Err(problem) if problem.code == Code::ConditionFailed => {
                page.undone.record(keys, false);
            }
            Err(problem) if failure.is_none() || problem.outcome != Outcome::NotWritten => {
                failure = Some(problem);
            }
            Err(_) => {}
        }
    }
    if let Some(file) = page.file.as_ref().filter(|_| failure.is_none()) {
        // The file's own listings need slots.
        drop(slot);
        let restored = Box::pin(async {
            let store = CallerFiles::writing(write, &file.lost.file).await?;
            restore(&store, &file.lost, file.mode).await
        });
        match restored.await {
            Ok(restored) => page.undone.record_file(file, restored),
            Err(problem) => failure = Some(problem),
        }
    }
    match failure {
        Some(problem) if page.undone.restored > 0 => return Err(problem.maybe_written()),
        Some(problem) => return Err(problem),
        None => {}
    }
    let mut response = api::UndoPage::default();
    let since = undo.since.map_or_default(|time| time.0.to_string());
    response.next = page.next.map(|key| format!("{since}{key}"));
    response.undone = report(page.undone);
    Ok(response)
}

fn report(undone: Undone) -> api::Undone {
    let mut report = api::Undone::default();
    report.restored = undone.restored;
    report.unchanged = undone.unchanged;
    report.incomplete = undone.incomplete;
    report.other_values = undone.other_values.iter().map(Key::to_string).collect();
    let listed = undone.would_restore.iter();
    report.would_restore = listed.map(|lost| describe(lost, false)).collect();
    for skipped in undone.skipped {
        let mut record = api::SkippedKey::default();
        record.key = skipped.key.to_string();
        skipped.reason.as_str().clone_into(&mut record.reason);
        report.skipped.push(record);
    }
    report
}

pub(crate) async fn empty(
    caller: &Caller,
    name: &DatabaseName,
) -> Result<api::TrashEmptied, Problem> {
    let service = caller.authorize_maintenance(name).await?;
    let _slot = caller.slot(Resource::Listings).await?;
    let erased = service.database(name).empty_trash().await;
    let mut emptied = api::TrashEmptied::default();
    emptied.erased = erased.map_err(|error| service.problem(name, error))?;
    Ok(emptied)
}

impl From<NoTrash> for Problem {
    fn from(cause: NoTrash) -> Self {
        let mut problem = Self::bad_request(cause.to_string());
        problem.title = "This node has no trash".into();
        problem
    }
}
