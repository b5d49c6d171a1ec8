//! Writers at every member of a fleet, and the history of what the fleet confirmed to them.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::JoinHandle;
use std::time::Duration;

use harness::{Fleet, wait_for};
use kvdb_client::{ClientError, Condition, Database, Entry, Key, WriteOptions};
use tests::database_client;

const ROUND_INTERVAL: Duration = Duration::from_millis(25);
/// Rounds that each writer must complete to show that its member serves.
const PROGRESS_ROUNDS: usize = 10;

/// The confirmed writes. A failed write may or may not exist, so it is not recorded.
#[derive(Clone, Default)]
pub(crate) struct History {
    /// Each key's value is the key itself.
    puts: Vec<String>,
    /// Keys with the dot that was deleted. A put that was forwarded twice during a failover may survive under another dot.
    deletes: Vec<(String, String)>,
}

impl History {
    /// Compares the history with a listing through each member.
    pub(crate) fn check(&self, fleet: &Fleet, database: &str) -> Result<(), String> {
        for member in fleet.members() {
            let client = database_client(&fleet[member], database);
            let listing = wait_for(&format!("a listing of {database}"), || {
                client.list("")?.collect::<Result<Vec<Entry>, _>>()
            });
            let entries: BTreeMap<&String, &Entry> =
                listing.iter().map(|entry| (&entry.key, entry)).collect();
            if let Some(key) = self.puts.iter().find(|key| {
                entries
                    .get(key)
                    .is_none_or(|entry| entry.value != key.as_bytes())
            }) {
                return Err(format!(
                    "member {member} lacks the confirmed put of {key} in {database}"
                ));
            }
            if let Some((key, _)) = self
                .deletes
                .iter()
                .find(|(key, dot)| entries.get(key).is_some_and(|entry| entry.dot == *dot))
            {
                return Err(format!(
                    "member {member} lacks the confirmed delete of {key} in {database}"
                ));
            }
        }
        Ok(())
    }
}

impl fmt::Display for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} confirmed puts, {} confirmed deletes",
            self.puts.len(),
            self.deletes.len()
        )
    }
}

#[derive(Default)]
struct Progress {
    history: History,
    rounds: usize,
    last_error: Option<ClientError>,
}

struct Writer {
    member: usize,
    client: Database,
    progress: Mutex<Progress>,
    stop: AtomicBool,
}

impl Writer {
    fn progress(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock().expect("the writer has not panicked")
    }

    fn run(&self) {
        for round in (0..u64::MAX).take_while(|_| !self.stop.load(Ordering::Relaxed)) {
            match self.round(round) {
                Ok(()) => self.progress().rounds += 1,
                Err(error) => self.progress().last_error = Some(error),
            }
            std::thread::sleep(ROUND_INTERVAL);
        }
    }

    /// A plain put, a conditional put, and a put that is deleted again.
    fn round(&self, round: u64) -> Result<(), ClientError> {
        let put = |kind: &str, condition| {
            let key = Key::parse(&format!("/{}/{round}/{kind}", self.member)).expect("a valid key");
            let options = WriteOptions {
                condition,
                ..WriteOptions::default()
            };
            self.client
                .put(&key, key.as_str().as_bytes(), &options)
                .map(|written| (key, written.dot.expect("a put has a dot")))
        };
        for (kind, condition) in [("plain", None), ("conditional", Some(Condition::IfAbsent))] {
            let (key, _) = put(kind, condition)?;
            self.progress().history.puts.push(key.as_str().to_owned());
        }
        let (key, dot) = put("deleted", None)?;
        let options = WriteOptions {
            seen: vec![dot.parse().expect("a valid dot")],
            ..WriteOptions::default()
        };
        // A lagging holder of the old release responds `absent` and deletes nothing.
        if self.client.delete(&key, &options)?.op.as_deref() == Some("deleted") {
            self.progress()
                .history
                .deletes
                .push((key.as_str().to_owned(), dot));
        }
        Ok(())
    }
}

/// One writer for each member, all on the same database.
pub(crate) struct Workload {
    pub database: &'static str,
    writers: Vec<Arc<Writer>>,
    threads: Vec<JoinHandle<()>>,
}

impl Workload {
    pub(crate) fn start(fleet: &Fleet, database: &'static str) -> Self {
        let start = |member| {
            let client = database_client(&fleet[member], database);
            let writer = Arc::new(Writer {
                member,
                client,
                progress: Mutex::default(),
                stop: AtomicBool::new(false),
            });
            (
                Arc::clone(&writer),
                std::thread::spawn(move || writer.run()),
            )
        };
        let (writers, threads) = fleet.members().map(start).unzip();
        Self {
            database,
            writers,
            threads,
        }
    }

    pub(crate) fn wait_for_progress(&self) {
        let goals: Vec<usize> = self
            .writers
            .iter()
            .map(|writer| writer.progress().rounds + PROGRESS_ROUNDS)
            .collect();
        for (writer, goal) in self.writers.iter().zip(goals) {
            wait_for(
                &format!(
                    "writes to {} through member {}",
                    self.database, writer.member
                ),
                || {
                    let progress = writer.progress();
                    if progress.rounds >= goal {
                        Ok(())
                    } else {
                        Err(format!("last error: {:?}", progress.last_error))
                    }
                },
            );
        }
    }

    pub(crate) fn history(&self) -> History {
        let mut all = History::default();
        for writer in &self.writers {
            let History { puts, deletes } = writer.progress().history.clone();
            all.puts.extend(puts);
            all.deletes.extend(deletes);
        }
        all
    }

    pub(crate) fn stop(&mut self) {
        self.writers
            .iter()
            .for_each(|writer| writer.stop.store(true, Ordering::Relaxed));
        self.threads
            .drain(..)
            .for_each(|thread| thread.join().expect("the writer has not panicked"));
    }
}
