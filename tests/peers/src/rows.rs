//! The workloads.
//!
//! | Row | Load |
//! | --- | --- |
//! | Get | Uniform over 10,000 keys, or 2,000 with 4 KiB values, so all data is cached |
//! | Put | New random keys with incompressible values; each caller's last write is read back |
//! | Put if absent | The same with a condition: a transaction in etcd, and `create` in NATS |
//! | Put, tenth minute | Runs only on request. It prints each of ten minutes of puts, and reports the last |
//! | Batch of 16 puts | Atomic batches a second; NATS KV has none |
//! | 100 ms WAN | A cluster whose nodes reach each other through proxies that add 50 ms each way. Clients are local to their node |
//! | Mixed, Zipfian | Half overwrites and half default gets of 10,000 keys, with exponent 0.99 |
//! | Watch delay | Median time from the start of a put to its event at another node |
//! | Failover pause | Time from SIGKILL of the leader or first holder until a new put succeeds, starting one every 10 ms. kvdb's async client was using the killed node; the other clients use a survivor |

use std::time::Duration;

use crate::systems::{Consistency, System};

pub const CALLERS: usize = 64;
pub const SMALL: usize = 100;
pub const LARGE: usize = 4_096;
/// Puts in a batch.
pub const BATCH: usize = 16;

/// In the order of the table.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum Row {
    GetStale,
    Get,
    GetConfirmed,
    Get4k,
    Put1,
    Conditional1,
    Watch,
    Zipf,
    Put64,
    Put4k,
    Conditional,
    Batch,
    Sustained,
    Failover,
    WanGet,
    WanPut,
}

/// What each caller repeats.
#[derive(Clone, Copy)]
pub enum Mix {
    /// Puts of new keys.
    Put,
    /// Puts of new keys, on condition that they are absent.
    Create,
    /// Atomic batches of puts of new keys.
    Batch,
    /// Gets of uniformly chosen keys.
    Get(Consistency),
    /// Equal shares of overwrites and default gets, with Zipfian keys.
    Zipf,
}

impl Row {
    pub fn title(self) -> &'static str {
        match self {
            Self::GetStale => "Get, stale",
            Self::Get => "Get, default",
            Self::GetConfirmed => "Get, confirmed",
            Self::Get4k => "Get, stale, 4 KiB",
            Self::Put1 => "Put, one caller",
            Self::Conditional1 => "Put if absent, one caller",
            Self::Watch => "Watch delay",
            Self::Zipf => "Mixed, Zipfian",
            Self::Put64 => "Put",
            Self::Put4k => "Put, 4 KiB",
            Self::Conditional => "Put if absent",
            Self::Batch => "Batch of 16 puts",
            Self::Sustained => "Put, tenth minute",
            Self::Failover => "Failover pause",
            Self::WanGet => "Get, one caller, 100 ms WAN",
            Self::WanPut => "Put, one caller, 100 ms WAN",
        }
    }

    /// The mix, callers and value size of a row that measures throughput.
    pub fn load(self) -> Option<(Mix, usize, usize)> {
        Some(match self {
            Self::GetStale => (Mix::Get(Consistency::Stale), CALLERS, SMALL),
            Self::Get => (Mix::Get(Consistency::Default), CALLERS, SMALL),
            Self::GetConfirmed => (Mix::Get(Consistency::Confirmed), CALLERS, SMALL),
            Self::Get4k => (Mix::Get(Consistency::Stale), CALLERS, LARGE),
            Self::Put1 | Self::WanPut => (Mix::Put, 1, SMALL),
            Self::WanGet => (Mix::Get(Consistency::Default), 1, SMALL),
            Self::Conditional1 => (Mix::Create, 1, SMALL),
            Self::Conditional => (Mix::Create, CALLERS, SMALL),
            Self::Batch => (Mix::Batch, CALLERS, SMALL),
            Self::Zipf => (Mix::Zipf, CALLERS, SMALL),
            Self::Put64 | Self::Sustained => (Mix::Put, CALLERS, SMALL),
            Self::Put4k => (Mix::Put, CALLERS, LARGE),
            Self::Watch | Self::Failover => return None,
        })
    }

    /// How many times in a row the load is measured, and for how long.
    pub fn periods(self, usual: Duration) -> (u32, Duration) {
        match self {
            Self::Sustained => (10, Duration::from_secs(60)),
            _ => (1, usual),
        }
    }

    /// Whether the row runs on a cluster whose nodes are far apart.
    pub fn is_wan(self) -> bool {
        matches!(self, Self::WanGet | Self::WanPut)
    }

    /// NATS KV has no read that consults a quorum, and no batch. The Go load generator only puts.
    pub fn applies_to(self, system: System) -> bool {
        match system {
            System::Nats => !matches!(self, Self::GetConfirmed | Self::Batch),
            System::KvdbGo => matches!(
                self,
                Self::Put1 | Self::Put64 | Self::Put4k | Self::Conditional1 | Self::Conditional
            ),
            _ => true,
        }
    }
}
