//! Compares saved entries with the values that their keys have now.

use kvdb_client::{ClientError, Database, Key, ReadOptions};
use kvdb_import::Entry;

use crate::cli::failure::Failure;
use crate::problem::Code;

/// What an entry's key has now. Expiries are not compared, since a touch changes no value.
#[derive(Clone, Copy)]
pub(super) enum Current {
    Absent,
    /// The entry's winner as its winner, and all the entry's other values.
    Same,
    Different,
}

/// Returns one result for each entry, in order.
pub(super) fn compare(
    database: &Database,
    entries: &[&Entry],
    read: &ReadOptions,
) -> Result<Vec<Current>, Failure> {
    let keys: Vec<Key> = entries.iter().map(|entry| entry.key.clone()).collect();
    let winners = database.get_many(&keys, read).map_err(read_failure)?;
    let mut results = Vec::with_capacity(entries.len());
    for (entry, winner) in entries.iter().zip(winners) {
        results.push(match (winner, entry.values.as_slice()) {
            (None, _) => Current::Absent,
            (Some(winner), [saved, losing @ ..])
                if winner.bytes == saved.bytes
                    && (losing.is_empty() || has_all_values(database, entry, read)?) =>
            {
                Current::Same
            }
            (Some(_), _) => Current::Different,
        });
    }
    Ok(results)
}

fn has_all_values(database: &Database, entry: &Entry, read: &ReadOptions) -> Result<bool, Failure> {
    let found = database.siblings(&entry.key, read).map_err(read_failure)?;
    let mut current = Vec::new();
    for sibling in &found.siblings {
        let bytes = sibling.encoding.decode(sibling.value.clone());
        current.push(bytes.map_err(Failure::retry)?);
    }
    let mut saved = entry.values.iter();
    Ok(saved.all(|value| current.contains(&value.bytes)))
}

fn read_failure(error: ClientError) -> Failure {
    let advice = match error.code() {
        Some(Code::Forbidden) => {
            "; the import reads each key to keep its current value, so use a token that may also read, or pass --overwrite"
        }
        _ => "",
    };
    Failure::from(error).and(advice)
}
