//! Writes imported entries in batches of bounded size, retrying while the node's queue is full.

use std::cell::OnceCell;
use std::io::Write as _;
use std::time::{Duration, Instant};

use crdt::Backoff;
use kvdb_client::api::internal::{BatchOp, BatchRequest};
use kvdb_client::{ClientError, Database, Key, ReadOptions, WriteOptions, new_request};
use kvdb_import::{Entry, Value};

use super::current::{Current, compare};
use crate::cli::failure::{Exit, Failure};
use crate::encoding::Encoding;
use crate::limits::{IMPORT_ATTEMPTS, IMPORT_BATCH_BYTES, IMPORT_BATCH_OPS, IMPORT_PAUSE};
use crate::problem::{Code, Outcome};

/// An upper bound for the JSON around an op's key and value, plus the JSON around the whole batch.
const OP_OVERHEAD_BYTES: usize = 110;
const LOG_INTERVAL: Duration = Duration::from_secs(1);

/// What happens to a key that has a value, if its entry is from an export or a salvage file. Other entries always replace it.
pub(super) enum Existing<'a> {
    Replace,
    Keep {
        read: ReadOptions,
        /// Is called for each key that has another value.
        on_skip: &'a dyn Fn(&Key),
    },
}

/// The keys of all finished batches.
#[derive(Default)]
pub(super) struct Outcomes {
    pub(super) imported: usize,
    pub(super) unchanged: usize,
    pub(super) skipped: usize,
    pub(super) last_imported: Option<Key>,
}

/// An entry that awaits its batch.
struct Pending {
    entry: Entry,
    /// One put for each value. The winner is last.
    ops: Vec<BatchOp>,
}

/// The entries of a batch that are not skipped.
#[derive(Default)]
struct Compared {
    absent: Vec<Pending>,
    /// The keys that already have their saved values.
    unchanged: Vec<Key>,
}

pub(super) struct Writer<'a> {
    database: Database,
    options: WriteOptions,
    existing: Existing<'a>,
    pending: Vec<Pending>,
    bytes: usize,
    outcomes: Outcomes,
    /// Whether the server can split batches. Unset until it refuses an atomic one.
    splits: OnceCell<bool>,
    next_log: Option<Instant>,
}

impl<'a> Writer<'a> {
    pub(super) fn new(
        database: Database,
        options: WriteOptions,
        existing: Existing<'a>,
        log_progress: bool,
    ) -> Self {
        Self {
            database,
            options,
            existing,
            pending: Vec::new(),
            bytes: 0,
            outcomes: Outcomes::default(),
            splits: OnceCell::new(),
            next_log: log_progress.then(Instant::now),
        }
    }

    pub(super) fn into_outcomes(self) -> Outcomes {
        self.outcomes
    }

    fn keeps_existing(&self, entry: &Entry) -> bool {
        entry.is_saved && matches!(self.existing, Existing::Keep { .. })
    }

    pub(super) fn add(&mut self, entry: Entry) -> Result<(), Failure> {
        let puts = entry.values.iter().rev();
        let (ops, sizes): (Vec<_>, Vec<_>) = puts.map(|value| put(&entry.key, value)).unzip();
        let bytes: usize = sizes.iter().sum();
        // Pending siblings would otherwise be written after the entry that replaces them.
        let out_of_order = entry.repeated && self.pending.iter().any(|it| it.ops.len() > 1);
        if out_of_order
            || self.pending.len() >= IMPORT_BATCH_OPS
            || self.bytes + bytes > IMPORT_BATCH_BYTES
        {
            self.flush()?;
        }
        self.bytes += bytes;
        self.pending.push(Pending { entry, ops });
        Ok(())
    }

    pub(super) fn flush(&mut self) -> Result<(), Failure> {
        let pending = std::mem::take(&mut self.pending);
        self.bytes = 0;
        let Compared { absent, unchanged } = self.compare(pending)?;
        let count = absent.len();
        let last = absent.last().map(|it| it.entry.key.clone());
        // The first batch has one value of each key. Each later one adds a sibling to some of them.
        let mut batches = Vec::new();
        for Pending { entry, ops } in absent {
            batches.resize_with(batches.len().max(ops.len()), BatchRequest::default);
            for (round, (batch, op)) in batches.iter_mut().zip(ops).enumerate() {
                // A value that was written since the comparison stays, as a sibling.
                let replaces_nothing = round > 0 || self.keeps_existing(&entry);
                let seen = replaces_nothing.then(Vec::new);
                batch.ops.push(BatchOp { seen, ..op });
            }
        }
        let mut sent = Ok(());
        for batch in &batches {
            match self.send(batch) {
                // Go on, or a key would keep only its losing value, which a repeated import skips.
                Err(failure) if matches!(failure.exit, Exit::Unknown) => sent = Err(failure),
                Err(failure) => return sent.and(Err(failure)),
                Ok(()) => {}
            }
        }
        sent?;
        self.confirm(&unchanged)?;
        self.outcomes.imported += count;
        self.outcomes.unchanged += unchanged.len();
        if last.is_some() {
            self.outcomes.last_imported = last;
        }
        if self.next_log.is_some_and(|due| due <= Instant::now()) {
            self.next_log = Some(Instant::now() + LOG_INTERVAL);
            let imported = self.outcomes.imported;
            let _ = writeln!(std::io::stderr(), "imported {imported} keys");
        }
        Ok(())
    }

    /// Sorts out the entries whose keys keep their values, and counts the skipped ones.
    fn compare(&mut self, pending: Vec<Pending>) -> Result<Compared, Failure> {
        let mut compared = Compared::default();
        let is_saved = pending.iter().any(|it| it.entry.is_saved);
        let (true, Existing::Keep { read, on_skip }) = (is_saved, &self.existing) else {
            compared.absent = pending;
            return Ok(compared);
        };
        let entries: Vec<_> = pending.iter().map(|it| &it.entry).collect();
        let found = compare(&self.database, &entries, read)?;
        for (item, current) in pending.into_iter().zip(found) {
            match current {
                Current::Absent => compared.absent.push(item),
                Current::Same => compared.unchanged.push(item.entry.key),
                Current::Different => {
                    self.outcomes.skipped += 1;
                    on_skip(&item.entry.key);
                }
            }
        }
        Ok(compared)
    }

    /// Waits until these keys' values are as durable as a write, since they may come from an import that timed out. A delete that has
    /// seen no value changes nothing, but waits like any write.
    fn confirm(&self, keys: &[Key]) -> Result<(), Failure> {
        if keys.is_empty() {
            return Ok(());
        }
        let unchanging = |key: &Key| BatchOp {
            delete: Some(key.to_string()),
            seen: Some(Vec::new()),
            ..BatchOp::default()
        };
        let ops: Vec<_> = keys.iter().map(unchanging).collect();
        self.send(&ops.into())
    }

    /// A partitioned database refuses an atomic batch that spans entities, so that batch and all later ones are split. Splitting
    /// has no effect in a plain database, where the request then fails as before.
    fn apply(
        &self,
        lines: &[u8],
        options: &WriteOptions,
        mut is_new: bool,
    ) -> Result<(), ClientError> {
        // Only the first call has a request id that was never sent.
        let mut import = |is_split: bool| {
            let writer = self.database.with_new_request(std::mem::take(&mut is_new));
            writer.import_lines(lines, is_split, options)
        };
        if self.splits.get() != Some(&true) {
            let written = import(false);
            if !is_bad_request(&written) || !self.splits.get_or_init(|| self.server_splits()) {
                return written.map(drop);
            }
        }
        import(true).map(drop)
    }

    /// Releases without partitions refuse the parameter. An empty batch needs no more rights than the import, whereas listing
    /// the partitions needs read access to the whole database.
    fn server_splits(&self) -> bool {
        !is_bad_request(
            &self
                .database
                .apply_lines_split(b"", &WriteOptions::default()),
        )
    }

    fn send(&self, batch: &BatchRequest) -> Result<(), Failure> {
        let options = WriteOptions {
            request: Some(new_request()),
            ..self.options.clone()
        };
        let mut backoff = Backoff::new(IMPORT_PAUSE / 4, IMPORT_PAUSE);
        let lines = batch.to_lines()?;
        let mut attempts = 0;
        let mut maybe_written = false;
        while let Err(mut error) = self.apply(&lines, &options, attempts == 0) {
            if maybe_written {
                error = error.after_unknown();
            }
            maybe_written = error.outcome != Outcome::NotWritten;
            attempts += 1;
            if error.code() != Some(Code::QueueFull) {
                return Err(error.into());
            }
            if attempts == IMPORT_ATTEMPTS {
                return Err(Failure::from(error).and(&format!("; tried {attempts} times")));
            }
            std::thread::sleep(backoff.next_delay());
        }
        Ok(())
    }
}

fn is_bad_request<T>(result: &Result<T, ClientError>) -> bool {
    matches!(result, Err(error) if error.code() == Some(Code::BadRequest))
}

/// Builds a put in the shorter encoding, and an upper bound for its size in a request.
fn put(key: &Key, value: &Value) -> (BatchOp, usize) {
    let base64_bytes = value.bytes.len().div_ceil(3) * 4;
    let (encoding, text, bytes) =
        match std::str::from_utf8(&value.bytes).map(|text| (text, escaped_len(text))) {
            Ok((text, bytes)) if bytes <= base64_bytes => (Encoding::Utf8, text.to_owned(), bytes),
            _ => (
                Encoding::Base64,
                Encoding::base64(&value.bytes),
                base64_bytes,
            ),
        };
    let op = BatchOp {
        put: Some(key.to_string()),
        encoding: Some(encoding),
        value: Some(text),
        expires_ms: value.expires_ms,
        ..BatchOp::default()
    };
    (op, OP_OVERHEAD_BYTES + escaped_len(key.as_str()) + bytes)
}

/// The length of text inside a JSON string.
fn escaped_len(text: &str) -> usize {
    let length = |byte| match byte {
        b'"' | b'\\' | b'\n' | b'\r' | b'\t' | 0x08 | 0x0c => 2,
        ..b' ' => 6,
        _ => 1,
    };
    text.bytes().map(length).sum()
}
