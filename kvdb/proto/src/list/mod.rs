//! Listing: a lazy walk over one view in byte order of whole keys.

pub(crate) mod conflict;
pub(crate) mod gaps;
mod options;

use std::ops::Bound;

use bytes::Bytes;
use crdt::{Key, KeyRange, Order, Prefix, Projection, Row, Sibling, View, WallTime};

pub use options::{After, Entry, ListItem, ListOptions, Page};

use crate::error::{ReadError, read_error};
use crate::limits::LIST_LOOK_ROWS;

/// Passes each item of a listing to `take`, until that returns `false`. Keys grouped under a common prefix are skipped with a seek, so they
/// cost nothing. While it skips rows that do not match, it periodically calls `wanted`, and stops if that returns `false`.
///
/// # Errors
/// The view cannot be read. The items passed so far are valid, but the listing is incomplete.
pub fn walk<V: View>(
    view: &V,
    options: &ListOptions,
    now: WallTime,
    take: &mut dyn FnMut(ListItem) -> bool,
    wanted: &dyn Fn() -> bool,
) -> Result<(), ReadError> {
    let mut skipped = 0_usize;
    let mut left = options.limit.unwrap_or(usize::MAX);
    let mut range = range(options);
    let projection = if options.keys_only {
        Projection::Keys
    } else {
        Projection::Rows
    };
    let skip = options.prefix.start().len();
    'ranges: while left > 0 && !range.is_empty() {
        for row in view.scan(range.clone(), options.order, projection) {
            let (key, row) = row.map_err(|error| read_error(&error))?;
            let matches = options
                .patterns
                .as_ref()
                .is_none_or(|patterns| patterns.match_key(&key));
            let is_conflict =
                || conflict::is_conflict(view, &key, &row, now).map_err(|error| read_error(&error));
            let is_listed = matches && (!options.conflicts || is_conflict()?);
            let Some(winner) = row.winner(now).filter(|_| is_listed) else {
                skipped += 1;
                if skipped.is_multiple_of(LIST_LOOK_ROWS) && !wanted() {
                    return Ok(());
                }
                continue;
            };
            let folded = if options.delimiter {
                folded(&key, skip)
            } else {
                None
            };
            if let Some(prefix) = folded {
                pass(&mut range, options.order, &prefix);
                left -= 1;
                if !take(ListItem::CommonPrefix(prefix)) || left == 0 {
                    return Ok(());
                }
                continue 'ranges;
            }
            let siblings = row.visible(now).count();
            let value = if options.keys_only {
                Bytes::new()
            } else {
                value(view, &key, winner)?
            };
            left -= 1;
            let dot = winner.dot;
            let stamp = winner.stamp;
            let expiry = winner.expiry;
            let len = winner.len;
            let entry = Entry {
                key,
                value,
                len,
                dot,
                stamp,
                expiry,
                siblings,
            };
            if !take(ListItem::Entry(entry)) || left == 0 {
                return Ok(());
            }
        }
        return Ok(());
    }
    Ok(())
}

/// All unexpired values at a key, winner first.
///
/// # Errors
/// The view cannot be read.
pub fn visible<V: View>(
    view: &V,
    key: &Key,
    row: &Row,
    now: WallTime,
) -> Result<Vec<Entry>, ReadError> {
    let siblings = row.visible(now).count();
    let entry = |sibling: &Sibling| {
        let value = value(view, key, sibling)?;
        let dot = sibling.dot;
        let stamp = sibling.stamp;
        let expiry = sibling.expiry;
        let len = sibling.len;
        Ok(Entry {
            key: key.clone(),
            value,
            len,
            dot,
            stamp,
            expiry,
            siblings,
        })
    };
    row.visible(now).map(entry).collect()
}

/// A sibling's value, wherever the store keeps it.
///
/// # Errors
/// The view cannot be read, or the value is missing.
pub fn value<V: View>(view: &V, key: &Key, sibling: &Sibling) -> Result<Bytes, ReadError> {
    if let Some(value) = &sibling.value {
        return Ok(value.clone());
    }
    let kept = view
        .value(key, &sibling.dot)
        .map_err(|error| read_error(&error))?;
    kept.ok_or_else(|| ReadError::Store {
        cause: format!("the value of {key} put by {} is missing", sibling.dot),
    })
}

fn range(options: &ListOptions) -> KeyRange {
    let mut range = KeyRange::of(&options.prefix);
    match (&options.after, options.order) {
        (None, _) => {}
        (Some(After::Key(key)), Order::Ascending) => {
            range.start_from(Bound::Excluded(key.as_bytes()));
        }
        (Some(After::Key(key)), Order::Descending) => range.end_before(key.as_bytes()),
        (Some(After::Below(prefix)), order) => pass(&mut range, order, prefix),
    }
    range
}

/// Advances the range, in listing order, past all keys below the prefix.
fn pass(range: &mut KeyRange, order: Order, prefix: &Prefix) {
    match order {
        Order::Ascending => range.start_from(Bound::Included(&prefix.end())),
        Order::Descending => range.end_before(&prefix.start()),
    }
}

/// The common prefix under which a key is grouped, if it has more than one segment after the listed prefix of `skip` bytes.
fn folded(key: &Key, skip: usize) -> Option<Prefix> {
    let text = key.as_str();
    let slash = text.get(skip..)?.find('/')?;
    Prefix::parse(text.get(..skip + slash)?).ok()
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::rc::Rc;

    use crdt::testing::MemoryStore;
    use crdt::{Change, DatabaseId, Durability, Ed25519Signer, LocalOp, Store as _};

    use super::*;
    use crate::engine::machine::{Engine, TurnEnv, Work};
    use crate::engine::tests::FaultyView;
    use crate::pattern::Patterns;

    const DATABASE: DatabaseId = DatabaseId([1; 32]);
    const KEYS: usize = LIST_LOOK_ROWS * 5;

    fn filled() -> Engine<MemoryStore> {
        let mut store = MemoryStore::default();
        store.create(DATABASE);
        let mut engine = Engine::new(store);
        let put = |n: usize| {
            let change = Change::Put {
                value: Bytes::new(),
                expiry: None,
            };
            LocalOp::new(Key::parse(&format!("/{n:05}")).unwrap(), change)
        };
        let ops = (0..KEYS).map(put).collect();
        let write = Work::Write {
            database: DATABASE,
            ops,
            request: None,
            durability: Durability::Buffered,
        };
        let signer = Ed25519Signer::from_seed([1; 32]);
        engine.turn(
            vec![Work::Open(DATABASE), write],
            &mut TurnEnv {
                now: WallTime(1),
                signer: &signer,
                random: &mut || 1,
            },
        );
        engine
    }

    #[test]
    fn a02_a_page_reads_as_many_rows_as_it_shows_wherever_it_begins() {
        let engine = filled();
        for order in [Order::Ascending, Order::Descending] {
            let mut options = ListOptions::new(Prefix::root()).order(order).limit(100);
            let mut shown = 0;
            loop {
                let inner = engine.store().view(&DATABASE).unwrap();
                let view = FaultyView {
                    inner,
                    fault: Rc::default(),
                    scanned: Cell::default(),
                };
                let mut items = Vec::new();
                let mut take = |item| {
                    items.push(item);
                    true
                };
                walk(&view, &options, WallTime(1), &mut take, &|| true).unwrap();
                assert_eq!(view.scanned.get(), items.len(), "after {shown} keys");
                shown += items.len();
                let Some(last) = items.last() else { break };
                options = options.after(last.position());
            }
            assert_eq!(shown, KEYS);
        }
    }

    #[test]
    fn a_search_that_finds_nothing_ends_once_nobody_waits_for_it() {
        let engine = filled();
        let options = ListOptions::new(Prefix::root()).matching(Patterns::new(["none"]).unwrap());
        let asked = Cell::new(0);
        let found = Cell::new(0);
        let walk_while = |wanted: bool| {
            asked.set(0);
            let mut take = |_| {
                found.set(found.get() + 1);
                true
            };
            let wanted = || {
                asked.set(asked.get() + 1);
                wanted
            };
            walk(
                &engine.store().view(&DATABASE).unwrap(),
                &options,
                WallTime(1),
                &mut take,
                &wanted,
            )
            .unwrap();
            (asked.get(), found.get())
        };
        assert_eq!(walk_while(true), (5, 0));
        assert_eq!(walk_while(false), (1, 0));
    }
}
