//! Splits the deletion of a key or prefix into bounded batches.

use std::ops::Bound;

use crdt::limits::MAX_OP_SUPERSEDED;
use crdt::{Change, Dot, Key, KeyRange, LocalOp, Order, Prefix, Projection, Terms, View};

use crate::trash::BATCH_KEYS;

/// A batch ends once it names this many siblings.
const BATCH_DOTS: usize = 16_384;

/// One key, or the keys below a prefix.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Selection {
    /// One key.
    Key(Key),
    /// All keys below a prefix. As in a listing, `/a` covers `/a/b`, but not `/a` or `/ab`.
    Prefix(Prefix),
}

impl Selection {
    /// Whether the key is selected.
    pub fn covers(&self, key: &Key) -> bool {
        match self {
            Self::Key(selected) => selected == key,
            Self::Prefix(prefix) => prefix.covers(key),
        }
    }
}

impl From<Key> for Selection {
    fn from(key: Key) -> Self {
        Self::Key(key)
    }
}

impl From<Prefix> for Selection {
    fn from(prefix: Prefix) -> Self {
        Self::Prefix(prefix)
    }
}

/// A cursor that makes one pass over a selection.
#[derive(Debug, Clone)]
pub struct Deletion {
    /// The keys not yet scanned.
    range: Option<KeyRange>,
    /// Further deletes of a key with more siblings than one op can name. Each needs its own batch.
    overflow: Vec<LocalOp>,
}

impl Deletion {
    /// Starts at the first selected key.
    pub fn new(selection: &Selection) -> Self {
        let range = match selection {
            Selection::Prefix(prefix) => KeyRange::of(prefix),
            Selection::Key(key) => KeyRange {
                start: key.as_bytes().to_vec(),
                end: [key.as_bytes(), &[0]].concat(),
            },
        };
        Self {
            range: Some(range),
            overflow: Vec::new(),
        }
    }

    /// The next batch of deletes; empty at the end. Each names its
    /// siblings, which removes expired values too and spares values written after the scan.
    ///
    /// # Errors
    /// The view cannot be read.
    pub fn next_batch<V: View>(&mut self, view: &V) -> Result<Vec<LocalOp>, V::Error> {
        if let Some(op) = self.overflow.pop() {
            return Ok(vec![op]);
        }
        let mut ops = Vec::new();
        let Some(range) = &mut self.range else {
            return Ok(ops);
        };
        let mut dots = 0;
        for entry in view.scan(range.clone(), Order::Ascending, Projection::Keys) {
            let (key, row) = entry?;
            let siblings: Vec<Dot> = row.dots().collect();
            dots += siblings.len();
            let mut deletes = siblings.chunks(MAX_OP_SUPERSEDED).map(|seen| LocalOp {
                terms: Some(Box::new(Terms {
                    condition: None,
                    seen: Some(seen.to_vec()),
                })),
                ..LocalOp::new(key.clone(), Change::Tombstone)
            });
            ops.extend(deletes.next());
            self.overflow.extend(deletes);
            if ops.len() >= BATCH_KEYS || dots >= BATCH_DOTS {
                range.start_from(Bound::Excluded(key.as_bytes()));
                return Ok(ops);
            }
        }
        self.range = None;
        Ok(ops)
    }
}
