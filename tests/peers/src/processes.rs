//! Runs server processes and reads their resource use.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use harness::{Node, TIMEOUT};
use tempfile::TempDir;

pub const NODES: usize = 3;
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);

/// Stopped servers of any program, with their data below `parent`. Dropping them kills them and deletes their data.
pub fn nodes(program: &Path, parent: &Path, sync_delay_ms: Option<u16>) -> Result<Vec<Node>> {
    let node = |_| {
        let mut node = Node::new(program);
        node.dir = TempDir::with_prefix_in("bench-peers-", parent)?;
        if let Some(delay) = sync_delay_ms.map(|ms| u32::from(ms) * 1_000) {
            // With -D, the server remains the child process.
            let trace = "strace -D -f --seccomp-bpf -o /dev/null -e trace=fsync,fdatasync";
            let words = format!("{trace} -e inject=fsync,fdatasync:delay_enter={delay}");
            node.launcher = words.split(' ').map(str::to_owned).collect();
        }
        Ok(node)
    };
    (0..NODES).map(node).collect()
}

/// Repeats a setup step until it succeeds. Fails with the end of its log if a server exits.
pub async fn until<T>(nodes: &mut [Node], step: impl AsyncFn() -> Result<T>) -> Result<T> {
    let started = Instant::now();
    loop {
        let result = tokio::time::timeout(ATTEMPT_TIMEOUT, step())
            .await
            .map_err(Into::into)
            .flatten();
        if result.is_ok() || started.elapsed() > TIMEOUT {
            return result;
        }
        for (number, node) in nodes.iter_mut().enumerate() {
            if let Some(status) = node.exit_status() {
                let log = node.log();
                let last = log.lines().last().unwrap_or_default();
                return result.context(format!("node {number} ended with {status}: {last}"));
            }
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

pub fn output(command: &mut Command) -> Result<String> {
    let output = command.output();
    let program = command.get_program().display();
    let output = output
        .with_context(|| format!("cannot run {program}; see --help for how to give its path"))?;
    ensure!(
        output.status.success(),
        "{program} failed: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8(output.stdout)?)
}

pub fn cpu_seconds(pids: &[u32]) -> Result<f64> {
    sum(pids, harness::cpu_seconds)
}

/// The bytes that all processes have written to the device that holds a directory. `None` if that is no block device.
pub fn device_bytes(directory: &Path) -> Option<f64> {
    let device = directory.metadata().ok()?.dev();
    let major = (device >> 8) & 0xfff;
    let minor = (device & 0xff) | ((device >> 12) & 0xf_ff00);
    let counters = std::fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/stat")).ok()?;
    let sectors: f64 = counters.split_whitespace().nth(6)?.parse().ok()?;
    Some(sectors * 512.0)
}

pub fn resident_mib(pids: &[u32]) -> Result<f64> {
    sum(pids, |pid| {
        harness::resident(pid) as f64 / f64::from(1 << 20)
    })
}

fn sum(pids: &[u32], measure: fn(u32) -> f64) -> Result<f64> {
    let of = |pid: &u32| {
        ensure!(
            Path::new(&format!("/proc/{pid}")).exists(),
            "no process {pid}"
        );
        Ok(measure(*pid))
    };
    pids.iter().map(of).sum()
}
