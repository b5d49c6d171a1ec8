//! Exporting and resolving keys with siblings.

use std::fmt::Write as _;

use super::{CONFLICT, attempt, feed, run, started, values};

const EQUAL: &str = r#"{"key":"/equal/k","siblings":[{"value":"same"},{"value":"same"}]}"#;

#[test]
fn plain_export_warns_of_losing_values_and_siblings_keeps_them() {
    let mut node = started();
    feed(&node, "import", &[CONFLICT, EQUAL].concat());
    let from_server = run(&node, "export --siblings").out;
    let assert_warnings = |node: &harness::Node, export: &str| {
        assert!(run(node, export).notes.contains("losing values of 1 key"));
        assert_eq!(run(node, &format!("{export} /equal")).notes, "");
        let whole = run(node, &format!("{export} --siblings"));
        assert_eq!((&whole.out, whole.notes.as_str()), (&from_server, ""));
    };
    assert_warnings(&node, "export");
    node.stop();
    assert_warnings(
        &node,
        &format!("export --data-dir {}", node.path("data").display()),
    );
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
