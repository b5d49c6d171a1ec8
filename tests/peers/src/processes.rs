//! Runs server processes and reads their resource use.

use std::fs::{self, File};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use tempfile::TempDir;

pub const NODES: usize = 3;
const START_TIMEOUT: Duration = Duration::from_secs(60);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);

/// The servers of one cluster. Dropping them kills them and deletes their data.
pub struct Processes {
    children: Vec<Child>,
    directory: TempDir,
}

impl Processes {
    pub fn new(parent: &Path) -> Result<Self> {
        Ok(Self {
            children: Vec::new(),
            directory: TempDir::with_prefix_in("bench-peers-", parent)?,
        })
    }

    pub fn path(&self, node: usize, kind: &str) -> PathBuf {
        self.directory.path().join(format!("{node}.{kind}"))
    }

    /// Starts the next node. It inherits no variables, which could change its default settings.
    pub fn spawn(&mut self, command: &mut Command) -> Result<()> {
        let log = File::create(self.path(self.children.len(), "log"))?;
        command
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log);
        self.children.push(isolate(command).spawn()?);
        Ok(())
    }

    pub fn pids(&self) -> impl Iterator<Item = u32> {
        self.children.iter().map(Child::id)
    }

    pub fn kill(&mut self, node: usize) -> Result<()> {
        let child = self.children.get_mut(node);
        Ok(child
            .context("the failover row cannot be used with --fleet")?
            .kill()?)
    }

    /// Repeats a setup step until it succeeds. Fails with the end of its log if a server exits.
    pub async fn until<T>(&mut self, step: impl AsyncFn() -> Result<T>) -> Result<T> {
        let started = Instant::now();
        loop {
            let result = tokio::time::timeout(ATTEMPT_TIMEOUT, step())
                .await
                .map_err(Into::into)
                .flatten();
            if result.is_ok() || started.elapsed() > START_TIMEOUT {
                return result;
            }
            for node in 0..self.children.len() {
                if let Some(status) = self.children[node].try_wait()? {
                    let log = fs::read_to_string(self.path(node, "log"))?;
                    let last = log.lines().last().unwrap_or_default();
                    return result.context(format!("node {node} ended with {status}: {last}"));
                }
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
}

impl Drop for Processes {
    fn drop(&mut self) {
        for child in &mut self.children {
            drop(child.kill().and_then(|()| child.wait()));
        }
    }
}

fn isolate(command: &mut Command) -> &mut Command {
    command
        .env_clear()
        .envs(std::env::var_os("PATH").map(|path| ("PATH", path)))
}

pub fn output(command: &mut Command) -> Result<String> {
    let output = isolate(command).output();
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

/// Free loopback ports for each node's clients and peers.
pub fn ports() -> Result<[[u16; NODES]; 2]> {
    let (mut ports, mut reserved) = ([[0; NODES]; 2], Vec::new());
    for port in ports.as_flattened_mut() {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        *port = listener.local_addr()?.port();
        reserved.push(listener);
    }
    Ok(ports)
}

/// The total user and system time of the processes.
pub fn cpu_seconds(pids: &[u32]) -> Result<f64> {
    Ok(stat(pids, &[14, 15])? / rustix::param::clock_ticks_per_second() as f64)
}

pub fn resident_mib(pids: &[u32]) -> Result<f64> {
    Ok(stat(pids, &[24])? * rustix::param::page_size() as f64 / f64::from(1 << 20))
}

/// Sums fields of `/proc/PID/stat`, numbered as in its manual page.
fn stat(pids: &[u32], fields: &[usize]) -> Result<f64> {
    let mut sum = 0.0;
    for pid in pids {
        let text = fs::read_to_string(format!("/proc/{pid}/stat"))
            .with_context(|| format!("no process {pid}"))?;
        let after_name = text.rsplit(')').next().unwrap_or_default();
        for (field, value) in (3..).zip(after_name.split_whitespace()) {
            if fields.contains(&field) {
                sum += value.parse::<f64>()?;
            }
        }
    }
    Ok(sum)
}
