//! The rate-limited log of the scripts that kvdb stops. Their errors can quote a script or a value, and are left out.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use kvdb::DatabaseName;
use parking_lot::Mutex;

use super::cache::sha1;
use crate::redis::command::Command;
use crate::redis::job::Job;

const INTERVAL: Duration = Duration::from_secs(60);
/// Most lines of one token in an interval, each for another script.
const MAX_LINES: usize = 16;
/// Most scripts of one transaction that a line names.
const MAX_NAMES: usize = 4;

#[derive(Default)]
pub(in crate::redis) struct StopLog(Mutex<Vec<Line>>);

struct Line {
    at: Instant,
    token: Option<String>,
    script: String,
}

impl StopLog {
    pub(in crate::redis) fn add(&self, job: &Job, database: &DatabaseName, client: SocketAddr) {
        // The commands of a pipeline run again one at a time, which finds the script.
        if job.statements.len() > 1 && !job.is_guarded {
            return;
        }
        let sources: BTreeSet<_> = job.commands().filter_map(Command::source).collect();
        let names: Vec<_> = sources.iter().take(MAX_NAMES).map(|it| sha1(it)).collect();
        let script = names.join(",");
        let mut lines = self.0.lock();
        lines.retain(|it| it.at.elapsed() < INTERVAL);
        let earlier = || lines.iter().filter(|it| it.token == job.token);
        if earlier().count() < MAX_LINES && earlier().all(|it| it.script != script) {
            let token = job.token.clone();
            tracing::warn!(script, token, %database, %client, "stopped a Redis script or transaction; its client has the cause");
            lines.push(Line {
                at: Instant::now(),
                token,
                script,
            });
        }
    }
}
