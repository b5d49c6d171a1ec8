//! The size and location of each partition.

use futures::future::join_all;
use hoarder::internal::Location;
use kvdb::DatabaseName;
use kvdb_client::{ReadOptions, api};

use super::budget::Resource;
use super::grant::Target;
use super::{Caller, strings};
use crate::config::Scope;
use crate::problem::Problem;

pub(crate) async fn describe(
    caller: &Caller,
    name: &DatabaseName,
) -> Result<api::Partitions, Problem> {
    let service = caller.authorize_in(Scope::Read, name, Target::Database)?;
    let parts = service.parts(name).await?;
    let mut document = api::Partitions::default();
    document.partition_depth = parts.partitioning().map(hoarder::Partitioning::depth);
    let _slots = caller.slots(Resource::Waits, parts.all().len()).await?;
    // Outside a fleet, this reports a missing database.
    service.reader(name, &ReadOptions::default()).await?;
    let locations = service.databases().locations(&parts).await?;
    let describe = async |(name, location): (DatabaseName, Location)| {
        let mut part = api::Partition::default();
        part.name = name.to_string();
        part.locations = match location {
            Location::Holders(holders) => strings(holders),
            Location::Directory(Some(path)) if !caller.is_limited() => strings([path.display()]),
            Location::Directory(_) => Vec::new(),
        };
        let options = ReadOptions {
            stale: true,
            ..ReadOptions::default()
        };
        let stats = async {
            let reader = service.reader(&name, &options).await?;
            Ok::<_, Problem>(reader.stats().await?.value.stats)
        };
        match stats.await {
            Ok(stats) => {
                part.keys = Some(stats.keys);
                part.disk_bytes = Some(stats.disk_bytes);
            }
            Err(problem) => part.unavailable = Some(problem.0.detail),
        }
        part
    };
    let located = parts.all().iter().cloned().zip(locations);
    document.partitions = join_all(located.map(describe)).await;
    document.skew = skew(&document.partitions);
    Ok(document)
}

#[expect(clippy::cast_precision_loss, reason = "the ratio is rounded")]
fn skew(parts: &[api::Partition]) -> Option<f64> {
    let keys = || parts.iter().map(|it| it.keys);
    let percent =
        (keys().max()?? * 100 * parts.len() as u64).checked_div(keys().sum::<Option<u64>>()?)?;
    Some(percent as f64 / 100.0)
}
