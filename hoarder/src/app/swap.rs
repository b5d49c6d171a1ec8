//! The compare-and-swap loop of updates and merges.

use bytes::Bytes;
use kvdb::{Batch, Key, Op, Written};
use kvdb_db::internal::{SWAP_RETRIES, Swap};

use super::{Database, Error, Update};
use crate::new_request;
use crate::read::Sibling;

/// Applies `change` on the condition that the winner is unchanged. A put replaces the first `count` siblings.
pub(super) async fn swap<E: From<Error>>(
    database: &Database,
    key: &str,
    count: usize,
    mut change: impl FnMut(&[Sibling]) -> Result<Update, E>,
) -> Result<Option<Bytes>, E> {
    let key = Key::parse(key).map_err(Error::from)?;
    let mut swap = Swap::new(key.clone(), count);
    loop {
        let reader = database.reader().await?;
        let old = reader.siblings(&key).await.map_err(Error::from)?.value;
        let dots = old.iter().map(|it| it.entry.dot).collect();
        let Some((op, value)) = swap.attempt(dots, change(&old)?) else {
            return Ok(None);
        };
        let Err(error) = settle(database, op).await else {
            return Ok(value);
        };
        let pause = swap.pause_after(error.kind()).ok_or(error)?;
        tokio::time::sleep(pause.mul_f64(rand::random())).await;
    }
}

async fn settle(database: &Database, op: Op) -> Result<Written, Error> {
    let mut written = database.batch(Batch::from(op).request(new_request())).await;
    for _ in 0..SWAP_RETRIES {
        match &written {
            Err(error) if error.request().is_some() => written = database.retry(error).await,
            _ => break,
        }
    }
    written
}
