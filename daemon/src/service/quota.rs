//! Size quotas per database.
//!
//! No replica keeps a running size, so a node measures the database by listing its keys. It then accepts a sixteenth of the quota
//! before it measures again, which bounds both the cost of measuring and the excess.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crdt::Change;
use futures::TryStreamExt as _;
use kvdb::{Batch, DatabaseName, ListItem, ListOptions, Prefix};
use kvdb_client::ReadOptions;
use parking_lot::RwLock;
use tokio::sync::Mutex;

use super::backend::Service;
use super::errors::ReadProblem;
use crate::problem::{Code, Problem};

const SLACK_DIVISOR: usize = 16;
/// What a value costs besides its key and its bytes, so that empty values count too.
const VALUE_OVERHEAD_BYTES: usize = 64;
/// A full database is measured again after this time, plus ten times the duration of measuring.
const FULL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a write waits while another one measures.
const MEASURE_WAIT: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(crate) struct Quotas(RwLock<BTreeMap<DatabaseName, Arc<Mutex<Quota>>>>);

#[derive(Default)]
struct Quota {
    limit: usize,
    /// The last measurement, plus what this node has accepted since.
    used: usize,
    /// What this node may accept without measuring.
    allowance: usize,
    full_until: Option<Instant>,
}

impl Quotas {
    pub(crate) fn configure(&self, limits: &BTreeMap<DatabaseName, usize>) {
        let quota = |limit| {
            Arc::new(Mutex::new(Quota {
                limit,
                ..Quota::default()
            }))
        };
        *self.0.write() = limits
            .iter()
            .map(|(name, limit)| (name.clone(), quota(*limit)))
            .collect();
    }
}

impl Service {
    /// Refuses a batch with puts if its database is full.
    pub(super) async fn check_quota(
        &self,
        name: &DatabaseName,
        batch: &Batch,
    ) -> Result<(), Problem> {
        let Some(quota) = self.quotas.0.read().get(name).cloned() else {
            return Ok(());
        };
        let sizes = batch.ops().iter().map(|op| match &op.change {
            Change::Put { value, .. } => op.key.as_str().len() + value.len() + VALUE_OVERHEAD_BYTES,
            Change::Tombstone => 0,
        });
        match sizes.sum() {
            0 => Ok(()),
            bytes => Box::pin(self.reserve(name, &quota, bytes)).await,
        }
    }

    async fn reserve(
        &self,
        name: &DatabaseName,
        quota: &Mutex<Quota>,
        bytes: usize,
    ) -> Result<(), Problem> {
        let busy = |_| {
            Problem::new(
                Code::QueueFull,
                format!("the size of {name} is being measured; retry"),
            )
        };
        let mut quota = tokio::time::timeout(MEASURE_WAIT, quota.lock())
            .await
            .map_err(busy)?;
        let (limit, slack) = (quota.limit, quota.limit / SLACK_DIVISOR);
        if bytes > quota.allowance {
            let fits = |used| used < limit && used + bytes <= limit + slack;
            let began = Instant::now();
            if fits(quota.used) || quota.full_until.is_none_or(|until| began >= until) {
                quota.used = self.measure(name).await?;
                quota.allowance = if quota.used < limit { slack } else { 0 };
                quota.full_until =
                    (!fits(quota.used)).then(|| began + FULL_INTERVAL + 10 * began.elapsed());
            }
            if !fits(quota.used) {
                let used = quota.used;
                let detail = format!(
                    "database {name} has {used} bytes and a quota of {limit}, so {bytes} more do not fit; delete keys, or raise store.quotas_mib"
                );
                let mut problem = Problem::new(Code::DiskFull, detail).with_limit(limit);
                problem.title = "The database is over its quota".into();
                return Err(problem);
            }
        }
        quota.used += bytes;
        quota.allowance = quota.allowance.saturating_sub(bytes);
        Ok(())
    }

    async fn measure(&self, name: &DatabaseName) -> Result<usize, Problem> {
        let options = ReadOptions {
            stale: true,
            ..ReadOptions::default()
        };
        let reader = self.reader(name, &options).await?;
        let mut keys = ListOptions::new(Prefix::root());
        keys.keys_only = true;
        let scan = async {
            let (mut items, mut total) = (reader.list(keys).await?.value, 0);
            while let Some(ListItem::Entry(entry)) = items.try_next().await? {
                total += entry.key.as_str().len() + entry.siblings * VALUE_OVERHEAD_BYTES;
                total += match entry.siblings {
                    1 => entry.len as usize,
                    _ => reader
                        .siblings(&entry.key)
                        .await?
                        .value
                        .iter()
                        .map(|it| it.entry.value.len())
                        .sum(),
                };
            }
            Ok(total)
        };
        scan.await
            .map_err(|failure| *ReadProblem::new(name, failure).problem)
    }
}
