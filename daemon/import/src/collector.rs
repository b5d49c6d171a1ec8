//! The checks that all formats share: key syntax, value size and collisions.

use crdt::Key;
use crdt::limits::MAX_VALUE_BYTES;
use kvdb_platform::paths::TEMPORARY_VARIABLE;

use crate::index::{KeyIndex, MEMORY_KEYS};
use crate::report::quote;
use crate::{Entry, ImportError, Options, Position, Report, Sink, Value};

/// Repeated keys that are reported one by one, so that they do not crowd out other notes.
const MAX_LISTED_REPEATS: u64 = 20;

/// Why a reader ends early.
pub(crate) enum Stop {
    Fatal(ImportError),
    Cancelled,
}

impl From<ImportError> for Stop {
    fn from(error: ImportError) -> Self {
        Self::Fatal(error)
    }
}

/// A key as it was written, with its decoded values.
pub(crate) struct Record {
    pub(crate) key: String,
    pub(crate) values: Vec<Value>,
}

impl Record {
    pub(crate) fn new(key: String, bytes: Vec<u8>) -> Self {
        Self {
            key,
            values: vec![Value {
                bytes,
                expires_ms: None,
            }],
        }
    }
}

/// A record, `None` for input that is skipped, or the cause of an error.
pub(crate) type Parsed = Result<Option<Record>, String>;

pub(crate) struct Collector<'a> {
    pub(crate) options: &'a Options,
    pub(crate) report: Report,
    /// The input has several documents, which a repeated key would merge or replace.
    pub(crate) has_documents: bool,
    /// See [`Entry::is_saved`].
    pub(crate) is_saved: bool,
    index: KeyIndex,
    repeats: u64,
    sink: Sink<'a>,
}

impl<'a> Collector<'a> {
    pub(crate) fn run(
        options: &'a Options,
        sink: Sink<'a>,
        reader: impl FnOnce(&mut Self) -> Result<(), Stop>,
    ) -> Report {
        let mut collector = Self {
            options,
            report: Report::default(),
            has_documents: options.key_field.is_some(),
            is_saved: false,
            index: KeyIndex::new(MEMORY_KEYS),
            repeats: 0,
            sink,
        };
        if let Err(Stop::Fatal(error)) = reader(&mut collector) {
            let _ = (collector.sink)(Err(error));
        }
        collector.report
    }

    pub(crate) fn push(&mut self, position: &Position, parsed: Parsed) -> Result<(), Stop> {
        let Some(record) = parsed.transpose() else {
            return Ok(());
        };
        let entry = record.and_then(|record| self.check(position, record));
        if (self.sink)(entry.map_err(|cause| position.error(cause))).is_break() {
            return Err(Stop::Cancelled);
        }
        Ok(())
    }

    /// Fails on input that is known to lack data, unless the options accept that.
    pub(crate) fn incomplete(&mut self, position: &Position, cause: &str) -> Result<(), Stop> {
        if !self.options.allow_incomplete {
            let cause = format!("{cause}; pass --allow-incomplete to accept that");
            return Err(position.error(cause).into());
        }
        self.report.incomplete = Some(cause.to_owned());
        Ok(())
    }

    fn check(&mut self, position: &Position, record: Record) -> Result<Entry, String> {
        let key = Key::parse(&record.key)
            .and_then(|key| Key::parse(&format!("{}{key}", self.options.prefix)))
            .map_err(|error| format!("key {}: {error}", quote(&record.key)))?;
        let mut sizes = record.values.iter().map(|value| value.bytes.len());
        if let Some(bytes) = sizes.find(|bytes| *bytes > MAX_VALUE_BYTES) {
            return Err(too_large(bytes as u64));
        }
        let earlier = self.index.insert(&key, &record, position).map_err(|error| {
            format!("cannot use a temporary file to check for collisions ({error}); set {TEMPORARY_VARIABLE} to a directory with free space")
        })?;
        match &earlier {
            None => {}
            Some(earlier) if earlier.same_values => {
                self.report.note(position, "duplicate of an earlier record");
            }
            Some(earlier) if self.has_documents && !self.options.allow_collisions => {
                let advice = match self.options.key_field {
                    Some(_) => "choose a field that is unique",
                    None => "store each JSON document whole with --key-field instead of --flatten",
                };
                return Err(format!(
                    "{key} would replace the value from {}; {advice}, or pass --allow-collisions to keep the later value",
                    earlier.position
                ));
            }
            Some(earlier) if earlier.same_spelling || self.options.allow_collisions => {
                self.repeats += 1;
                let message = if self.repeats <= MAX_LISTED_REPEATS {
                    &format!("{key} replaces the value from {}", earlier.position)
                } else {
                    "a repeated key replaces an earlier value"
                };
                self.report.note(position, message);
            }
            Some(earlier) => {
                return Err(format!(
                    "key {} collides with {}: both normalize to {key}; rename one, or pass --allow-collisions to keep the later value",
                    quote(&record.key),
                    earlier.position
                ));
            }
        }
        Ok(Entry {
            position: position.clone(),
            key,
            values: record.values,
            repeated: earlier.is_some(),
            is_saved: self.is_saved,
        })
    }
}

pub(crate) fn too_large(bytes: u64) -> String {
    format!(
        "the value has {bytes} bytes, the limit is {MAX_VALUE_BYTES}; store it with `kvdb file put`"
    )
}
