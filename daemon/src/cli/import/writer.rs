//! Writes imported entries in batches of bounded size, retrying while the node's queue is full.

use std::cell::OnceCell;
use std::io::Write as _;
use std::time::{Duration, Instant};

use crdt::Backoff;
use kvdb_client::api::internal::{BatchOp, BatchRequest};
use kvdb_client::{ClientError, Database, Key, WriteOptions, new_request};
use kvdb_import::{Entry, Value};

use crate::cli::failure::Failure;
use crate::encoding::Encoding;
use crate::limits::{IMPORT_ATTEMPTS, IMPORT_BATCH_BYTES, IMPORT_BATCH_OPS, IMPORT_PAUSE};
use crate::problem::{Code, Outcome};

/// An upper bound for the JSON around an op's key and value, plus the JSON around the whole batch.
const OP_OVERHEAD_BYTES: usize = 110;
const LOG_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Writer {
    database: Database,
    options: WriteOptions,
    /// The first batch replaces the values at its keys. Each later one adds a sibling to some of them.
    batches: Vec<BatchRequest>,
    bytes: usize,
    imported: usize,
    /// Whether the server can split batches. Unset until it refuses an atomic one.
    splits: OnceCell<bool>,
    next_log: Option<Instant>,
}

impl Writer {
    pub(super) fn new(database: Database, options: WriteOptions, log_progress: bool) -> Self {
        Self {
            database,
            options,
            batches: Vec::new(),
            bytes: 0,
            imported: 0,
            splits: OnceCell::new(),
            next_log: log_progress.then(Instant::now),
        }
    }

    pub(super) fn imported(&self) -> usize {
        self.imported
    }

    fn pending(&self) -> usize {
        self.batches.first().map_or(0, |batch| batch.ops.len())
    }

    pub(super) fn add(&mut self, entry: &Entry) -> Result<(), Failure> {
        // The winner is written last.
        let ops: Vec<_> = entry
            .values
            .iter()
            .rev()
            .map(|value| put(&entry.key, value))
            .collect();
        let bytes: usize = ops.iter().map(|(_, bytes)| bytes).sum();
        // Pending siblings would otherwise be written after the entry that replaces them.
        let out_of_order = entry.repeated && self.batches.len() > 1;
        if out_of_order
            || self.pending() >= IMPORT_BATCH_OPS
            || self.bytes + bytes > IMPORT_BATCH_BYTES
        {
            self.flush()?;
        }
        self.bytes += bytes;
        self.batches
            .resize_with(self.batches.len().max(ops.len()), BatchRequest::default);
        for (round, (batch, (op, _))) in self.batches.iter_mut().zip(ops).enumerate() {
            let seen = (round > 0).then(Vec::new);
            batch.ops.push(BatchOp { seen, ..op });
        }
        Ok(())
    }

    pub(super) fn flush(&mut self) -> Result<(), Failure> {
        self.batches.iter().try_for_each(|batch| self.send(batch))?;
        self.imported += self.pending();
        self.batches.clear();
        self.bytes = 0;
        if self.next_log.is_some_and(|due| due <= Instant::now()) {
            self.next_log = Some(Instant::now() + LOG_INTERVAL);
            let _ = writeln!(std::io::stderr(), "imported {} keys", self.imported);
        }
        Ok(())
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
