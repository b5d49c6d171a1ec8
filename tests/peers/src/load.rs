//! Measures one row on one cluster.

use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::processes::{cpu_seconds, device_bytes, resident_mib};
use crate::rows::{BATCH, CALLERS, Mix, Row, SMALL};
use crate::systems::{Client, Cluster, Consistency, System, WATCHED_KEY};
use crate::{Args, data, go};

pub const WARM_UP: Duration = Duration::from_millis(300);
/// Lets every node become idle after the start, and after the keys are preloaded.
const SETTLE: Duration = Duration::from_millis(1_500);
const WATCH_INTERVAL: Duration = Duration::from_millis(2);
const FAILOVER_INTERVAL: Duration = Duration::from_millis(10);

/// One round's figures. Those that do not apply to the row are `None`.
#[derive(Default)]
pub struct Sample {
    pub rate: Option<f64>,
    pub p50_ms: Option<f64>,
    pub p99_ms: Option<f64>,
    pub server_cpu_us: Option<f64>,
    pub client_cpu_us: Option<f64>,
    pub memory_mib: Option<f64>,
    /// Written to the device, by all nodes.
    pub disk_kb: Option<f64>,
    pub calls_per_block: Option<f64>,
    /// The median latency, in units of `--sync-delay`.
    pub syncs_awaited: Option<f64>,
    pub errors: usize,
}

impl Sample {
    pub fn of(mut latencies: Vec<Duration>) -> Self {
        latencies.sort_unstable();
        let percentile =
            |rank: usize| Some(latencies.get(latencies.len() * rank / 100)?.as_secs_f64() * 1e3);
        Self {
            p50_ms: percentile(50),
            p99_ms: percentile(99),
            ..Self::default()
        }
    }
}

impl fmt::Display for Sample {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.rate {
            Some(rate) => {
                write!(f, "{rate:.0} a second, {} errors", self.errors)?;
                let cpu = self.server_cpu_us;
                cpu.map_or(Ok(()), |cpu| write!(f, ", {cpu:.0} µs of CPU each"))
            }
            None => write!(f, "{:.2} ms", self.p50_ms.unwrap_or(f64::NAN)),
        }
    }
}

pub async fn measure(
    cluster: &mut Cluster,
    system: System,
    row: Row,
    args: &Args,
) -> Result<Sample> {
    sleep(SETTLE).await;
    let leader = cluster.leader().await?;
    let mut clients = cluster.clients.clone();
    clients.rotate_left(leader);
    let follower = Arc::clone(&clients[1 % clients.len()]);
    let Some((mix, callers, size)) = row.load() else {
        return match row {
            Row::Watch => watch_delay(&*clients[0], &*follower, args.duration).await,
            _ if clients[0].fails_over_at_once() => failover(cluster, leader, &clients[0]).await,
            _ => failover(cluster, leader, &follower).await,
        };
    };
    if matches!(mix, Mix::Get(_) | Mix::Zipf) {
        preload(&*clients[0], size).await?;
    }
    if args.leader {
        clients.truncate(1);
    }
    let load = (mix, callers, size);
    // A single caller uses each node in turn.
    let callers: Vec<Vec<_>> = match callers {
        1 => vec![clients],
        _ => clients
            .into_iter()
            .cycle()
            .take(callers)
            .map(|it| vec![it])
            .collect(),
    };
    let pids: Vec<_> = cluster
        .nodes
        .iter()
        .map(harness::Node::pid)
        .chain(args.pids.clone())
        .collect();
    let (periods, period) = row.periods(args.duration);
    let mut errors = 0;
    let run = || throughput(&callers, (mix, size), period, &pids, &args.dir);
    for number in 1..periods {
        let sample = run().await?;
        eprintln!("period {number}: {sample}");
        errors += sample.errors;
    }
    let mut sample = match system {
        System::KvdbGo => go::throughput(cluster, leader, load, &pids, args).await?,
        _ => run().await?,
    };
    sample.errors += errors;
    let delays = sample.p50_ms.zip(args.sync_delay);
    sample.syncs_awaited = delays.map(|(latency, delay)| latency / f64::from(delay));
    Ok(sample)
}

async fn preload(client: &dyn Client, size: usize) -> Result<()> {
    let puts = stream::iter(data::preloaded(size)).map(|id| put(client, id, size));
    puts.buffer_unordered(4 * CALLERS)
        .try_collect::<()>()
        .await?;
    sleep(SETTLE).await;
    Ok(())
}

async fn put(client: &dyn Client, id: u64, size: usize) -> Result<()> {
    client.put(data::key(id), data::value(id, size)).await
}

async fn get(client: &dyn Client, id: u64, size: usize, level: Consistency) -> Result<()> {
    data::verify(id, size, client.get(data::key(id), level).await?.as_deref())
}

async fn throughput(
    callers: &[Vec<Arc<dyn Client>>],
    (mix, size): (Mix, usize),
    duration: Duration,
    pids: &[u32],
    directory: &Path,
) -> Result<Sample> {
    let run = |duration| {
        let end = Instant::now() + duration;
        let callers = callers
            .iter()
            .map(|clients| call_until(clients.clone(), mix, size, end));
        callers.collect::<JoinSet<_>>().join_all()
    };
    let cpu = || anyhow::Ok((cpu_seconds(pids)?, cpu_seconds(&[std::process::id()])?));
    let warm_up = run(WARM_UP).await;
    let blocks = callers[0][0].blocks();
    let written = device_bytes(directory);
    let before = cpu()?;
    let started = Instant::now();
    let mut tallies = run(duration).await;
    let elapsed = started.elapsed();
    let after = cpu()?;
    let written = written.zip(device_bytes(directory));
    let blocks = blocks.zip(callers[0][0].blocks());
    let blocks = blocks.filter(|_| !matches!(mix, Mix::Get(_) | Mix::Zipf));

    let mut latencies = Vec::new();
    for tally in &mut tallies {
        latencies.append(&mut tally.latencies);
        if let Some(id) = tally.last_key
            && let Err(error) = get(&*callers[0][0], id, size, Consistency::Default).await
        {
            tally.failed(error);
        }
    }
    tallies.extend(warm_up);
    if let Some(error) = tallies.iter().find_map(|tally| tally.error.as_ref()) {
        eprintln!("a call failed: {error:#}");
    }
    let count = latencies.len() as f64;
    let has_pids = !pids.is_empty();
    Ok(Sample {
        rate: Some(count / elapsed.as_secs_f64()),
        server_cpu_us: has_pids.then_some((after.0 - before.0) * 1e6 / count),
        client_cpu_us: Some((after.1 - before.1) * 1e6 / count),
        memory_mib: has_pids.then_some(resident_mib(pids)?),
        disk_kb: written.map(|(before, after)| (after - before) / 1e3 / count),
        calls_per_block: blocks.map(|(before, after)| count / (after - before) as f64),
        errors: tallies.iter().map(|tally| tally.errors).sum(),
        ..Sample::of(latencies)
    })
}

/// One caller's results. Only successful calls have latencies.
#[derive(Default)]
struct Tally {
    latencies: Vec<Duration>,
    last_key: Option<u64>,
    errors: usize,
    error: Option<anyhow::Error>,
}

impl Tally {
    fn failed(&mut self, error: anyhow::Error) {
        self.errors += 1;
        self.error.get_or_insert(error);
    }
}

/// Makes one call, and returns a key that it wrote.
async fn call(client: &dyn Client, mix: Mix, size: usize) -> Result<Option<u64>> {
    let entry = |id| (data::key(id), data::value(id, size));
    let id = match mix {
        Mix::Get(_) => rand::random_range(data::preloaded(size)),
        Mix::Zipf => data::zipfian(),
        _ => rand::random(),
    };
    match mix {
        Mix::Get(level) => return get(client, id, size, level).await.map(|()| None),
        Mix::Zipf if rand::random() => {
            return get(client, id, size, Consistency::Default)
                .await
                .map(|()| None);
        }
        Mix::Put | Mix::Zipf => put(client, id, size).await?,
        Mix::Create => client.create(data::key(id), data::value(id, size)).await?,
        Mix::Batch => {
            let ids = std::iter::repeat_with(rand::random)
                .take(BATCH - 1)
                .chain([id]);
            let entries = ids.map(entry).collect();
            client.batch(entries).await?;
        }
    }
    Ok(Some(id))
}

async fn call_until(clients: Vec<Arc<dyn Client>>, mix: Mix, size: usize, end: Instant) -> Tally {
    let mut tally = Tally::default();
    let mut now = Instant::now();
    let mut calls = 0;
    // Whole turns give each node the same weight.
    while now < end || calls % clients.len() != 0 {
        let result = call(&*clients[calls % clients.len()], mix, size).await;
        calls += 1;
        let started = std::mem::replace(&mut now, Instant::now());
        match result {
            Ok(key) => {
                tally.last_key = key.or(tally.last_key);
                tally.latencies.push(now - started);
            }
            Err(error) => tally.failed(error),
        }
    }
    tally
}

/// The time from the start of a put until a watcher on another node has the value.
async fn watch_delay(
    writer: &dyn Client,
    watcher: &dyn Client,
    duration: Duration,
) -> Result<Sample> {
    let mut events = watcher.watch().await?;
    let mut delays = Vec::new();
    let end = Instant::now() + duration;
    while Instant::now() < end {
        let value = data::value(rand::random(), SMALL);
        let started = Instant::now();
        let seen = async {
            while events.try_next().await?.context("the watch ended")? != value {}
            Ok(started.elapsed())
        };
        delays.push(tokio::try_join!(seen, writer.put(WATCHED_KEY.to_owned(), value.clone()))?.0);
        sleep(WATCH_INTERVAL).await;
    }
    Ok(Sample::of(delays))
}

/// The time from killing a node until a new put succeeds. Puts start at a fixed rate, so that the
/// clients' timeouts play no part.
async fn failover(
    cluster: &mut Cluster,
    leader: usize,
    client: &Arc<dyn Client>,
) -> Result<Sample> {
    let before = rand::random();
    put(&**client, before, SMALL).await?;
    let node = cluster.nodes.get(leader);
    node.context("the failover row cannot be used with --fleet")?
        .signal(harness::Signal::KILL);
    let killed = Instant::now();
    let mut ticks = tokio::time::interval(FAILOVER_INTERVAL);
    let mut puts = stream::FuturesUnordered::new();
    let pause = loop {
        tokio::select! {
            _ = ticks.tick() => puts.push(put(&**client, rand::random(), SMALL)),
            Some(result) = puts.next() => if result.is_ok() {
                break killed.elapsed();
            },
        }
    };
    drop(puts);
    let survived = get(&**client, before, SMALL, Consistency::Default).await;
    let failure = survived
        .err()
        .inspect(|error| eprintln!("a call failed: {error:#}"));
    Ok(Sample {
        p99_ms: None,
        errors: failure.is_some().into(),
        ..Sample::of(vec![pause])
    })
}
