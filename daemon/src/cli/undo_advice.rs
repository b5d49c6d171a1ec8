//! Tells a person what the trash and the salvage files keep of an `rm -r` or a `purge`.
//!
//! The advice is optional: an older server, a node without a trash, or a token that cannot read it gives none.

use kvdb::{Key, Prefix, Selection};
use kvdb_client::api::TrashPage;
use kvdb_client::{Database, ListOptions, Next, TrashOptions};

use super::failure::Failure;
use super::list::details;
use super::output::{is_terminal, note};
use super::progress::Progress;
use super::server_flags::{ClientArgs, ServerArgs};
use super::shell::{flag, quote};
use super::table::{Size, exact_date};

/// An entry of the trash counts this, besides its value and twice its key.
const ENTRY_BYTES: u64 = 160;

/// What a prefix deletion would put into the trash.
#[derive(Default)]
struct Estimate {
    bytes: u64,
    expiring_keys: u64,
}

impl Estimate {
    fn of(database: &Database, prefix: &Prefix) -> Result<Self, Failure> {
        let _progress = Progress::status("checking that the trash can hold these keys");
        let mut options = ListOptions::default();
        prefix.as_str().clone_into(&mut options.prefix);
        options.keys_only = true;
        let mut listing = database.scan(&options)?;
        let mut estimate = Self::default();
        while let Next::Record(_, line) = listing.next()? {
            let record = details(line)?;
            if record.expires_ms.is_some() {
                estimate.expiring_keys += 1;
            } else {
                // A listing has only the winner's length.
                let entry = ENTRY_BYTES + 2 * record.key.len() as u64 + u64::from(record.length);
                estimate.bytes += entry * record.siblings as u64;
            }
        }
        Ok(estimate)
    }
}

/// Prints the command that undoes `rm -r`. It comes before the first delete, so that it is also there after Ctrl-C. `confirm` gets
/// a warning if the trash is too small.
pub(super) fn before_removal(
    database: &Database,
    client: &ClientArgs,
    prefix: &Prefix,
    confirm: impl FnOnce(&str) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let probe = || probe(database, prefix);
    let Some(trash) = is_terminal().then(probe).flatten() else {
        return Ok(());
    };
    if let Ok(estimate) = Estimate::of(database, prefix) {
        match estimate.expiring_keys {
            0 => {}
            1 => note("1 key has an expiry, so the trash does not keep its value"),
            count => note(format!(
                "{count} keys have an expiry, so the trash does not keep their values"
            )),
        }
        if estimate.bytes == 0 {
            return Ok(());
        }
        if let Some(available) = trash.available_bytes.filter(|free| *free < estimate.bytes) {
            confirm(&format!(
                "these keys need {} in this node's trash, which has space for {}, so an undo may not bring them back",
                Size(estimate.bytes),
                Size(available)
            ))?;
        }
    }
    // The time is read again, or the undo would also revert what was overwritten during the question.
    let since = exact_date(probe().unwrap_or(trash).time_ms);
    let mut words = vec![format!("kvdb undo -r {}", quote(prefix.as_str()))];
    words.push(flag("since", &since));
    words.extend(client.flags());
    let token = client.server.token.as_ref();
    let is_flag = token.is_some_and(|it| std::env::var("KVDB_TOKEN").as_ref() != Ok(it));
    let with_token = if is_flag { " with your --token" } else { "" };
    note(format!(
        "to undo this{with_token}, run: {}",
        words.join(" ")
    ));
    Ok(())
}

fn probe(database: &Database, prefix: &Prefix) -> Option<TrashPage> {
    let mut options = TrashOptions::default();
    prefix.as_str().clone_into(&mut options.prefix);
    options.limit = Some(1);
    options.keys_only = true;
    database.trash(&options).ok()
}

/// Says that a purge erases the trash, except in a fleet. A standalone node without a trash may have peers with one.
pub(super) fn before_purge(client: &ClientArgs) {
    if !is_in_fleet(&client.server) {
        note(format!(
            "a purge also erases the whole trash of database {} on every peer, as of when that peer hears of it; it erases no backup, export or file in a node's salvage/",
            client.db
        ));
    }
}

/// Names this node's salvage files of the database, which a purge leaves.
pub(super) fn after_purge(client: &ClientArgs) {
    let server = client.server.client().ok();
    let listed = server.and_then(|server| server.salvage_files().ok());
    for file in listed.unwrap_or_default().files {
        if file.database == client.db.as_str() {
            note(format!(
                "warning: a purge does not erase {}, which has values that were set aside; check it, and delete it",
                file.path
            ));
        }
    }
}

/// A key in this node's trash that a purge of `selection` does not name, but erases too.
pub(super) fn other_lost_key(database: &Database, selection: &Selection) -> Option<Key> {
    let mut options = TrashOptions::default();
    options.keys_only = true;
    loop {
        let page = database.trash(&options).ok()?;
        let mut keys = page.entries.iter().flat_map(|lost| Key::parse(&lost.key));
        if let Some(other) = keys.find(|key| !selection.covers(key)) {
            return Some(other);
        }
        options.after = Some(page.next?);
    }
}

fn is_in_fleet(server: &ServerArgs) -> bool {
    let status = server.client().ok().and_then(|client| client.status().ok());
    status.is_some_and(|status| status.fleet.is_some() || status.replica.is_some())
}
