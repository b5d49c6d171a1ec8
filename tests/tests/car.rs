//! Blocks and CAR files on real processes. `tests/e2e/test_car.py` reads and forges the files with another implementation.

use std::process::Output;

use harness::http::request;
use harness::{Node, memory, output, program, stdout, wait_for};

const DB: &str = "/v1/databases/default";

fn lone() -> Node {
    let mut node = Node::new(program());
    node.set("KVDB_P2P_ENABLED", "false").start();
    node
}

fn cli(node: &Node, line: &str, input: &[u8]) -> Output {
    output(&mut node.cli(&line.split(' ').collect::<Vec<_>>()), input)
}

#[track_caller]
fn run(node: &Node, line: &str, input: &[u8]) -> Vec<u8> {
    let done = cli(node, line, input);
    assert!(done.status.success(), "{line}: {done:?}");
    done.stdout
}

#[track_caller]
fn assert_refused(node: &Node, line: &str, input: &[u8], cause: &str) {
    let before = run(node, "dag version", b"");
    let done = cli(node, line, input);
    let error = String::from_utf8_lossy(&done.stderr);
    assert!(error.contains(cause), "{error}");
    assert_eq!(done.status.code(), Some(2), "{error}");
    assert_eq!(run(node, "dag version", b""), before);
}

/// Brings a node up to date, and returns the import's report.
fn carry(from: &Node, to: &Node, database: &str) -> String {
    let version = run(to, &format!("dag version --db {database}"), b"");
    let export = format!("dag export --db {database} --since -");
    let import = format!("dag import --db {database} -");
    String::from_utf8(run(to, &import, &run(from, &export, &version))).unwrap()
}

fn contents(node: &Node, database: &str) -> Vec<u8> {
    run(node, &format!("export --siblings --db {database}"), b"")
}

#[test]
fn files_sync_two_nodes_in_both_directions() {
    let mut a = lone();
    let mut b = lone();
    assert_eq!(carry(&a, &b, "default"), "blocks=0 merged=0\n");
    run(&a, "put /gone 1", b"");
    run(&a, "put /large", &vec![7; 1 << 20]);
    assert_eq!(carry(&a, &b, "default"), "blocks=2 merged=2\n");
    b.kill();
    b.start();
    a.stop();
    a.start();
    for line in ["rm /gone", "put /both a --ttl 1h", "counter add /n 1"] {
        run(&a, line, b"");
    }
    for line in ["put /both b", "counter add /n 2", "rm /large"] {
        run(&b, line, b"");
    }
    assert_eq!(carry(&a, &b, "default"), "blocks=3 merged=3\n");
    assert_eq!(carry(&b, &a, "default"), "blocks=3 merged=3\n");
    assert_eq!(contents(&a, "default"), contents(&b, "default"));
    assert_eq!(run(&a, "conflicts", b""), b"/both\n");
    assert_eq!(run(&b, "counter get /n", b""), b"3\n");
    let whole = run(&a, "dag export", b"");
    assert_eq!(run(&b, "dag import -", &whole), b"blocks=8 merged=0\n");
}

#[test]
fn refused_file_changes_nothing() {
    let a = lone();
    let b = lone();
    let first = a.request("PUT", &format!("{DB}/keys/k"), "1").unwrap();
    let version = run(&a, "dag version", b"");
    // Several steps of an import come before each fault.
    for n in 0..3 {
        run(&a, &format!("put /{n}"), &vec![n; 1 << 20]);
    }
    let whole = run(&a, "dag export", b"");
    let mut corrupt = whole.clone();
    corrupt[whole.len() - 100] ^= 1;
    run(&a, "db create other", b"");
    run(&a, "put /k 1 --db other", b"");
    let missing = format!(": {};", first.json()["dot"].as_str().unwrap());
    let files: [(&[u8], &str); 5] = [
        (&whole[..whole.len() - 1], "truncated"),
        (&corrupt, "corrupt"),
        (b"\x02{}", "not a CAR file"),
        (&run(&a, "dag export --db other", b""), "another database"),
        (&run(&a, "dag export --since -", &version), &missing),
    ];
    for (file, cause) in files {
        assert_refused(&b, "dag import -", file, cause);
    }
    assert_refused(&a, "dag export --since -", b"7", "invalid version");
    assert_eq!(run(&b, "dag import -", &whole), b"blocks=4 merged=4\n");
}

#[test]
fn export_reports_compacted_history() {
    let a = lone();
    let b = lone();
    let c = lone();
    run(&a, "put /old 1", b"");
    carry(&a, &b, "default");
    let head = a.json(&format!("{DB}/heads")).unwrap()["heads"][0]["cid"].take();
    let block = format!("dag block {}", head.as_str().unwrap());
    assert_eq!(run(&a, &block, b""), run(&b, &block, b""));
    run(&a, "compact --alone --min-age-seconds=0 --max-bytes=0", b"");
    run(&a, "put /new 1", b"");
    assert_eq!(cli(&a, &block, b"").status.code(), Some(1));
    assert_refused(&a, "dag export --since -", b"", "no longer");
    let rest = cli(&a, "dag export", b"");
    assert!(String::from_utf8_lossy(&rest.stderr).contains("compacted"));
    assert_refused(&c, "dag import -", &rest.stdout, "does not connect");
    assert_eq!(
        run(&b, "dag import -", &rest.stdout),
        b"blocks=1 merged=1\n"
    );
}

#[test]
fn one_file_carries_all_partitions() {
    let a = lone();
    let b = lone();
    for node in [&a, &b] {
        let layout = r#"{"partitions": 4, "partition_depth": 1}"#;
        node.request("PUT", "/v1/databases/p", layout).unwrap();
    }
    for round in 0..2 {
        for n in 0..8 {
            run(&a, &format!("put /{n}/{round} v --db p"), b"");
        }
        assert_eq!(carry(&a, &b, "p"), "blocks=8 merged=8\n");
    }
    assert_eq!(contents(&a, "p"), contents(&b, "p"));
}

#[test]
fn import_checks_authors_and_its_blocks_reach_connected_peers() {
    let a = lone();
    let [mut b, mut c] = [(); 2].map(|()| Node::new(program()).keyed());
    run(&a, "put /k v", b"");
    let file = run(&a, "dag export", b"");
    c.start();
    b.bootstrap(&[c.peer]);
    b.set("KVDB_P2P_ALLOW", c.peer_id()).start();
    assert_refused(&b, "dag import -", &file, &a.peer_id());
    b.stop();
    let both = [a.peer_id(), c.peer_id()].join(",");
    b.set("KVDB_P2P_ALLOW", both).start();
    run(&b, "dag import -", &file);
    wait_for("the key", || cli(&c, "get /k", b"").status.success());
}

#[test]
fn fleet_exports_but_refuses_an_import() {
    let [mut member, mut edge] = [(); 2].map(|()| Node::new(program()));
    member.spawn_command(&mut member.server(&["up"]));
    member.wait_ready();
    run(&member, "put /k v", b"");
    let token = stdout(&mut member.cli(&["invite", "--replica", "default"]));
    edge.spawn_command(&mut edge.server(&["up", "--join", token.trim()]));
    edge.wait_ready();
    // The refusal must arrive although the node does not read the file.
    let large = member.path("large.car");
    std::fs::write(&large, vec![0; 32 << 20]).unwrap();
    // The replica's history begins after its first copy, so the member's file comes first.
    let peer = lone();
    for (node, key) in [(&member, "/member"), (&edge, "/edge")] {
        let import = format!("dag import {}", large.display());
        assert_refused(node, &import, b"", "only a standalone node");
        run(node, &format!("put {key} v"), b"");
        carry(node, &peer, "default");
        assert_eq!(run(&peer, &format!("get {key}"), b""), b"v");
    }
}

#[test]
fn routes_need_a_token_for_the_whole_database() {
    let mut node = Node::new(program());
    let root = "root-token-for-tests";
    node.set("KVDB_HTTP_TOKENS", format!("read+write+admin={root}"));
    node.start();
    let create = |flags: &str| {
        let line = format!("token create {flags} --token {root}");
        String::from_utf8(run(&node, &line, b"")).unwrap()
    };
    let part = create("part --scope read,write --db default --prefix /a");
    let whole = create("whole --scope read,write --db default");
    let block = format!("blocks/{}", kvdb::BlockHash([0; 32]).cid());
    for (method, route, status) in [
        ("GET", block.as_str(), 404),
        ("GET", "version", 200),
        ("POST", "export-car", 200),
        ("POST", "import-car", 403),
    ] {
        let statuses = [&part, &whole].map(|token| {
            let bearer = format!("Bearer {}", token.trim());
            let path = format!("{DB}/{route}");
            let headers = [("authorization", &*bearer)];
            let response = request(&node.url(), method, &path, &headers, b"");
            response.unwrap().status
        });
        assert_eq!(statuses, [403, status], "{route}");
    }
}

#[test]
#[ignore = "moves 400 MiB"]
fn large_file_takes_bounded_memory() {
    const MIB: u64 = 400;
    let [mut a, mut b] = [(); 2].map(|()| Node::new(program()));
    for node in [&mut a, &mut b] {
        node.set("KVDB_P2P_ENABLED", "false");
        node.set("KVDB_HISTORY_MAX_MIB", "1024");
        node.set("KVDB_STORE_BLOCK_CACHE_MIB", "8");
        node.set("KVDB_STORE_WRITE_BUFFER_MIB", "16").start();
    }
    for n in 0..MIB {
        let path = format!("{DB}/keys/{n}?durability=buffered");
        let put = a.request("PUT", &path, vec![1; 1 << 20]).unwrap();
        assert_eq!(put.status, 200);
    }
    let path = a.path("all.car");
    let file = std::fs::File::create(&path).unwrap();
    let exported = a.cli(&["dag", "export"]).stdout(file).status().unwrap();
    assert!(exported.success());
    let report = stdout(b.cli(&["dag", "import"]).arg(&path));
    assert_eq!(report, format!("blocks={MIB} merged={MIB}\n"));
    for node in [&a, &b] {
        let peak = memory(node.pid(), "VmHWM");
        assert!(peak < (MIB << 20) * 2 / 3, "{peak}");
    }
}
