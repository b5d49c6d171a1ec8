//! An import of an export keeps newer values, and refuses input that was cut short.

use std::fmt::Write as _;
use std::fs::{self, File};

use harness::Node;

use super::{CONFLICT, attempt, feed, run, started, values};

/// More than two batches.
const KEYS: usize = 1_200;

/// Exports [`KEYS`] keys, and deletes them.
fn export_of_deleted_keys(node: &Node) -> String {
    let mut lines = String::new();
    for index in 0..KEYS {
        writeln!(lines, r#"{{"key":"/k/{index:04}","value":"é"}}"#).unwrap();
    }
    feed(node, "import", &lines);
    let export = run(node, "export").out;
    run(node, "rm -r /k");
    export
}

fn first_lines(export: &str, count: usize) -> String {
    export.split_inclusive('\n').take(count).collect()
}

#[test]
fn keys_with_another_value_are_skipped_and_named_unless_overwritten() {
    let node = started();
    run(&node, "db create parts --partitions 4 --partition-depth 1");
    for database in ["default", "parts"] {
        let at = |line: &str| format!("{line} --db {database}");
        for key in ["changed", "deleted", "same"] {
            run(&node, &at(&format!("put /{key} old")));
        }
        for key in ["/conflict", "/lost", "/resolved"] {
            feed(&node, &at("import"), &CONFLICT.replace("/n/c", key));
        }
        let export = run(&node, &at("export")).out;
        for line in [
            "put /changed new",
            "rm /deleted",
            "rm /lost",
            "put /resolved won",
        ] {
            run(&node, &at(line));
        }
        let imported = attempt(&node, &at("import"), &export);
        assert_eq!(
            (imported.code, imported.notes.as_str()),
            (
                1,
                "kvdb: skipped /changed: it has another value now\n\
                 kvdb: skipped /resolved: it has another value now\n\
                 kvdb: imported 2 keys; 2 already had their values\n\
                 kvdb: skipped 2 key(s) that have another value now; replace those with --overwrite\n"
            )
        );
        assert_eq!(run(&node, &at("get /changed")).out, "new");
        assert_eq!(run(&node, &at("get /deleted")).out, "old");
        assert_eq!(run(&node, &at("conflicts")).out, "/conflict\n/lost\n");

        feed(&node, &at("import --overwrite"), &export);
        assert_eq!(values(&node, &at("/changed")), ["old@null"]);
        assert_eq!(
            values(&node, &at("/resolved")),
            ["won@null", "lost@4000000000000"]
        );
        assert_eq!(
            feed(&node, &at("import"), &export).notes,
            "kvdb: imported 0 keys; 6 already had their values\n"
        );
    }
}

#[test]
fn export_of_an_earlier_release_overwrites_and_only_warns_if_it_is_cut() {
    let node = started();
    run(&node, "put /k new");
    let line = r#"{"encoding":"utf8","key":"/k","value":"old"}"#;
    assert!(feed(&node, "import", line).notes.contains("no end record"));
    assert_eq!(values(&node, "/k"), ["old@null"]);
}

#[test]
fn file_that_was_cut_short_writes_nothing() {
    let node = started();
    let export = export_of_deleted_keys(&node);
    let path = node.path("cut.ndjson");
    let import = format!("import {}", path.display());
    let whole_lines = first_lines(&export, KEYS - 1);
    let miscounted = format!("{whole_lines}{}", export.lines().last().unwrap());
    for (input, cause) in [
        (&miscounted, "counts 1200 records, the input has 1199"),
        (&whole_lines, "cut short"),
        (&format!("{whole_lines}{{\"enc"), "cut short"),
    ] {
        fs::write(&path, input).unwrap();
        let refused = attempt(&node, &import, "");
        assert!(
            refused.code == 2
                && refused.notes.contains(cause)
                && refused.notes.contains("nothing was imported"),
            "{refused:?}"
        );
        let mut redirected = node.cli(&["import"]);
        redirected.stdin(File::open(&path).unwrap());
        assert_eq!(redirected.output().unwrap().status.code(), Some(2));
        assert_eq!(run(&node, "count").out, "0\n");
    }
    run(&node, &format!("{import} --allow-incomplete"));
    assert_eq!(run(&node, "count").out, "1199\n");
    fs::write(&path, export).unwrap();
    let mut redirected = node.cli(&["import"]);
    redirected.stdin(File::open(&path).unwrap());
    assert!(redirected.output().unwrap().status.success());
    assert_eq!(run(&node, "count").out, "1200\n");
}

#[test]
fn pipe_that_was_cut_short_says_what_was_written() {
    let node = started();
    let export = export_of_deleted_keys(&node);
    let cut = attempt(&node, "import", &first_lines(&export, 700));
    let written = "500 keys were imported before the error, and the last was /k/0499";
    assert!(
        cut.code == 2 && cut.notes.contains("cut short") && cut.notes.contains(written),
        "{cut:?}"
    );
    assert_eq!(run(&node, "count").out, "500\n");
    assert_eq!(
        feed(&node, "import", &export).notes,
        "kvdb: imported 700 keys; 500 already had their values\n"
    );
}
