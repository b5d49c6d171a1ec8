//! Measures a put row through the Go client, whose load generator is `go/main.go`.

use std::process::Command;
use std::time::Duration;

use anyhow::Result;

use crate::Args;
use crate::load::{Sample, WARM_UP};
use crate::processes::{cpu_seconds, output, resident_mib};
use crate::rows::Mix;
use crate::systems::{Cluster, DATABASE};

pub async fn throughput(
    cluster: &Cluster,
    leader: usize,
    (mix, callers, size): (Mix, usize, usize),
    pids: &[u32],
    args: &Args,
) -> Result<Sample> {
    let mut urls = args.fleet.clone();
    urls.extend(cluster.nodes.iter().map(harness::Node::url));
    urls.rotate_left(leader);
    if args.leader {
        urls.truncate(1);
    }
    let mut command = Command::new(&args.bench_go);
    command
        .env("GOMAXPROCS", args.threads.to_string())
        .arg(format!("-database={DATABASE}"))
        .arg(format!("-callers={callers}"))
        .arg(format!("-size={size}"))
        .arg(format!("-if-absent={}", matches!(mix, Mix::Create)))
        .arg(format!("-warm-up={}ms", WARM_UP.as_millis()))
        .arg(format!("-duration={}ms", args.duration.as_millis()))
        .args(urls);
    let before = cpu_seconds(pids)?;
    let printed = tokio::task::spawn_blocking(move || output(&mut command)).await??;
    let server_cpu = cpu_seconds(pids)? - before;
    let (total, client_cpu, seconds, latencies): (f64, f64, f64, Vec<u64>) =
        serde_json::from_str(&printed)?;
    let has_pids = !pids.is_empty();
    Ok(Sample {
        rate: Some(latencies.len() as f64 / seconds),
        server_cpu_us: has_pids.then_some(server_cpu * 1e6 / total),
        client_cpu_us: Some(client_cpu * 1e6 / total),
        memory_mib: has_pids.then_some(resident_mib(pids)?),
        ..Sample::of(latencies.into_iter().map(Duration::from_nanos).collect())
    })
}
