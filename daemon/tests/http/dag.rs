//! Key history, heads and recent blocks.

use crate::support::{Mode, TestNode, failed, in_both_modes};

in_both_modes!(history_lists_changes_newest_first_and_starts_at_the_head);
fn history_lists_changes_newest_first_and_starts_at_the_head(mode: Mode) {
    let node = mode.start();
    assert_eq!(failed(&node.kvdb(&["history", "/k"], b"")).0, 1);
    let put = node.db("PUT", "keys/k", b"secret").json();
    let author = node.db("GET", "siblings?key=k", b"").json()["siblings"][0]["author"].take();
    node.db("PUT", "keys/other", b"");
    let delete = node.db("DELETE", "keys/k", b"").json();

    let history = node.db("GET", "history?key=k", b"").json();
    let [newer, older] = history["changes"].as_array().unwrap().as_slice() else {
        panic!("{history}")
    };
    assert!(newer["op"] == "delete" && newer["block"]["dot"] == delete["dot"]);
    assert!(older["length"] == 6 && older["block"]["dot"] == put["dot"]);
    assert!(author.is_string() && older["block"]["author"] == author);
    assert!(history["compacted"] == false && history["more"] == false);
    assert_eq!(
        node.db("GET", "heads", b"").json()["heads"][0],
        newer["block"]
    );

    let head = String::from_utf8(node.kvdb(&["heads"], b"").stdout).unwrap();
    let latest = node.kvdb(&["history", "/k", "--limit", "1"], b"");
    assert!(head.contains(" cid=bafy"), "{head}");
    assert_eq!(latest.stdout, format!("delete {head}").as_bytes());
    assert!(String::from_utf8_lossy(&latest.stderr).contains("--limit"));
}

in_both_modes!(recent_blocks_link_to_their_parents_and_mark_the_head);
fn recent_blocks_link_to_their_parents_and_mark_the_head(mode: Mode) {
    let node = mode.start();
    let dots = [(); 3].map(|()| node.db("PUT", "keys/k", b"v").json()["dot"].take());
    let found = node.db("GET", "blocks?limit=2", b"").json();
    let [newer, older] = found["blocks"].as_array().unwrap().as_slice() else {
        panic!("{found}")
    };
    assert!(newer["block"]["dot"] == dots[2] && newer["head"] == true);
    assert!(older["block"]["dot"] == dots[1] && older["head"] == false);
    assert_eq!(newer["parents"], serde_json::json!([dots[1]]));
    assert_eq!(newer["ops"], 1);
}

#[test]
fn recent_blocks_stop_at_the_byte_limit() {
    let node = TestNode::start();
    for _ in 0..17 {
        node.db("PUT", "keys/k", &vec![0; 1 << 20]);
    }
    let found = node.db("GET", "blocks", b"").json();
    assert_eq!(found["blocks"].as_array().unwrap().len(), 16);
}

#[test]
fn history_spans_a_long_log_and_reports_compaction() {
    let node = TestNode::start();
    node.db("PUT", "keys/k", b"old");
    let compact = node.kvdb(
        &["compact", "--alone", "--min-age-seconds=0", "--max-bytes=0"],
        b"",
    );
    assert!(compact.status.success(), "{compact:?}");
    assert!(
        failed(&node.kvdb(&["history", "/k"], b""))
            .1
            .contains("compacted")
    );
    assert!(node.db("GET", "heads", b"").json()["heads"][0]["author"].is_string());
    for length in 0..300 {
        node.db("PUT", "keys/k", &vec![0; length]);
    }
    let history = node.db("GET", "history?key=k&limit=1000", b"").json();
    let changes = history["changes"].as_array().unwrap().iter();
    let lengths: Vec<_> = changes
        .map(|change| change["length"].as_u64().unwrap())
        .collect();
    assert_eq!(lengths, (0..300).rev().collect::<Vec<_>>());
    assert_eq!(history["compacted"], true);
}
