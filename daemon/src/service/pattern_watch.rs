//! Watches of all databases that match a pattern and that the caller may read.

use std::collections::BTreeMap;

use futures::stream::{self, BoxStream, StreamExt as _};
use hoarder::internal::{DatabaseCursor, PatternUpdate};
use kvdb::internal::Offset;
use kvdb::{DatabaseName, WatchChange, WatchOptions};
use kvdb_client::api::{DatabaseCursors, DatabaseEvent};

use super::Caller;
use super::budget::Resource;
use super::grant::Target;
use super::read::Values;
use crate::config::Scope;
use crate::problem::Problem;

/// A watch's share of the memory budget, for its cursors, the holders' checksums and its queued events.
const MEMORY_BYTES: usize = 4 << 20;

/// A database name in which `*` stands for any text.
#[derive(Debug, Clone)]
pub(crate) struct Pattern(String);

impl Pattern {
    pub(crate) fn parse(text: &str) -> Result<Self, Problem> {
        DatabaseName::parse(&text.replace('*', "x")).map_err(|_| {
            Problem::bad_request(format!(
                "invalid database pattern {text:?}: use 1 to 128 of A-Z a-z 0-9 . _ - and *, as in sales-*"
            ))
        })?;
        Ok(Self(text.to_owned()))
    }

    fn matches(&self, name: &str) -> bool {
        let Some((head, last)) = self.0.rsplit_once('*') else {
            return self.0 == name;
        };
        let mut pieces = head.split('*');
        let rest = pieces.next().and_then(|first| name.strip_prefix(first));
        let skip = |rest, piece| Some(str::split_once(rest, piece)?.1);
        let rest = rest.and_then(|rest| pieces.try_fold(rest, skip));
        rest.is_some_and(|rest| rest.ends_with(last))
    }
}

/// Parses the body of a request, which may be empty.
pub(crate) fn parse_cursors(
    body: &[u8],
) -> Result<BTreeMap<DatabaseName, DatabaseCursor>, Problem> {
    let body = if body.is_empty() { b"{}" } else { body };
    let body: DatabaseCursors = serde_json::from_slice(body).map_err(|error| {
        Problem::bad_request(format!(
            r#"the body must be {{"cursors": {{DATABASE: CURSOR}}}}: {error}"#
        ))
    })?;
    let parse = |(name, cursor): (String, String)| {
        let name = DatabaseName::parse(&name)?;
        let cursor = cursor.parse().map_err(|_| {
            Problem::bad_request(format!(
                "the cursor of {name} does not come from a watch of many databases; omit it to list {name} again"
            ))
        })?;
        Ok((name, cursor))
    };
    body.cursors.into_iter().map(parse).collect()
}

pub(crate) async fn open(
    caller: &Caller,
    pattern: Pattern,
    options: WatchOptions,
    values: Values,
    cursors: BTreeMap<DatabaseName, DatabaseCursor>,
) -> Result<BoxStream<'static, DatabaseEvent>, Problem> {
    let (service, token) = caller.authorize_filtered(Scope::Read)?;
    let grant = token.grant.clone();
    if !grant.covers_keys(Target::Prefix(&options.prefix)) {
        return Err(grant.exceeded());
    }
    let slot = caller.slot(Resource::Watches).await?;
    let memory = caller.slots(Resource::WatchBytes, MEMORY_BYTES).await?;
    let matches = move |name: &DatabaseName| {
        pattern.matches(name.as_str()) && grant.covers(name, Target::NoKeys)
    };
    let watch = service
        .kvdb
        .handles()
        .watch(matches, options, service.deadline);
    let clock = service.node.clock().clone();
    let events = watch.open(cursors).await?.map(move |update| {
        let _held_by_the_stream = (&slot, &memory);
        match update {
            Ok(update) => describe(update, values, clock.offset()),
            Err(failure) => failed(event("error", None), failure.into()),
        }
    });
    let mut stopping = service.stopping.subscribe();
    let stopped = async move { drop(stopping.wait_for(|stopping| *stopping).await) };
    let end = stream::iter([event("end", None)]);
    Ok(events.take_until(stopped).chain(end).boxed())
}

fn event(kind: &str, database: Option<&DatabaseName>) -> DatabaseEvent {
    let mut event = DatabaseEvent::default();
    kind.clone_into(&mut event.event);
    event.database = database.map(ToString::to_string);
    event
}

fn failed(mut event: DatabaseEvent, Problem(problem): Problem) -> DatabaseEvent {
    event.error = Some(Box::new(problem));
    event
}

fn describe(update: PatternUpdate, values: Values, offset: Offset) -> DatabaseEvent {
    let (database, update, cursor) = match update {
        PatternUpdate::Event {
            database,
            update,
            cursor,
        } => (database, update, cursor),
        PatternUpdate::Dropped(name) => return event("dropped", Some(&name)),
        PatternUpdate::Unavailable(name, failure) => {
            return failed(event("unavailable", Some(&name)), failure.into());
        }
        PatternUpdate::Ready => return event("ready", None),
        PatternUpdate::Checkpoint => return event("checkpoint", None),
    };
    let (kind, key) = match &update.change {
        Some(WatchChange::Put(put)) => ("put", Some(&put.key)),
        Some(WatchChange::Deleted(key)) => ("delete", Some(key)),
        Some(WatchChange::Listed) => ("listed", None),
        Some(WatchChange::Reset) => ("reset", None),
        None => ("position", None),
    };
    let mut event = event(kind, Some(&database));
    event.cursor = cursor;
    event.key = key.map(|key| key.as_str().to_owned());
    if let Some(WatchChange::Put(put)) = &update.change {
        (event.encoding, event.value) = put.value.as_ref().and_then(|it| values.encode(it)).unzip();
        event.dot = Some(put.dot.to_string());
        event.expires_ms = offset.shown(update.expiry);
    }
    event
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn star_matches_any_text_and_the_rest_matches_exactly() {
        for (pattern, matching, others) in [
            ("sales-*", ["sales-", "sales-7"], ["sales", "presales-7"]),
            ("*-eu", ["-eu", "a-eu-eu"], ["a-eu-7", "eu"]),
            ("a*ab*b", ["aabb", "a-ab-ab"], ["aab", "ab"]),
            ("ab", ["ab", "ab"], ["abc", "a"]),
        ] {
            let pattern = Pattern::parse(pattern).unwrap();
            assert!(matching.iter().all(|it| pattern.matches(it)), "{pattern:?}");
            assert!(!others.iter().any(|it| pattern.matches(it)), "{pattern:?}");
        }
    }
}
