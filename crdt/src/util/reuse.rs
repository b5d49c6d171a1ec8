//! Reuses the allocations of collections.

use std::collections::BTreeMap;

/// A list with a larger capacity is freed instead of reused.
const MAX_REUSED_ITEMS: usize = 1_024;

/// Empties a list for its next use.
pub fn emptied<T>(mut list: Vec<T>) -> Vec<T> {
    list.clear();
    if list.capacity() > MAX_REUSED_ITEMS {
        Vec::new()
    } else {
        list
    }
}

/// Takes a spare list and fills it.
pub fn refill<T>(spare: &mut Vec<T>, items: impl IntoIterator<Item = T>) -> Vec<T> {
    spare.extend(items);
    std::mem::take(spare)
}

/// Removes a map's entries in order. A small map keeps its only B-tree node, which saves an
/// allocation on reuse.
pub fn drain<K: Ord, V>(map: &mut BTreeMap<K, V>) -> impl Iterator<Item = (K, V)> {
    let large = if map.len() > 4 {
        std::mem::take(map)
    } else {
        BTreeMap::new()
    };
    large
        .into_iter()
        .chain(std::iter::from_fn(|| map.pop_first()))
}
