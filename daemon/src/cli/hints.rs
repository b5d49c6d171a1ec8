//! Explains a path that selects less than its user probably meant. A path can name a key, a prefix, a counter and a file, and a
//! command acts on only one of them.
//!
//! A hint is optional: if its request fails, as with a token that cannot read, there is none.

use std::time::Duration;

use hoarder::internal::files::FileKey;
use kvdb::internal::is_subtotal;
use kvdb::{DatabaseName, Key};
use kvdb_client::api::DatabaseStats;
use kvdb_client::{ClientError, Database, ListOptions, Next, ReadOptions};

use super::failure::Failure;
use super::output::{is_terminal, or};
use super::server_flags::ClientArgs;

const DEADLINE: Duration = Duration::from_secs(1);

/// A hint needs no more of a quorum than its command, and does not wait long for one.
fn options_like(read: &ReadOptions) -> ReadOptions {
    ReadOptions {
        stale: read.stale,
        deadline: Some(DEADLINE),
        ..ReadOptions::default()
    }
}

pub(super) fn is_key(database: &Database, path: &str, read: &ReadOptions) -> bool {
    Key::parse(path)
        .is_ok_and(|key| matches!(database.head(&key, &options_like(read)), Ok(Some(_))))
}

/// Whether the key has a version or an upload of a file.
pub(super) fn has_file(database: &Database, key: &Key, read: &ReadOptions) -> bool {
    let Ok(file) = FileKey::new(key.clone()) else {
        return false;
    };
    let after = Some(file.start().to_string());
    let Ok(Some(first)) = first_after(database, key.as_str(), after, read) else {
        return false;
    };
    Key::parse(&first).is_ok_and(|part| FileKey::of_part(&part) == Some(file))
}

pub(super) fn first_below(
    database: &Database,
    prefix: &str,
    read: &ReadOptions,
) -> Result<Option<String>, ClientError> {
    first_after(database, prefix, None, read)
}

fn first_after(
    database: &Database,
    prefix: &str,
    after: Option<String>,
    read: &ReadOptions,
) -> Result<Option<String>, ClientError> {
    let mut options = ListOptions::default();
    prefix.clone_into(&mut options.prefix);
    options.after = after;
    options.limit = Some(1);
    options.keys_only = true;
    options.read = options_like(read);
    Ok(match database.scan(&options)?.next()? {
        Next::Record(record, _) => record.key,
        Next::End(_) => None,
    })
}

/// Names the database of a miss. A person who searched the default one may have forgotten the flag.
pub(super) fn searched(name: &DatabaseName) -> String {
    let hint =
        (is_terminal() && name.as_str() == "default").then_some(" (select another with --db)");
    format!("database {name}{}", or(hint, ""))
}

/// Says that a prefix is the name of another database. The sharing commands take a database as their argument, so that is an easy slip.
pub(super) fn meant_database(client: &ClientArgs, prefix: &str) -> Option<String> {
    let name = DatabaseName::parse(prefix.trim_matches('/')).ok()?;
    (name != client.db).then_some(())?;
    let path = format!("/v1/databases/{name}");
    (client
        .server
        .client()
        .ok()?
        .get_json::<DatabaseStats>(&path))
    .ok()?;
    Some(format!(
        "the argument is a key prefix; for the database {name}, use `--db {name}`"
    ))
}

/// Says that a prefix is itself a key, on which `command` would act.
pub(super) fn uncovered_key(prefix: &str, command: &str) -> String {
    format!(
        "{prefix} is a key, but a prefix covers only the keys below it; for that key, use `{command}`"
    )
}

/// Says that a prefix covers no keys, and the likely cause. `command` acts on a single key.
pub(super) fn empty_prefix(
    database: Option<&Database>,
    client: &ClientArgs,
    prefix: &str,
    read: &ReadOptions,
    command: &str,
) -> String {
    let cause = if prefix == "/" {
        "the database is empty".to_owned()
    } else if database.is_some_and(|it| is_key(it, prefix, read)) {
        uncovered_key(prefix, command)
    } else if let Some(hint) = database.and_then(|_| meant_database(client, prefix)) {
        hint
    } else if database.is_some_and(|it| matches!(first_below(it, "/", read), Ok(None))) {
        "the database is empty".to_owned()
    } else if prefix.contains(['*', '?']) {
        "a prefix has no wildcards; leave them out, or use `kvdb ls --regex`".to_owned()
    } else {
        "a prefix matches whole path segments; search for part of one with `kvdb ls --regex`"
            .to_owned()
    };
    format!(
        "no keys below {prefix} in {}: {cause}",
        searched(&client.db)
    )
}

/// The failure for an absent key. Scripts test for keys often, so only a terminal gets the request for a hint.
pub(super) fn not_found(
    database: &Database,
    name: &DatabaseName,
    key: &Key,
    read: &ReadOptions,
) -> Failure {
    let below = is_terminal().then(|| first_below(database, key.as_str(), read).ok().flatten());
    let hint = below.flatten().map(|first| {
        if Key::parse(&first).is_ok_and(|it| is_subtotal(&it))
            && first
                .rsplit_once('/')
                .is_some_and(|(parent, _)| parent == key.as_str())
        {
            "; it is a counter, see `kvdb counter get`"
        } else if has_file(database, key, read) {
            "; it is a file, see `kvdb file get` and `kvdb file rm`"
        } else {
            "; it is a prefix of other keys, see `kvdb ls`"
        }
    });
    Failure::absent(format!(
        "key {key} not found in {}{}",
        searched(name),
        or(hint, "")
    ))
}
