//! Exporting and resolving keys with siblings.

use std::fmt::Write as _;

use serde_json::{Value, json};

use super::{CONFLICT, attempt, feed, run, started, values};

const EQUAL: &str = r#"{"key":"/equal/k","siblings":[{"value":"same"},{"value":"same"}]}"#;

#[test]
fn export_has_every_value_of_a_conflict_beside_its_key_and_value() {
    let mut node = started();
    feed(&node, "import", &[CONFLICT, EQUAL].concat());
    let plain = run(&node, "export");
    assert_eq!(plain.notes, "");
    let [equal, conflict, end] = records(&plain.out);
    assert_eq!(
        equal,
        json!({"encoding": "utf8", "key": "/equal/k", "kvdb_export": true, "value": "same"})
    );
    assert_eq!([&conflict["key"], &conflict["value"]], ["/n/c", "won"]);
    assert_eq!(end, json!({"end": {"count": 2}}));
    let detailed = run(&node, "export --siblings").out;
    let [first, second, _] = records(&detailed);
    assert_eq!(first["kvdb_export"], true);
    assert_eq!(first["siblings"].as_array().unwrap().len(), 2);
    assert_eq!(
        second,
        json!({"key": "/n/c", "siblings": conflict["siblings"]})
    );

    run(&node, "rm /n/c");
    feed(&node, "import", &plain.out);
    assert_eq!(values(&node, "/n/c"), ["won@null", "lost@4000000000000"]);

    let exports = ["export", "export --siblings"];
    let served = exports.map(|line| run(&node, line).out);
    node.stop();
    let offline = format!("--data-dir {}", node.path("data").display());
    let stored = exports.map(|line| run(&node, &format!("{line} {offline}")).out);
    assert_eq!(stored, served);
    let empty = attempt(&node, &format!("export /none {offline}"), "");
    assert_eq!((empty.code, empty.out.as_str()), (1, ""));
}

fn records(export: &str) -> [Value; 3] {
    let lines = export.lines();
    let records: Vec<Value> = lines.map(|it| serde_json::from_str(it).unwrap()).collect();
    records.try_into().unwrap()
}

#[test]
fn recursive_resolve_keeps_each_winner_with_its_expiry() {
    let node = started();
    let mut lines = [CONFLICT, EQUAL, &CONFLICT.replace("/n/", "/outside/")].concat();
    lines += r#"{"key":"/n/ttl","siblings":[{"value":"won","expires_ms":4000000000000},{"value":"lost"}]}"#;
    // More than one page.
    for index in 0..510 {
        writeln!(
            lines,
            "{}",
            CONFLICT.replace("/n/c", &format!("/n/{index}"))
        )
        .unwrap();
    }
    feed(&node, "import", &lines);
    assert_eq!(attempt(&node, "resolve -r /n", "").code, 2);
    let mut unset = node.cli(&["resolve", "-r", "", "--keep", "winner"]);
    assert_eq!(harness::output(&mut unset, "").status.code(), Some(2));
    let resolved = run(&node, "resolve -r /n --keep winner --json");
    assert_eq!(resolved.out, "{\"resolved\":512,\"skipped\":0}\n");
    assert_eq!(run(&node, "conflicts").out, "/outside/c\n");
    assert_eq!(values(&node, "/n/c"), ["won@null"]);
    assert_eq!(values(&node, "/n/ttl"), ["won@4000000000000"]);
    assert_eq!(
        attempt(&node, "resolve -r /equal --keep winner", "").code,
        1
    );
}
