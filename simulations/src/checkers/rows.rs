//! The rows are a function of the merged blocks. Written rows are checked at each commit, and all rows at each audit.

use crdt::{DatabaseId, Dot, WriteSet};

use super::{Check, Model, Verdict, stored_rows, stored_state};
use crate::observe::{NodeId, WorldView};

#[derive(Debug)]
pub(super) struct Rows;

impl Check for Rows {
    fn name(&self) -> &'static str {
        "rows match the blocks"
    }

    fn committed(&mut self, node: NodeId, set: &WriteSet, model: &Model) -> Verdict {
        let copy = model.copy(node, set.database);
        for write in &set.rows {
            let row: Vec<Dot> = write.row.dots().collect();
            let expected = copy.row(&write.key);
            if row != expected {
                return Err(format!(
                    "n{node} has {row:?} at {}, expected {expected:?}",
                    write.key
                ));
            }
        }
        Ok(())
    }

    fn glance(
        &mut self,
        node: NodeId,
        database: DatabaseId,
        world: &WorldView<'_>,
        model: &Model,
    ) -> Verdict {
        let fold = model
            .fold(node, database)
            .map_err(|what| format!("n{node}: {what}"))?;
        let rows = stored_rows(node, &database, world)?;
        if rows.len() != fold.rows.len() {
            return Err(format!(
                "n{node} has {} keys, but replaying its blocks gives {}",
                rows.len(),
                fold.rows.len()
            ));
        }
        for ((key, row), (model_key, expected)) in rows.iter().zip(&fold.rows) {
            let same = row.siblings().iter().zip(expected).all(|(one, expected)| {
                (one.dot, one.stamp, one.expiry, one.check)
                    == (
                        expected.dot,
                        expected.stamp,
                        expected.expiry,
                        expected.check,
                    )
                    && (one.value.is_none() || one.value == expected.value)
            });
            if key != model_key || row.siblings().len() != expected.len() || !same {
                return Err(format!(
                    "n{node} has {:?} at {key}, but replaying its blocks gives {expected:?} at {model_key}",
                    row.siblings()
                ));
            }
        }
        if let Some(state) = stored_state(node, &database, world)
            && state.meta.digest != fold.digest
        {
            return Err(format!(
                "n{node} reports digest {}, but replaying its blocks gives {}",
                state.meta.digest, fold.digest
            ));
        }
        Ok(())
    }
}
