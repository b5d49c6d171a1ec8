//! Listings as documents of bounded size, for clients that cannot read a stream.

use futures::StreamExt as _;
use kvdb::ListOptions;
use kvdb_client::api::{ListLine, ListPage};

use super::read::{Read, ReadResult, Served, Values};
use crate::problem::Problem;

pub(crate) const MAX_PAGE_RECORDS: usize = 1_000;
/// A page ends once its encoded values reach this size.
const MAX_PAGE_BYTES: usize = 1 << 20;

pub(crate) async fn list(
    read: &Read<'_>,
    mut options: ListOptions,
    values: Values,
) -> ReadResult<ListPage> {
    options.limit.get_or_insert(MAX_PAGE_RECORDS);
    let Served {
        value: mut lines,
        by,
        stale,
    } = read.list(options, values).await?;
    let mut page = ListPage::default();
    let mut bytes = 0;
    while let Some(line) = lines.next().await {
        match line {
            ListLine::End { end } => page.next = end.next,
            ListLine::Error { error } => return Err(Problem(error).into()),
            _ if bytes >= MAX_PAGE_BYTES => {
                page.next = page.keys.last().map(|record| record.key.clone());
                break;
            }
            ListLine::Prefix { prefix } => page.prefixes.push(prefix),
            ListLine::Key(record) => {
                bytes += record.value.as_ref().map_or(0, String::len);
                page.keys.push(record);
            }
        }
    }
    Ok(Served {
        value: page,
        by,
        stale,
    })
}
