//! Members that conclude the same decision write the same configurations.

use std::collections::BTreeMap;

use bytes::Bytes;
use crdt::WriteSet;
use hoarder_proto::registry::registry_id;

use super::super::{Check, Model, Verdict};
use crate::observe::NodeId;

/// The configurations of each decision by database, as its first coordinator wrote them.
#[derive(Debug, Default)]
pub(super) struct Decisions(BTreeMap<String, BTreeMap<String, Bytes>>);

impl Check for Decisions {
    fn name(&self) -> &'static str {
        "members agree on voters"
    }

    fn committed(&mut self, node: NodeId, set: &WriteSet, _: &Model) -> Verdict {
        let mut written = Self::default().0;
        for write in set.rows.iter().filter(|_| set.database == registry_id()) {
            let path = write.key.as_str().strip_prefix("/voters/");
            if let Some((database, number)) = path.and_then(|it| it.split_once('/')) {
                let values = write
                    .row
                    .siblings()
                    .iter()
                    .filter_map(|it| it.value.clone());
                written
                    .entry(number.into())
                    .or_default()
                    .extend(values.map(|it| (database.into(), it)));
            }
        }
        for (number, records) in written {
            let first = self
                .0
                .entry(number.clone())
                .or_insert_with(|| records.clone());
            if records
                .iter()
                .any(|(database, record)| first.get(database) != Some(record))
            {
                return Err(format!("n{node} has a second version of decision {number}"));
            }
        }
        Ok(())
    }
}
