//! Undoing a refused write while the group keeps writing.

use std::time::Duration;
use std::{fs, thread};

use harness::{Links, Node, output, program};
use serde_json::Value;

use super::{NOTES, run, start, subscribe};

#[test]
fn rollback_under_delay_and_constant_writes_saves_only_the_refused_value() {
    let [mut a, mut x] = [Node::new(program()), Node::new(program())];
    let (_links, ports) = Links::before(&[a.peer, x.peer], Duration::from_millis(100));
    for (node, port) in [&mut a, &mut x].into_iter().zip(ports) {
        start(node.set("KVDB_P2P_ADVERTISE", format!("/ip4/127.0.0.1/tcp/{port}")));
    }
    subscribe(&x, &run(&a, "share notes"));
    let removal = format!("subscribers notes --remove {}", x.peer_id());
    x.stop();
    run(&a, &removal);
    run(&a, "put /both accepted");
    a.stop();
    start(&mut x);
    run(&x, "put /both refused --ttl 1h");
    start(&mut a);
    let ticket = run(&a, "share notes");
    thread::scope(|scope| {
        let readmission = scope.spawn(|| subscribe(&x, &ticket));
        while !readmission.is_finished() {
            let response = a.request("PUT", &format!("{NOTES}/keys/busy"), "accepted");
            assert_eq!(response.unwrap().status, 200);
            thread::sleep(Duration::from_millis(20));
        }
    });
    assert_eq!(run(&x, "get /both"), "accepted");
    let files = fs::read_dir(x.path("data/salvage")).unwrap();
    let saved: String = files
        .map(|file| fs::read_to_string(file.unwrap().path()).unwrap())
        .collect();
    assert!(!saved.contains("accepted"), "{saved}");
    let line: Value = serde_json::from_str(saved.lines().next().unwrap()).unwrap();
    assert_eq!(line["siblings"][0]["value"], "refused");
    x.wait_condition("writes_salvaged");
    let listed = run(&x, "salvage");
    let file = listed.rsplit('\t').next().unwrap();
    let mut import = a.cli(&["import", file, "--db", "notes"]);
    assert_eq!(output(&mut import, "").status.code(), Some(1));
    assert_eq!(run(&a, "get /both"), "accepted");
    let imported = output(import.arg("--overwrite"), "");
    assert_eq!(imported.stderr, b"kvdb: imported 1 keys\n", "{imported:?}");
    let restored: Value = serde_json::from_str(&run(&a, "get /both --json")).unwrap();
    assert_eq!(restored["value"], "refused");
    assert_eq!(
        restored["expires_ms"].as_u64().unwrap(),
        line["siblings"][0]["expires_unix_ms"]
    );
}
