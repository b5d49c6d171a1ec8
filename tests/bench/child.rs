//! Nodes in child processes, which can be measured separately and killed.

use std::io::Write as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use harness::embedded::{name, network};
use harness::{Process, resident};
use kvdb::{Database, Dot, Multiaddr, Node};

use crate::ours;

/// The argument that starts a child. The directory and the cache size follow.
pub(crate) const ARGUMENT: &str = "--node";

/// Caches this small are always full, so any growth comes from the workload.
pub(crate) const SMALL: usize = 8 << 20;
/// Leaves both caches at their default sizes.
pub(crate) const DEFAULT_CACHES: usize = 0;

/// Runs one command per line: `load ROWS PER_BLOCK`, `forget`, `dial ADDRESS`, `wait DOT`.
pub(crate) fn main(dir: &Path, cache: usize) {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .expect("a runtime");
    let (node, db) = runtime.block_on(async {
        let mut options = ours::options(dir).network(network());
        if cache != DEFAULT_CACHES {
            options.store.block_cache_bytes = cache;
            options.store.write_buffer_bytes = cache;
        }
        let node = Node::open(options).await.expect("a node opens");
        let db = node
            .database(&name("bench"))
            .await
            .expect("a database opens");
        (node, db)
    });
    respond(node.listen_addresses().first().expect("listens"));
    for line in std::io::stdin().lines() {
        let line = line.expect("a line");
        let answer = runtime.block_on(execute(&node, &db, &line));
        respond(&answer);
    }
    runtime.block_on(node.close()).expect("closes");
}

fn respond(what: &impl std::fmt::Display) {
    let mut out = std::io::stdout();
    writeln!(out, "{what}")
        .and_then(|()| out.flush())
        .expect("somebody reads");
}

async fn execute(node: &Node, db: &Database, line: &str) -> String {
    let words: Vec<&str> = line.split(' ').collect();
    let number = |word: &str| word.parse::<usize>().expect("a number");
    match words.as_slice() {
        ["load", rows, per_block] => ours::load(db, number(rows), number(per_block))
            .await
            .to_string(),
        ["forget"] => {
            ours::forget(db).await;
            String::new()
        }
        ["dial", address] => {
            node.dial(address.parse::<Multiaddr>().expect("an address"))
                .await
                .expect("connects");
            String::new()
        }
        ["wait", dot] => {
            db.wait_for(dot.parse::<Dot>().expect("a dot"), Duration::from_secs(600))
                .await
                .expect("arrives");
            String::new()
        }
        _ => panic!("unknown command {line:?}"),
    }
}

/// The parent's handle of such a process.
pub(crate) struct Remote {
    process: Process,
    pub address: String,
}

impl Remote {
    pub(crate) fn start(dir: &Path, cache: usize) -> Self {
        let mut command = Command::new(std::env::current_exe().expect("this program"));
        let mut process = Process::piped(command.arg(ARGUMENT).arg(dir).arg(cache.to_string()));
        let address = process.read_line().expect("the child starts");
        Self { process, address }
    }

    /// Sends a command and waits for its result.
    pub(crate) fn call(&mut self, line: &str) -> String {
        self.process.exchange(line)
    }

    pub(crate) fn id(&self) -> u32 {
        self.process.id()
    }

    pub(crate) fn close(mut self) {
        assert!(self.process.wait().success(), "a child failed");
    }
}

/// The peak resident memory of both processes while `work` runs, sampled every 5 ms.
pub(crate) fn peak_memory(ids: [u32; 2], work: impl FnOnce() + Send) -> [u64; 2] {
    let mut peaks = [0; 2];
    std::thread::scope(|scope| {
        let work = scope.spawn(work);
        while !work.is_finished() {
            for (id, peak) in ids.into_iter().zip(&mut peaks) {
                *peak = resident(id).max(*peak);
            }
            std::thread::sleep(Duration::from_millis(5));
        }
    });
    peaks
}
