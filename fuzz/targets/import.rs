//! Any import gives valid entries or errors, and any text survives being imported from CSV and JSON.
#![no_main]

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use kvdb_import::{Entry, Format, ImportError, Options};
use libfuzzer_sys::fuzz_target;

fn read(
    mut input: &[u8],
    format: Option<Format>,
    key_field: Option<&str>,
) -> Vec<Result<Entry, ImportError>> {
    let mut options = Options::default();
    options.format = format;
    options.key_field = key_field.map(str::to_owned);
    let mut items = Vec::new();
    kvdb_import::read(&mut input, &options, &mut |item| {
        items.push(item);
        ControlFlow::Continue(())
    });
    items
}

fuzz_target!(|data: &[u8]| {
    for (format, key_field) in [
        (None, None),
        (Some(Format::Json), None),
        (Some(Format::Csv), None),
        (None, Some("_id")),
    ] {
        let mut keys = BTreeSet::new();
        for entry in read(data, format, key_field).into_iter().flatten() {
            assert_eq!(entry.repeated, !keys.insert(entry.key));
        }
    }
    let text = String::from_utf8_lossy(data);
    let csv = format!("key,value\na,\"{}\"", text.replace('"', "\"\""));
    let json = serde_json::json!([{ "key": "a", "value": text }]).to_string();
    for input in [csv, json] {
        match read(input.as_bytes(), None, None).as_slice() {
            [Ok(entry)] => assert_eq!(entry.values[0].bytes, text.as_bytes()),
            other => panic!("{other:?}"),
        }
    }
});
