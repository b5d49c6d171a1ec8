//! Finds the values that are still in a database's history, but no longer in its rows.

use crdt::{Block, Change, View};

use crate::error::{ReadError, read_error};

/// The revision of the last retained block with a value that was deleted or replaced.
///
/// # Errors
/// The store cannot be read.
pub fn last_dead_value(view: &impl View) -> Result<Option<u64>, ReadError> {
    let mut last = None;
    for entry in view.log(0) {
        let entry = entry.map_err(|it| read_error(&it))?;
        let Some(stored) = view.block(&entry.dot).map_err(|it| read_error(&it))? else {
            continue;
        };
        let block = Block::from_store(stored.bytes).map_err(|it| read_error(&it))?;
        for op in block
            .ops()
            .iter()
            .filter(|op| matches!(op.change, Change::Put { .. }))
        {
            let row = view.row(&op.key).map_err(|it| read_error(&it))?;
            if row.siblings().iter().all(|it| it.dot != entry.dot) {
                last = Some(entry.revision);
            }
        }
    }
    Ok(last)
}
