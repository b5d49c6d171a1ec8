//! The `import` and `export` commands: lossless NDJSON transfer.

use std::fs::File;
use std::io::{IsTerminal as _, Read, Write as _};
use std::time::{Duration, Instant, SystemTime};

use kvdb::Key;
use kvdb_client::{Database, Lines, Method, WriteOptions, read_body};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::args::ImportArgs;
use super::failure::Failure;
use crate::encoding::Encoding;
use crate::limits::{
    IMPORT_ATTEMPTS, IMPORT_BATCH_BYTES, IMPORT_BATCH_OPS, IMPORT_PAUSE, MAX_VALUE_BYTES,
    MAX_WRITER_SIBLINGS,
};
use crate::problem::{Code, Outcome};

/// One line of an export.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct ValueLine {
    key: String,
    encoding: Encoding,
    value: String,
    /// When it expires, in Unix milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    expires_ms: Option<u64>,
}

/// The last line of an export.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct EndLine {
    end: Count,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Count {
    count: usize,
}

/// A line of an export with `--siblings`: all that is alive at a key, the winner first.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SiblingsLine {
    key: String,
    siblings: Vec<SiblingValue>,
}

/// One of them. Its dot, stamp and author are for people: an import is a write of its own.
#[derive(Deserialize)]
struct SiblingValue {
    encoding: Encoding,
    value: String,
    expires_ms: Option<u64>,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Line {
    End(EndLine),
    Value(ValueLine),
    Siblings(SiblingsLine),
}

impl SiblingsLine {
    /// Its values in the order in which they are to be put, so that the winner is the last.
    fn values(self) -> impl Iterator<Item = ValueLine> {
        let Self { key, siblings } = self;
        siblings.into_iter().rev().map(move |sibling| {
            let SiblingValue {
                encoding,
                value,
                expires_ms,
            } = sibling;
            ValueLine {
                key: key.clone(),
                encoding,
                value,
                expires_ms,
            }
        })
    }
}

/// `kvdb import`
pub(super) fn import(args: &ImportArgs) -> Result<(), Failure> {
    let client = args.client.database()?;
    let mut import = Import {
        client,
        options: args.write.options(None),
        batches: vec![Vec::new()],
        bytes: 0,
        imported: 0,
        progress: Progress::new(args.progress),
    };
    let input: Box<dyn Read> = if args.file.as_os_str() == "-" {
        Box::new(std::io::stdin().lock())
    } else {
        let opened = File::open(&args.file);
        Box::new(opened.map_err(|error| {
            Failure::bad_input(format!("cannot read {}: {error}", args.file.display()))
        })?)
    };
    let ended = import.read(input);
    import.progress.finish();
    let ended = ended.map_err(|failure| {
        failure.and(&format!(
            "; {} keys were imported before the error",
            import.imported
        ))
    })?;
    if !ended {
        drop(writeln!(
            std::io::stderr(),
            "kvdb: the input has no end record and may be incomplete"
        ));
    }
    drop(writeln!(
        std::io::stderr(),
        "kvdb: imported {} keys",
        import.imported
    ));
    Ok(())
}

struct Import {
    client: Database,
    options: WriteOptions,
    /// Sent one after the other: in the first, what replaces all that is at its key; in each further one, another value for keys
    /// of the one before, to stand beside the earlier ones.
    batches: Vec<Vec<serde_json::Value>>,
    bytes: usize,
    imported: usize,
    progress: Progress,
}

impl Import {
    /// Imports all lines; whether there was an end record.
    fn read(&mut self, input: impl Read) -> Result<bool, Failure> {
        let mut lines = Lines::new(input);
        let mut number = 0;
        let mut records = 0;
        let mut ended = false;
        loop {
            number += 1;
            let at_line =
                |what: &dyn std::fmt::Display| Failure::bad_input(format!("line {number}: {what}"));
            let Some(line) = lines.next().map_err(|error| at_line(&error))? else {
                break;
            };
            if line.trim_ascii().is_empty() {
                continue;
            }
            if ended {
                return Err(at_line(&"unexpected data after the end record"));
            }
            let line = serde_json::from_slice(line).map_err(|_| at_line(&NO_RECORD))?;
            match line {
                Line::Value(line) => {
                    records += 1;
                    self.add(
                        check(line)
                            .map_err(|error| at_line(&error))?
                            .into_iter()
                            .collect(),
                    )?;
                }
                Line::Siblings(line) => {
                    records += 1;
                    if line.siblings.len() > MAX_WRITER_SIBLINGS {
                        let (key, count) = (&line.key, line.siblings.len());
                        return Err(at_line(&format!(
                            "{key} has {count} values; the limit is {MAX_WRITER_SIBLINGS} siblings per writer"
                        )));
                    }
                    let ops = line
                        .values()
                        .filter_map(|value| check(value).transpose())
                        .collect::<Result<_, _>>();
                    self.add(ops.map_err(|error| at_line(&error))?)?;
                }
                Line::End(EndLine {
                    end: Count { count },
                }) if count == records => ended = true,
                Line::End(EndLine {
                    end: Count { count },
                }) => {
                    return Err(at_line(&format!(
                        "the end record counts {count} records, the input has {records}"
                    )));
                }
            }
        }
        self.flush()?;
        Ok(ended)
    }

    /// Takes the puts of one key, each with its bytes; all but the first leave what is there.
    fn add(&mut self, ops: Vec<(serde_json::Value, usize)>) -> Result<(), Failure> {
        let bytes: usize = ops.iter().map(|(_, bytes)| bytes).sum();
        let keys = self.batches.first().map_or(0, Vec::len);
        if keys >= IMPORT_BATCH_OPS || self.bytes + bytes > IMPORT_BATCH_BYTES {
            self.flush()?;
        }
        self.bytes += bytes;
        for (place, (mut op, _)) in ops.into_iter().enumerate() {
            if let Some(fields) = op.as_object_mut().filter(|_| place > 0) {
                fields.insert("seen".to_owned(), json!([]));
            }
            match self.batches.get_mut(place) {
                Some(batch) => batch.push(op),
                None => self.batches.push(vec![op]),
            }
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<(), Failure> {
        let batches = std::mem::replace(&mut self.batches, vec![Vec::new()]);
        let keys = batches.first().map_or(0, Vec::len);
        batches
            .into_iter()
            .filter(|batch| !batch.is_empty())
            .try_for_each(|batch| self.send(&batch))?;
        self.bytes = 0;
        self.imported += keys;
        self.progress.show(self.imported);
        Ok(())
    }

    fn send(&self, ops: &[serde_json::Value]) -> Result<(), Failure> {
        let body = json!({ "ops": ops }).to_string();
        let path = format!("batch?{}", self.options.query());
        let mut attempt = 1;
        let mut unknown = false;
        let response = loop {
            let sent = self
                .client
                .send(Method::POST, &path, "application/json", body.as_bytes());
            match sent.map_err(|error| {
                if unknown {
                    error.after_unknown()
                } else {
                    error
                }
            }) {
                Err(error) if error.code() == Some(Code::QueueFull) => {
                    unknown = error.outcome != Outcome::NotWritten;
                    if attempt == IMPORT_ATTEMPTS {
                        return Err(
                            Failure::from(error).and(&format!("; tried {IMPORT_ATTEMPTS} times"))
                        );
                    }
                    attempt += 1;
                    std::thread::sleep(IMPORT_PAUSE);
                }
                answer => break answer?,
            }
        };
        Ok(read_body(response, false).map(drop)?)
    }
}

/// What a line must be.
const NO_RECORD: &str = "invalid record; expected {\"key\": text, \"encoding\": \"utf8\" or \"base64\", \"value\": text}";

/// Checks a record here, so that a fault is named by its line. `None` when it has expired.
fn check(line: ValueLine) -> Result<Option<(serde_json::Value, usize)>, String> {
    let ValueLine {
        key,
        encoding,
        value,
        expires_ms,
    } = line;
    let key = Key::parse(&key).map_err(|error| error.to_string())?;
    let mut op = json!({ "put": key.as_str(), "encoding": encoding, "value": value });
    let now = SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default()
        .as_millis();
    let left = expires_ms.map(|at| u128::from(at).saturating_sub(now));
    if let (Some(left), Some(fields)) = (left, op.as_object_mut()) {
        fields.insert(
            "ttl_ms".to_owned(),
            json!(u64::try_from(left).unwrap_or(u64::MAX)),
        );
    }
    let bytes = encoding
        .decode(value)
        .map_err(|error| error.to_string())?
        .len();
    if bytes > MAX_VALUE_BYTES {
        return Err(format!(
            "the value has {bytes} bytes, the limit is {MAX_VALUE_BYTES}"
        ));
    }
    Ok((left != Some(0)).then(|| (op, key.as_bytes().len() + bytes)))
}

/// Shows how far an import is: rewriting one line on a terminal, else a line now and then.
struct Progress {
    shown: bool,
    terminal: bool,
    last: Option<Instant>,
}

impl Progress {
    fn new(forced: bool) -> Self {
        let terminal = std::io::stderr().is_terminal();
        Self {
            shown: terminal || forced,
            terminal,
            last: None,
        }
    }

    fn show(&mut self, imported: usize) {
        let pause = if self.terminal {
            Duration::from_millis(100)
        } else {
            Duration::from_secs(1)
        };
        if !self.shown || self.last.is_some_and(|last| last.elapsed() < pause) {
            return;
        }
        self.last = Some(Instant::now());
        if self.terminal {
            drop(write!(std::io::stderr(), "\rimported {imported} keys"));
        } else {
            drop(writeln!(std::io::stderr(), "imported {imported} keys"));
        }
    }

    fn finish(&self) {
        if self.terminal && self.last.is_some() {
            drop(writeln!(std::io::stderr()));
        }
    }
}
