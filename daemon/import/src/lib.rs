//! Streaming readers for `kvdb import`: JSON, Consul, `CouchDB` and etcd exports, tables, configuration files and directory trees.
//!
//! A reader passes each entry or error to a callback, and continues after an error that affects only one record.
//! Memory use depends on the largest record, except that `.env`, `.properties` and YAML files are read whole. Messages never
//! quote values.

mod collector;
mod couchdb;
mod detect;
mod directory;
mod documents;
mod index;
mod json;
mod nested;
mod record;
mod report;
mod rows;
mod scanner;
mod settings;
mod table;
#[cfg(test)]
mod tests;
mod text;

use std::io::Read;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use crdt::limits::{MAX_KEY_BYTES, MAX_VALUE_BYTES};
use crdt::{Key, Prefix};

use collector::Collector;
pub use report::{ImportError, Note, Position, Report};
pub use text::Charset;

/// The longest JSON record. Fits ten values of the maximum size with every byte escaped.
pub const MAX_RECORD_BYTES: usize = 10 * (6 * (MAX_VALUE_BYTES + MAX_KEY_BYTES) + 4_096);

/// The format of a file or stream.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, strum::Display, strum::EnumString, strum::VariantNames,
)]
#[strum(serialize_all = "lowercase")]
#[non_exhaustive]
pub enum Format {
    /// Objects with `key` and `value`, in an array or one after another.
    Json,
    /// The same as [`Self::Json`].
    Ndjson,
    /// The output of `consul kv export`.
    Consul,
    /// The output of `etcdctl get -w json`.
    Etcd,
    /// A table separated by commas, semicolons or vertical bars.
    Csv,
    /// A table separated by tabs.
    Tsv,
    /// `NAME=value` lines, as in a `.env` file.
    Env,
    /// A Java `.properties` file.
    Properties,
    /// Nested YAML, with one key per leaf.
    Yaml,
}

/// How to read the input.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
#[expect(clippy::struct_excessive_bools, reason = "independent options")]
pub struct Options {
    /// Overrides format detection.
    pub format: Option<Format>,
    /// The character set of input without a byte-order mark. Defaults to UTF-8.
    pub charset: Option<Charset>,
    /// Prepended to every key.
    pub prefix: Prefix,
    /// The name of a table's key column, or without a header its number from 1. Defaults to `key`.
    pub key_column: Option<String>,
    /// As [`Self::key_column`], for the values. Defaults to `value`.
    pub value_column: Option<String>,
    /// The table has no header, even if one of its rows looks like one. The columns default to 1 and 2.
    pub no_header: bool,
    /// Store each JSON document whole, under the value of this field.
    pub key_field: Option<String>,
    /// Keep the later value when two spellings normalize to one key, or two documents have one key, instead of failing.
    pub allow_collisions: bool,
    /// Accept empty input and an export or salvage file that lacks records, and only report them in [`Report::incomplete`].
    pub allow_incomplete: bool,
    /// Read JSON or YAML as nested configuration, with one key per leaf.
    pub flatten: bool,
    /// Treat quotes in a table as ordinary characters.
    pub keep_quotes: bool,
    /// The input's name, whose extension identifies `.env`, `.properties` and YAML files.
    pub file_name: Option<PathBuf>,
}

/// A validated key with its values.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// Where the entry was read.
    pub position: Position,
    /// The normalized key, including the prefix.
    pub key: Key,
    /// One value, or siblings with the winner first.
    pub values: Vec<Value>,
    /// Whether an earlier entry had the same key.
    pub repeated: bool,
    /// Whether the input's first record shows it to be an export or a salvage file of kvdb.
    pub is_saved: bool,
}

/// One value of an [`Entry`].
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Value {
    /// The decoded bytes.
    pub bytes: Vec<u8>,
    /// The expiry in Unix milliseconds.
    pub expires_ms: Option<u64>,
}

/// Receives entries and errors in input order, and can stop the reader.
pub type Sink<'a> = &'a mut dyn FnMut(Result<Entry, ImportError>) -> ControlFlow<()>;

/// Reads a file or stream.
pub fn read(input: &mut dyn Read, options: &Options, sink: Sink<'_>) -> Report {
    Collector::run(options, sink, |out| detect::read(input, out))
}

/// Reads each regular file below `root` as one value, with its relative path as the key.
pub fn read_directory(root: &Path, options: &Options, sink: Sink<'_>) -> Report {
    Collector::run(options, sink, |out| directory::read(root, out))
}
