//! Size quotas per database.
//!
//! No replica keeps a running size, so a node measures the database by listing its keys. It then accepts a sixteenth of the quota
//! before it measures again, which bounds both the cost of measuring and the excess. Only a write that does not fit pays for
//! reading the values that it replaces.

mod size;
pub(super) mod usage;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kvdb::{Batch, DatabaseName};
use kvdb_client::ReadOptions;
use parking_lot::RwLock;
use prometheus_client::metrics::counter::Counter;
use tokio::sync::{Mutex, Semaphore};
use tokio::time::timeout;

use self::usage::Usage;
use super::backend::Service;
use super::errors::ReadProblem;
use crate::problem::{Code, Problem};

const SLACK_DIVISOR: usize = 16;
/// A full database is measured again after this time, plus ten times the duration of measuring.
const FULL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a write waits while others measure.
const MEASURE_WAIT: Duration = Duration::from_secs(10);
/// Most writes to one full database that read their old values at once. This bounds the memory for those values.
const MAX_COMPARISONS: usize = 8;

#[derive(Default)]
pub(crate) struct Quotas(RwLock<BTreeMap<DatabaseName, Arc<Quota>>>);

struct Quota {
    limit: usize,
    account: Mutex<Account>,
    comparisons: Semaphore,
    usage: parking_lot::Mutex<Usage>,
    refusals: Counter,
}

#[derive(Default)]
struct Account {
    /// The last measurement, plus what this node has accepted since.
    used: usize,
    /// What this node may accept without measuring.
    allowance: usize,
    full_until: Option<Instant>,
}

impl Quotas {
    pub(crate) fn limit(&self, name: &DatabaseName) -> Option<u64> {
        self.0
            .read()
            .get(&name.base_name())
            .map(|quota| quota.limit as u64)
    }

    /// Keeps the state of the quotas that do not change.
    pub(crate) fn configure(&self, limits: &BTreeMap<DatabaseName, usize>) {
        let mut quotas = self.0.write();
        quotas.retain(|name, quota| limits.get(name) == Some(&quota.limit));
        for (name, limit) in limits {
            quotas.entry(name.clone()).or_insert_with(|| {
                Arc::new(Quota {
                    limit: *limit,
                    account: Mutex::default(),
                    comparisons: Semaphore::new(MAX_COMPARISONS),
                    usage: parking_lot::Mutex::default(),
                    refusals: Counter::default(),
                })
            });
        }
    }
}

impl Service {
    /// Refuses an upload that would grow its database beyond the quota. Its chunks are still checked one by one.
    pub(super) async fn check_quota_for(
        &self,
        name: &DatabaseName,
        bytes: u64,
    ) -> Result<(), Problem> {
        let name = &name.base_name();
        let quota = self.quotas.0.read().get(name).cloned();
        let Some(quota) = quota.filter(|_| bytes > 0) else {
            return Ok(());
        };
        let bytes = usize::try_from(bytes).unwrap_or(usize::MAX / 2);
        Box::pin(quota.require(self, name, bytes)).await
    }

    /// Refuses a batch that would grow its database beyond the quota.
    pub(super) async fn check_quota(
        &self,
        name: &DatabaseName,
        batch: &Batch,
    ) -> Result<(), Problem> {
        let name = &name.base_name();
        let Some(quota) = self.quotas.0.read().get(name).cloned() else {
            return Ok(());
        };
        match size::added(batch) {
            0 => Ok(()),
            added => Box::pin(quota.admit(self, name, batch, added)).await,
        }
    }
}

impl Quota {
    async fn admit(
        &self,
        service: &Service,
        name: &DatabaseName,
        batch: &Batch,
        added: usize,
    ) -> Result<(), Problem> {
        if self.reserve(service, name, added).await?.is_ok() {
            return Ok(());
        }
        let growth = {
            let turn = timeout(MEASURE_WAIT, self.comparisons.acquire()).await;
            let _turn = turn.map_err(|_| busy(name))?;
            let reader = service.reader(name, &ReadOptions::default()).await?;
            let growth = size::growth(&reader, batch).await;
            growth.map_err(|failure| *ReadProblem::new(name, failure).problem)?
        };
        if growth == 0 {
            return Ok(());
        }
        self.require(service, name, growth).await
    }

    async fn require(
        &self,
        service: &Service,
        name: &DatabaseName,
        growth: usize,
    ) -> Result<(), Problem> {
        let Err(used) = self.reserve(service, name, growth).await? else {
            return Ok(());
        };
        self.refusals.inc();
        let limit = self.limit;
        let detail = format!(
            "database {name} has {used} bytes and a quota of {limit}, so {growth} more do not fit; delete keys, or raise store.quotas_mib"
        );
        let mut problem = Problem::new(Code::DiskFull, detail).with_limit(limit);
        problem.title = "The database is over its quota".into();
        Err(problem)
    }

    /// The inner error is the size of a database in which the bytes do not fit.
    async fn reserve(
        &self,
        service: &Service,
        name: &DatabaseName,
        bytes: usize,
    ) -> Result<Result<(), usize>, Problem> {
        let account = timeout(MEASURE_WAIT, self.account.lock()).await;
        let mut account = account.map_err(|_| busy(name))?;
        let limit = self.limit;
        let slack = self.limit / SLACK_DIVISOR;
        if bytes > account.allowance {
            let fits = |used| used < limit && used + bytes <= limit + slack;
            let began = Instant::now();
            if fits(account.used) || account.full_until.is_none_or(|until| began >= until) {
                account.used = measure(service, name).await?;
                self.usage.lock().update(account.used);
                account.allowance = if account.used < limit { slack } else { 0 };
                account.full_until =
                    (!fits(account.used)).then(|| began + FULL_INTERVAL + 10 * began.elapsed());
            }
            if !fits(account.used) {
                return Ok(Err(account.used));
            }
        }
        account.used += bytes;
        account.allowance = account.allowance.saturating_sub(bytes);
        Ok(Ok(()))
    }
}

async fn measure(service: &Service, name: &DatabaseName) -> Result<usize, Problem> {
    let options = ReadOptions {
        stale: true,
        ..ReadOptions::default()
    };
    let size = size::total(&service.reader(name, &options).await?).await;
    size.map_err(|failure| *ReadProblem::new(name, failure).problem)
}

fn busy(name: &DatabaseName) -> Problem {
    let detail = format!("the size of {name} is being measured; retry");
    Problem::new(Code::QueueFull, detail)
}
