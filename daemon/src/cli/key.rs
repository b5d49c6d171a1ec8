//! `put`, `get`, `rm`, `siblings`.

use std::fs::File;
use std::io::{IsTerminal as _, Read, Write as _};

use kvdb::Key;
use kvdb_client::{Method, WriteOptions, Written, encode, read_json};
use serde_json::{Value, json};

use super::args::{GetArgs, PutArgs, RmArgs, SiblingsArgs};
use super::failure::{Exit, Failure};
use crate::encoding::Encoding;
use crate::limits::MAX_VALUE_BYTES;

/// `kvdb put`
pub(super) fn put(args: &PutArgs) -> Result<(), Failure> {
    let key = parse(&args.key)?;
    let value = value(args)?;
    if value.len() > MAX_VALUE_BYTES {
        return Err(Failure::bad_input(format!(
            "the value exceeds the limit of {MAX_VALUE_BYTES} bytes"
        )));
    }
    let id = args.terms.request.id();
    let options = args.terms.apply(args.write.options(Some(id.clone())));
    let written = args.client.database()?.put(
        &key,
        &value,
        &WriteOptions {
            ttl: args.ttl,
            ..options
        },
    );
    show(
        &written.map_err(|error| Failure::from(error).of_request(&id))?,
        args.json,
    )
}

/// What a write came to: all of it with `--json`, else in a fleet the dot and who has it on disk.
fn show(written: &Written, json: bool) -> Result<(), Failure> {
    let text = match &written.holders {
        _ if json => format!("{}\n", json!(written)),
        None => return Ok(()),
        Some(holders) => {
            let (dot, ms) = (
                written.dot.as_deref().unwrap_or("-"),
                written.took_ms.unwrap_or_default(),
            );
            format!("{dot} on disk at {} in {ms} ms\n", holders.join(","))
        }
    };
    let mut stdout = std::io::stdout().lock();
    stdout
        .write_all(text.as_bytes())
        .and_then(|()| stdout.flush())
        .map_err(|error| Failure::output(&error))
}

/// `kvdb get`
pub(super) fn get(args: &GetArgs) -> Result<(), Failure> {
    let key = parse(&args.key)?;
    let options = args.at.apply(&args.read);
    let found = args.client.database()?.get(&key, &options)?;
    let absent = || Failure::new(Exit::Absent, format!("key {key} not found"));
    let kvdb_client::Value {
        bytes: value,
        dot,
        stamp,
        served_by,
    } = found.ok_or_else(absent)?;
    let output = if args.json {
        let (encoding, value) = Encoding::encode(&value);
        let mut record = json!({ "key": key.as_str(), "dot": dot, "stamp": stamp, "encoding": encoding, "value": value });
        if let (Some(fields), Some(served_by)) = (record.as_object_mut(), served_by) {
            fields.insert("served_by".into(), json!(served_by));
        }
        format!("{record}\n").into_bytes()
    } else {
        value
    };
    let mut stdout = std::io::stdout().lock();
    stdout
        .write_all(&output)
        .and_then(|()| stdout.flush())
        .map_err(|error| Failure::output(&error))
}

/// `kvdb rm`
pub(super) fn rm(args: &RmArgs) -> Result<(), Failure> {
    let key = parse(&args.key)?;
    let id = args.terms.request.id();
    let options = args.terms.apply(args.write.options(Some(id.clone())));
    let written = args.client.database()?.delete(&key, &options);
    let written = written.map_err(|error| Failure::from(error).of_request(&id))?;
    if written.dot.is_none() {
        return Err(Failure::new(Exit::Absent, format!("key {key} not found")));
    }
    show(&written, args.json)
}

/// `kvdb siblings`
pub(super) fn siblings(args: &SiblingsArgs) -> Result<(), Failure> {
    let key = parse(&args.key)?;
    let below = format!(
        "siblings?key={}{}",
        encode(key.as_str()),
        args.at.apply(&args.read).query()
    );
    let answer: Value = read_json(
        args.client.database()?.send(Method::GET, &below, "", &[])?,
        true,
    )?;
    let siblings = answer
        .get("siblings")
        .and_then(Value::as_array)
        .cloned()
        .unwrap_or_default();
    if siblings.is_empty() {
        return Err(Failure::new(Exit::Absent, format!("key {key} not found")));
    }
    let text = if args.json {
        format!("{answer}\n")
    } else {
        siblings.iter().map(line).collect()
    };
    let mut stdout = std::io::stdout().lock();
    stdout
        .write_all(text.as_bytes())
        .and_then(|()| stdout.flush())
        .map_err(|error| Failure::output(&error))
}

/// One sibling without its value.
fn line(sibling: &Value) -> String {
    let word = |field: &str| {
        sibling
            .get(field)
            .and_then(Value::as_str)
            .unwrap_or("-")
            .to_owned()
    };
    let expires = sibling
        .get("expires_ms")
        .and_then(Value::as_u64)
        .map(|ms| format!(" expires_ms={ms}"))
        .unwrap_or_default();
    format!(
        "{} stamp={} author={}{expires}\n",
        word("dot"),
        word("stamp"),
        word("author")
    )
}

fn parse(text: &str) -> Result<Key, Failure> {
    Key::parse(text).map_err(Failure::bad_input)
}

/// The value, or one byte more than a value may have.
fn value(args: &PutArgs) -> Result<Vec<u8>, Failure> {
    let stdin = || {
        if std::io::stdin().is_terminal() {
            return Err(Failure::bad_input(
                "no value given; pass it as an argument, with --file, or on standard input",
            ));
        }
        bounded(std::io::stdin().lock(), &"standard input")
    };
    match (&args.value, &args.file) {
        (Some(value), _) if value == "-" => stdin(),
        (Some(value), _) => Ok(value.as_encoded_bytes().to_vec()),
        (None, Some(path)) if path.as_os_str() == "-" => stdin(),
        (None, Some(path)) => {
            let file = File::open(path).map_err(|error| {
                Failure::bad_input(format!("cannot read {}: {error}", path.display()))
            })?;
            bounded(file, &path.display())
        }
        (None, None) => stdin(),
    }
}

fn bounded(input: impl Read, name: &dyn std::fmt::Display) -> Result<Vec<u8>, Failure> {
    let mut value = Vec::new();
    let read = input
        .take(MAX_VALUE_BYTES as u64 + 1)
        .read_to_end(&mut value);
    read.map_err(|error| Failure::bad_input(format!("cannot read {name}: {error}")))?;
    Ok(value)
}
