//! Any import gives valid entries or errors, and any text survives being imported from CSV and JSON.
#![no_main]

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use kvdb_import::{Entry, Format, ImportError, Options};
use libfuzzer_sys::fuzz_target;

fn read(mut input: &[u8], format: Option<Format>) -> Vec<Result<Entry, ImportError>> {
    let mut options = Options::default();
    options.format = format;
    let mut items = Vec::new();
    kvdb_import::read(&mut input, &options, &mut |item| {
        items.push(item);
        ControlFlow::Continue(())
    });
    items
}

fuzz_target!(|data: &[u8]| {
    for format in [None, Some(Format::Json), Some(Format::Csv)] {
        let mut keys = BTreeSet::new();
        for entry in read(data, format).into_iter().flatten() {
            assert_eq!(entry.repeated, !keys.insert(entry.key));
        }
    }
    let text = String::from_utf8_lossy(data);
    let csv = format!("key,value\na,\"{}\"", text.replace('"', "\"\""));
    let json = serde_json::json!([{ "key": "a", "value": text }]).to_string();
    for input in [csv, json] {
        match read(input.as_bytes(), None).as_slice() {
            [Ok(entry)] => assert_eq!(entry.values[0].bytes, text.as_bytes()),
            other => panic!("{other:?}"),
        }
    }
});
