//! The encoding of the rows in an image.

use bytes::Bytes;
use crdt::codec::cbor::{Reader, Writer};
use crdt::limits::MAX_VALUE_BYTES;
use crdt::{Check, Expiry, Key, Row, Sibling, Stamp, View};

use super::rebase::RebaseError;
use super::records::read_dot;

/// A row of some siblings, with the generations that they have in `source`.
pub(super) fn row_of(siblings: Vec<Sibling>, source: &Row) -> Row {
    let generations: Vec<_> = siblings
        .iter()
        .map(|sibling| (sibling.dot, source.generation(&sibling.dot)))
        .collect();
    Row::new(siblings).with_generations(generations)
}

/// Some of a row's siblings.
pub(super) fn retained(row: &Row, is_kept: impl Fn(&Sibling) -> bool) -> Row {
    let kept = row.siblings().iter().filter(|it| is_kept(it));
    row_of(kept.cloned().collect(), row)
}

/// The siblings of two rows that share none.
pub(super) fn union(a: &Row, b: &Row) -> Row {
    let generations = [a, b]
        .into_iter()
        .flat_map(|row| row.dots().map(|dot| (dot, row.generation(&dot))));
    Row::new([a.siblings(), b.siblings()].concat()).with_generations(generations)
}

/// Whether two rows have the same values with the same touches.
pub(super) fn is_same(a: &Row, b: &Row) -> bool {
    let [a, b] = [a, b].map(|row| {
        row.siblings()
            .iter()
            .map(|sibling| (sibling.dot, sibling.expiry, row.generation(&sibling.dot)))
    });
    a.eq(b)
}

/// A stored row with all its values.
pub(super) fn with_values(key: &Key, row: &Row, view: &impl View) -> Result<Row, RebaseError> {
    let mut siblings = row.siblings().to_vec();
    for sibling in &mut siblings {
        sibling.value = Some(crate::list::value(view, key, sibling)?);
    }
    Ok(row_of(siblings, row))
}

/// An image's entry for one key. The encoding omits the siblings' checks, and the lengths of values that are not included.
#[derive(Default)]
pub(super) struct ImageRow {
    pub(super) row: Row,
    /// The fleet's siblings whose values were not downloaded.
    pub(super) omitted: Row,
}

impl ImageRow {
    pub(super) fn of(row: Row) -> Self {
        let omitted = Row::default();
        Self { row, omitted }
    }

    pub(super) fn encode(&self) -> Bytes {
        let mut out = Writer::default();
        for (row, is_omitted) in [(&self.row, false), (&self.omitted, true)] {
            for sibling in row.siblings() {
                out.bytes(&sibling.dot.replica.0)
                    .uint(sibling.dot.seq)
                    .uint(row.generation(&sibling.dot));
                out.bytes(&sibling.stamp.0.to_be_bytes())
                    .uint(sibling.expiry.map_or(0, Expiry::unix_ms));
                match &sibling.value {
                    Some(value) => out.bytes(value),
                    None => out.null().uint(is_omitted.into()),
                };
            }
        }
        out.into_bytes()
    }

    pub(super) fn decode(bytes: Bytes) -> Result<Self, RebaseError> {
        let mut input = Reader::new(bytes);
        let [mut row, mut omitted]: [(Vec<_>, Vec<_>); 2] = Default::default();
        while input.left() > 0 {
            let dot = read_dot(&mut input)?;
            let generation = input.uint("a generation")?;
            let stamp = Stamp(u64::from_be_bytes(input.bytes_of("a stamp")?));
            let expiry = Expiry::at_unix_ms(input.uint("an expiry")?);
            let value = input.bytes_or_null("a value", MAX_VALUE_BYTES)?;
            let is_omitted = value.is_none() && input.uint("a flag")? > 0;
            let (siblings, generations) = if is_omitted { &mut omitted } else { &mut row };
            generations.push((dot, generation));
            siblings.push(Sibling {
                dot,
                stamp,
                expiry,
                len: u32::try_from(value.as_ref().map_or(0, Bytes::len))?,
                check: Check(0),
                value,
            });
        }
        let [row, omitted] = [row, omitted]
            .map(|(siblings, generations)| Row::new(siblings).with_generations(generations));
        Ok(Self { row, omitted })
    }
}
