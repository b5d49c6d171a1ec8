//! Keeps the usage of quotas current for status, health and metrics, whichever node takes the writes.
//!
//! Only open local copies are measured, so that monitoring neither wakes idle databases nor lists them over the network. The
//! exception is a partitioned database, which the holders of its first partition measure.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::{Duration, Instant};

use hoarder::read::{ReadFailure, Reader};
use kvdb::DatabaseName;
use kvdb_client::{ReadOptions, api};

use super::{Quota, Quotas, size};
use crate::problem::Problem;
use crate::service::Service;
use crate::service::read::describe_stats;

/// The pause between two rounds is this time, plus a multiple of the last round's duration.
const INTERVAL: Duration = Duration::from_secs(2);
const PAUSE_FACTOR: u32 = 20;

#[derive(Default)]
pub(super) enum Usage {
    /// This node has no open copy.
    #[default]
    Unknown,
    NoDatabase,
    Measured {
        bytes: usize,
        /// The state of the copy, which is measured again once this changes.
        digest: String,
    },
}

impl Usage {
    /// Takes over a newer measurement.
    pub(super) fn update(&mut self, measured: usize) {
        if let Self::Measured { bytes, digest } = self
            && *bytes != measured
        {
            *bytes = measured;
            digest.clear();
        }
    }
}

impl Quotas {
    pub(in crate::service) fn report(&self) -> Vec<api::Quota> {
        let describe = |name: &DatabaseName, quota: &Quota| {
            let mut report = api::Quota::default();
            report.database = name.to_string();
            report.limit_bytes = quota.limit as u64;
            report.refusals = quota.refusals.get();
            match *quota.usage.lock() {
                Usage::Unknown => {}
                Usage::NoDatabase => report.missing = true,
                Usage::Measured { bytes, .. } => report.used_bytes = Some(bytes as u64),
            }
            report
        };
        let quotas = self.0.read();
        quotas.iter().map(|(name, it)| describe(name, it)).collect()
    }
}

pub(in crate::service) async fn run(service: &Service) -> Infallible {
    let mut pause = INTERVAL;
    loop {
        kvdb::internal::idle_pause(pause).await;
        let began = Instant::now();
        if let Err(problem) = refresh(service).await {
            tracing::debug!(problem.detail, "cannot measure the usage of quotas");
        }
        pause = INTERVAL + PAUSE_FACTOR * began.elapsed();
    }
}

async fn refresh(service: &Service) -> Result<(), Problem> {
    let quotas = service.quotas.0.read().clone();
    if quotas.is_empty() {
        return Ok(());
    }
    let names = quotas.keys().cloned().collect();
    let missing = service.databases().missing(names).await?;
    let open = service.open_replicas().await?.into_iter();
    let mut open: BTreeMap<_, _> = open
        .map(|replica| (replica.name().clone(), replica))
        .collect();
    for (name, quota) in &quotas {
        let options = ReadOptions {
            stale: true,
            ..ReadOptions::default()
        };
        let reader = match (open.remove(name), service.database(name).parts()) {
            (Some(copy), _) => Some(Reader::standalone(service.id, copy, service.demand.clone())),
            (None, Ok(parts)) if open.contains_key(parts.first()) => {
                service.reader(name, &options).await.ok()
            }
            _ => None,
        };
        let usage = match reader {
            Some(reader) => measure(name, quota, reader).await.unwrap_or_default(),
            None if missing.contains(name) => Usage::NoDatabase,
            None => Usage::Unknown,
        };
        let mut current = quota.usage.lock();
        if matches!(usage, Usage::NoDatabase) && !matches!(*current, Usage::NoDatabase) {
            tracing::warn!(database = %name, "store.quotas_mib names a database that does not exist; check its spelling");
        }
        *current = usage;
    }
    Ok(())
}

async fn measure(name: &DatabaseName, quota: &Quota, reader: Reader) -> Result<Usage, ReadFailure> {
    let digest = describe_stats(name, &reader.stats().await?.value).digest;
    let unchanged = match &*quota.usage.lock() {
        Usage::Measured { bytes, digest: old } if *old == digest => Some(*bytes),
        _ => None,
    };
    let bytes = match unchanged {
        Some(bytes) => bytes,
        None => size::total(&reader).await?,
    };
    Ok(Usage::Measured { bytes, digest })
}
