//! The size and location of each partition.

use futures::future::join_all;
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
    let (parts, mut document) = (service.parts(name).await?, api::Partitions::default());
    document.partition_depth = parts.partitioning().map(hoarder::Partitioning::depth);
    let _slots = caller.slots(Resource::Waits, parts.all().len()).await?;
    let mut local = Vec::new();
    if service.member().is_none() {
        service.reader(name, &ReadOptions::default()).await?;
        if !caller.is_limited() {
            local = service.with_node(|node| node.databases()).await?;
        }
    }
    let describe = async |name: DatabaseName| {
        let mut part = api::Partition::default();
        part.name = name.to_string();
        part.locations = match service.member() {
            Some(member) => strings(
                member
                    .fleet
                    .placement(&name)
                    .await
                    .into_iter()
                    .flat_map(|it| it.ready),
            ),
            None => strings(
                local
                    .iter()
                    .filter(|it| it.name == name)
                    .map(|it| it.directory.display()),
            ),
        };
        let options = ReadOptions {
            stale: true,
            ..ReadOptions::default()
        };
        let stats = async {
            Ok::<_, Problem>(
                service
                    .reader(&name, &options)
                    .await?
                    .stats()
                    .await?
                    .value
                    .stats,
            )
        };
        match stats.await {
            Ok(stats) => (part.keys, part.disk_bytes) = (Some(stats.keys), Some(stats.disk_bytes)),
            Err(problem) => part.unavailable = Some(problem.0.detail),
        }
        part
    };
    document.partitions = join_all(parts.all().iter().cloned().map(describe)).await;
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
