//! Files over HTTP, in the CLI and in the Rust clients.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::process::{Output, Stdio};

use daemon::testing::Cluster;
use harness::http;
use kvdb_client::problem::{Code, Outcome};
use kvdb_client::{Client, Durability, Key, Prefix, ReadOptions, WriteOptions};
use serde_json::{Value, json};

use crate::support::{Mode, TestNode, command, failed, in_both_modes, kvdb, send, until};

const CHUNK: usize = 512 << 10;
const FILE: &str = "/v1/databases/d/files/a";

/// No two chunks are equal.
fn content(length: usize) -> Vec<u8> {
    let period: Vec<u8> = (0..=250).collect();
    let mut bytes = period.repeat(length / period.len() + 1);
    bytes.truncate(length);
    bytes
}

#[track_caller]
fn stdout(output: Output) -> Vec<u8> {
    assert!(output.status.success(), "{output:?}");
    output.stdout
}

fn listed(node: &TestNode) -> Value {
    node.db("GET", "list-files", b"").json()["files"].take()
}

/// A process and its URL, for a setting that a node in this process does not take.
fn start_with(variable: &'static str, value: &str) -> (harness::Node, String) {
    let mut node = harness::Node::new(env!("CARGO_BIN_EXE_kvdb"));
    node.set("KVDB_DATABASES", "d").set(variable, value).start();
    let url = format!("http://127.0.0.1:{}", node.http);
    (node, url)
}

fn connect(url: &str) -> TcpStream {
    TcpStream::connect(url.trim_start_matches("http://")).unwrap()
}

/// Sends the head of a put.
fn begin_put(url: &str, headers: &str) -> TcpStream {
    let mut socket = connect(url);
    let head =
        format!("PUT {FILE} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n{headers}\r\n\r\n");
    socket.write_all(head.as_bytes()).unwrap();
    socket
}

/// Leaves an unfinished upload of two chunks.
fn interrupt_put(url: &str) {
    let mut socket = begin_put(url, "content-length: 2000000");
    socket.write_all(&content(2 * CHUNK)).unwrap();
    socket.shutdown(std::net::Shutdown::Write).unwrap();
    assert!(http::tail(socket).contains("truncated"));
}

in_both_modes!(file_is_stored_read_in_ranges_and_removed);
fn file_is_stored_read_in_ranges_and_removed(mode: Mode) {
    let node = mode.start();
    let bytes = content(3 * CHUNK + 7);
    let uploaded = node.send("PUT", FILE, &[], &bytes).json();
    let whole = node.send("GET", FILE, &[], b"");
    assert!(whole.status == 200 && whole.body == bytes);
    let tag = whole.header("etag").unwrap();
    assert_eq!(tag, uploaded["sha256"].to_string());

    let range = ("range", "bytes=524280-1048580");
    let part = node.send("GET", FILE, &[range, ("if-range", tag)], b"");
    assert!(part.status == 206 && part.body == bytes[524_280..=1_048_580]);
    assert_eq!(
        part.header("content-range"),
        Some("bytes 524280-1048580/1572871")
    );
    for (header, status) in [
        (("range", "bytes=1572871-"), 416),
        (("if-none-match", tag), 304),
        (("if-match", "\"other\""), 412),
    ] {
        assert_eq!(node.send("GET", FILE, &[header], b"").status, status);
    }
    for range in [range, ("range", "bytes=1572871-")] {
        let head = node.send("HEAD", FILE, &[range], b"");
        assert_eq!((head.status, head.header("content-range")), (200, None));
    }

    assert_eq!(node.send("PUT", FILE, &[], b"").json()["length"], 0);
    let replaced = node.send("GET", FILE, &[range, ("if-range", tag)], b"");
    assert_eq!((replaced.status, replaced.body.len()), (200, 0));
    assert_eq!(node.send("DELETE", FILE, &[], b"").json()["versions"], 1);
    assert_eq!(node.send("GET", FILE, &[], b"").code(), "key_not_found");
    assert_eq!(node.list("").0.len(), 0);
}

#[test]
fn file_and_its_name_stay_data() {
    let node = TestNode::start();
    let path = "files/%22%0D%0Ax:%1B%C3%A9.html";
    node.db("PUT", path, b"<script>alert(1)</script>");
    let response = node.db("GET", path, b"");
    for (name, value) in [
        ("content-type", "application/octet-stream"),
        ("x-content-type-options", "nosniff"),
        ("content-security-policy", "sandbox; default-src 'none'"),
        (
            "content-disposition",
            "attachment; filename=\"___x___.html\"; filename*=UTF-8''%22%0D%0Ax%3A%1B%C3%A9.html",
        ),
    ] {
        assert_eq!(response.header(name), Some(value));
    }
    let listing = stdout(node.kvdb(&["file", "ls"], b""));
    assert!(listing.starts_with("/\"\\r\\nx:\\u{1b}é.html\t25\t".as_bytes()));
}

#[test]
fn truncated_body_stays_an_unfinished_upload() {
    let node = TestNode::start();
    for headers in ["content-length: 2000000", "transfer-encoding: chunked"] {
        let mut socket = begin_put(&node.url(), headers);
        if headers.contains("chunked") {
            socket.write_all(b"100000\r\n").unwrap();
        }
        socket.write_all(&content(2 * CHUNK)).unwrap();
        socket.shutdown(std::net::Shutdown::Write).unwrap();
        assert!(http::tail(socket).contains("truncated"));
    }
    assert_eq!(listed(&node)[0]["versions"], json!([]));
    let (code, line) = failed(&node.kvdb(&["file", "get", "/a", "-"], b""));
    assert!(code == 1 && line.contains("still arriving"), "{line}");
    let (code, line) = failed(&node.kvdb(&["file", "rm", "/a"], b""));
    assert!(code == 1 && line.contains("kept 2 unfinished"), "{line}");
    stdout(node.kvdb(&["file", "rm", "/a", "--unfinished"], b""));
    assert_eq!(node.list("").0.len(), 0);
}

#[test]
fn upload_goes_to_the_next_server_if_one_has_no_space() {
    let (_full, full) = start_with("KVDB_STORE_QUOTAS_MIB", "d=1");
    let node = TestNode::start();
    let path = node.path("source");
    let bytes = content(3 * CHUNK);
    std::fs::write(&path, &bytes).unwrap();
    let put = ["file", "put", "/a", path.to_str().unwrap()];
    let (_, line) = failed(&kvdb(&full, &put, b""));
    assert!(line.contains("quota"), "{line}");
    stdout(kvdb(&format!("{full},{}", node.url()), &put, b""));
    assert!(node.send("GET", FILE, &[], b"").body == bytes);
}

#[test]
fn file_that_cannot_fit_is_refused_before_its_body() {
    let (_process, url) = start_with("KVDB_STORE_QUOTAS_MIB", "d=4");
    for (length, cause) in [(17_u64 << 30, "16 GiB"), (5 << 20, "quota")] {
        let headers = format!("expect: 100-continue\r\ncontent-length: {length}");
        let mut response = String::new();
        let mut socket = begin_put(&url, &headers);
        socket.read_to_string(&mut response).unwrap();
        assert!(
            response.contains(cause) && !response.contains("100 Continue"),
            "{response}"
        );
    }
    let (_, line) = failed(&kvdb(&url, &["put", "/a"], &content(2 * CHUNK + 1)));
    assert!(line.contains("kvdb file put"), "{line}");
    let response = send(
        &url,
        "PUT",
        "/v1/databases/d/keys/a",
        &[],
        &content(2 * CHUNK + 1),
    );
    assert!(response.text().contains("/files/"), "{response:?}");
}

#[test]
fn token_covers_only_the_files_below_its_prefix() {
    let admin = "a".repeat(16);
    let node = TestNode::with(&format!(
        "[[http.tokens]]\ntoken = '{admin}'\nscopes = ['read', 'write', 'admin']"
    ));
    let send = |token: &str, method: &str, path: &str, body: &[u8]| {
        let bearer = format!("Bearer {token}");
        node.send(method, path, &[("authorization", &bearer)], body)
    };
    let create = [
        "token", "create", "t", "--scope", "write", "--prefix", "/mine", "--token", &admin,
    ];
    let token = String::from_utf8(stdout(node.kvdb(&create, b""))).unwrap();
    let token = token.trim();
    let mine = "/v1/databases/d/files/mine/a";
    assert_eq!(send(token, "PUT", mine, b"v").status, 200);
    assert_eq!(send(&admin, "GET", mine, b"").body, b"v");
    for (method, path) in [
        ("GET", mine),
        ("PUT", FILE),
        ("DELETE", FILE),
        ("POST", "/v1/databases/d/uploads/a"),
    ] {
        assert_eq!(send(token, method, path, b"").status, 403, "{method}");
    }
}

/// Forwards requests to a node until `limit` bytes have passed, reports their number, and then stalls.
fn proxy(node: &TestNode, limit: u64) -> (String, std::sync::mpsc::Receiver<u64>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let address = connect(&node.url()).peer_addr().unwrap();
    let (report, reports) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        for client in listener.incoming() {
            let client = client.unwrap();
            let server = TcpStream::connect(address).unwrap();
            let mut responses = server.try_clone().unwrap();
            let mut receiver = client.try_clone().unwrap();
            let report = report.clone();
            std::thread::spawn(move || std::io::copy(&mut responses, &mut receiver));
            std::thread::spawn(move || {
                let sent = std::io::copy(&mut (&client).take(limit), &mut &server);
                let _ = report.send(sent.unwrap_or(0));
                drop(std::io::copy(&mut &client, &mut std::io::sink()));
                drop(server.shutdown(std::net::Shutdown::Write));
            });
        }
    });
    (url, reports)
}

#[test]
fn upload_killed_at_90_percent_sends_under_15_percent_again() {
    let node = TestNode::start();
    let length = 40 * CHUNK as u64;
    let mut bytes = content(40 * CHUNK);
    let path = node.path("source");
    std::fs::write(&path, &bytes).unwrap();
    let put = ["file", "put", "/a", path.to_str().unwrap()];
    let kill = || {
        let (url, reports) = proxy(&node, length * 9 / 10);
        let mut client = command(&put);
        let client = client.env("KVDB_SERVER", url).stderr(Stdio::null());
        let mut client = client.spawn().unwrap();
        while reports.recv().unwrap() < length / 2 {}
        client.kill().unwrap();
        client.wait().unwrap();
        let stored = || listed(&node)[0]["unfinished"][0]["stored"].as_u64();
        until(stored, |stored| *stored == Some(35 * CHUNK as u64));
    };
    let sent_again = |bytes: &[u8]| {
        let (url, reports) = proxy(&node, u64::MAX);
        stdout(kvdb(&url, &put, b""));
        assert!(node.send("GET", FILE, &[], b"").body == bytes);
        // Health probes have their own connections.
        reports.iter().find(|sent| *sent > CHUNK as u64).unwrap()
    };
    kill();
    assert!(sent_again(&bytes) < length * 15 / 100);

    kill();
    bytes[CHUNK] ^= 1;
    std::fs::write(&path, &bytes).unwrap();
    assert!(sent_again(&bytes) > length);
}

#[test]
fn corrupt_chunk_fails_the_download_and_leaves_the_path_alone() {
    let node = TestNode::start();
    stdout(node.kvdb(&["file", "put", "/a", "-"], &content(4 * CHUNK)));
    let chunk = node.list("keys_only=true").0[3]["key"].take();
    let chunk = format!("keys{}", chunk.as_str().unwrap());
    node.db("PUT", &chunk, &vec![0; CHUNK]);
    let response = http::request(&node.url(), "GET", FILE, &[], b"");
    assert!(response.is_none_or(|it| it.body.len() < 4 * CHUNK));
    let part = node.send("GET", FILE, &[("range", "bytes=1048576-1048577")], b"");
    assert!(part.status == 500 && part.text().contains("corrupt"));

    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("copy");
    std::fs::write(&path, "old").unwrap();
    let (code, _) = failed(&node.kvdb(&["file", "get", "/a", path.to_str().unwrap()], b""));
    assert_eq!((code, std::fs::read(&path).unwrap()), (3, b"old".to_vec()));
    assert_eq!(directory.path().read_dir().unwrap().count(), 1);
}

#[test]
fn download_outlives_the_removal_of_its_file() {
    let node = TestNode::start();
    let bytes = content(48 * CHUNK);
    node.send("PUT", FILE, &[], &bytes);
    let database = Client::new([node.url()])
        .unwrap()
        .database(&"d".parse().unwrap());
    let key = Key::parse("/a").unwrap();
    let mut reader = database
        .open_file(&key, None, &ReadOptions::default())
        .unwrap();
    database
        .delete_file(&key, &WriteOptions::default())
        .unwrap();
    let mut read = Vec::new();
    reader.read_to_end(&mut read).unwrap();
    assert!(read == bytes);
}

#[test]
fn upload_that_outlasts_the_retry_time_survives_a_restart_of_its_node() {
    let (mut node, url) = start_with("KVDB_DATABASES", "d");
    let bytes = content(40 * CHUNK);
    let path = node.path("source");
    std::fs::write(&path, &bytes).unwrap();
    let retry_for = std::time::Duration::from_secs(1);
    let client = Client::new([url]).unwrap().with_retries(retry_for);
    let database = client.database(&"d".parse().unwrap());
    let key = Key::parse("/a").unwrap();
    let mut has_restarted = false;
    let mut restart = |done: u64, total: u64| {
        if done > total / 2 && !has_restarted {
            has_restarted = true;
            node.kill();
            std::thread::sleep(retry_for);
            node.start();
        }
        Ok(())
    };
    let put = database.put_file_observed(&key, &path, &WriteOptions::default(), &mut restart);
    assert_eq!(put.unwrap().length, bytes.len() as u64);
    assert!(has_restarted);
}

#[test]
fn source_that_changes_during_the_upload_is_not_stored() {
    let node = TestNode::start();
    let path = node.path("source");
    std::fs::write(&path, content(2 * CHUNK)).unwrap();
    let source = std::fs::File::options().write(true).open(&path).unwrap();
    let database = Client::new([node.url()])
        .unwrap()
        .database(&"d".parse().unwrap());
    let key = Key::parse("/a").unwrap();
    let mut change = |_, _| source.set_modified(std::time::UNIX_EPOCH);
    let put = database.put_file_observed(&key, &path, &WriteOptions::default(), &mut change);
    assert!(put.unwrap_err().to_string().contains("changed during"));
    assert_eq!(node.send("GET", FILE, &[], b"").status, 404);
}

#[test]
fn undo_treats_a_file_as_one_value() {
    let (_process, url) = start_with("KVDB_STORE_TRASH", "true");
    let run = |args: &[&str]| String::from_utf8(stdout(kvdb(&url, args, b""))).unwrap();
    let bytes = content(5 * CHUNK);
    send(&url, "PUT", FILE, &[], &bytes);
    send(
        &url,
        "PUT",
        "/v1/databases/d/files/a/nested",
        &[],
        b"nested",
    );
    send(&url, "PUT", "/v1/databases/d/files/b", &[], b"b");
    let put = |at| json!({"put": format!("/a/{at}"), "value": "v"});
    let batch = json!({"ops": (0..1_001).map(put).collect::<Vec<_>>()});
    assert_eq!(
        send(
            &url,
            "POST",
            "/v1/databases/d/batch",
            &[],
            batch.to_string().as_bytes()
        )
        .status,
        200
    );
    run(&["rm", "-r", "/"]);
    send(&url, "PUT", "/v1/databases/d/files/b", &[], b"new");

    let undo = kvdb(&url, &["undo", "-r", "/", "--since", "1h"], b"");
    assert_eq!(undo.stdout, b"restored=1003 unchanged=0 skipped=1\n");
    assert!(send(&url, "GET", FILE, &[], b"").body == bytes);
    assert_eq!(run(&["file", "get", "/a/nested", "-"]), "nested");
    assert_eq!(run(&["file", "get", "/b", "-"]), "new");
    run(&["undo", "/b", "--overwrite"]);
    assert_eq!(run(&["file", "get", "/b", "-"]), "b");
    run(&["file", "rm", "/a"]);
    assert_eq!(run(&["undo", "/a"]), "restored=1 unchanged=0 skipped=0\n");
    assert_eq!(run(&["file", "ls"]).lines().count(), 3);
}

#[test]
fn offline_peers_keep_both_versions() {
    let mut cluster = Cluster::start_peers(2).unwrap();
    cluster.database("d").unwrap();
    let peers = [0, 1].map(|index| cluster.database_on(index, "d").unwrap());
    let key = Key::parse("/a").unwrap();
    let read = ReadOptions::default();
    cluster.cut(&[0], &[1]).unwrap();
    let write = WriteOptions {
        durability: Some(Durability::Local),
        ..WriteOptions::default()
    };
    let first = peers[0].put_file_from(&key, &b"first"[..], &write).unwrap();
    peers[1]
        .put_file_from(&key, &b"second"[..], &write)
        .unwrap();
    cluster.heal().unwrap();
    cluster.wait_converged().unwrap();
    let mut text = String::new();
    let mut reader = peers[1].open_file(&key, Some(&first.id), &read).unwrap();
    reader.read_to_string(&mut text).unwrap();
    assert_eq!((text.as_str(), reader.versions()), ("first", 2));
    let listing = kvdb(&cluster.urls()[0], &["file", "ls"], b"");
    assert!(
        String::from_utf8(stdout(listing))
            .unwrap()
            .contains("\tconcurrent\t")
    );
}

#[test]
fn async_client_moves_a_file_through_a_partitioned_database() {
    let node = TestNode::start();
    let create = [
        "db",
        "create",
        "p",
        "--partitions",
        "4",
        "--partition-depth",
        "2",
    ];
    stdout(node.kvdb(&create, b""));
    let source = node.path("source");
    let copy = node.path("copy");
    std::fs::write(&source, content(2 * CHUNK + 1)).unwrap();
    let client = Client::new([node.url()]).unwrap().to_async().unwrap();
    let database = client.database(&"p".parse().unwrap());
    let read = ReadOptions::default();
    let write = WriteOptions::default();
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let key = Key::parse("/x/a").unwrap();
        database.put_file(&key, &source, &write).await.unwrap();
        database.get_file(&key, &copy, &read).await.unwrap();
        assert_eq!(
            database.files(&Prefix::root(), &read).await.unwrap().len(),
            1
        );
        assert_eq!(
            database.delete_file(&key, &write).await.unwrap().versions,
            1
        );
        let short = Key::parse("/x").unwrap();
        let error = database
            .put_file(&short, &source, &write)
            .await
            .unwrap_err();
        assert!(error.to_string().contains("partitioned"), "{error}");
    });
    assert!(std::fs::read(copy).unwrap() == content(2 * CHUNK + 1));
}

#[test]
fn upload_stays_own_after_a_kill_but_not_after_a_restore() {
    let (mut node, url) = start_with("KVDB_DATABASES", "d");
    let listing = || String::from_utf8(stdout(kvdb(&url, &["file", "ls"], b""))).unwrap();
    interrupt_put(&url);
    let backup = node.path("backup");
    stdout(node.cli(&["backup"]).arg(backup).output().unwrap());
    node.kill();
    node.start();
    assert!(listing().contains("\tunfinished\t"));

    node.kill();
    std::fs::remove_dir_all(node.path("data")).unwrap();
    let restore = ["restore", "backup", "data", "--keep-identity"];
    stdout(node.cli(&restore).output().unwrap());
    node.start();
    let (code, line) = failed(&kvdb(&url, &["file", "rm", "/a", "--unfinished"], b""));
    assert!(code == 1 && line.contains("needs --force"), "{line}");
    assert!(listing().contains("\tunfinished-elsewhere\t"));
}

#[test]
fn undo_repairs_a_file_that_has_lost_a_chunk() {
    let (_process, url) = start_with("KVDB_STORE_TRASH", "true");
    let run = |args: &[&str]| String::from_utf8(stdout(kvdb(&url, args, b""))).unwrap();
    let bytes = content(3 * CHUNK);
    send(&url, "PUT", FILE, &[], &bytes);
    let keys = run(&["ls", "/a"]);
    let chunk = keys.lines().nth(2).unwrap();
    for undo in [&["undo", "/a"][..], &["undo", "-r", "/", "--since", "1h"]] {
        run(&["rm", chunk]);
        let (_, line) = failed(&kvdb(&url, &["file", "get", "/a", "-"], b""));
        assert!(line.contains("`kvdb undo /a`"), "{line}");
        assert_eq!(run(undo), "restored=1 unchanged=0 skipped=0\n");
        assert!(send(&url, "GET", FILE, &[], b"").body == bytes);
    }
}

#[test]
fn lone_member_stores_and_removes_a_file_without_a_quorum() {
    let mut cluster = Cluster::start(3).unwrap();
    cluster.database("d").unwrap();
    let member = cluster.database_on(0, "d").unwrap();
    cluster.kill(1).unwrap();
    cluster.kill(2).unwrap();
    let key = Key::parse("/a").unwrap();
    let read = ReadOptions {
        stale: true,
        ..ReadOptions::default()
    };
    for durability in [Durability::Local, Durability::Prefer(2)] {
        let write = WriteOptions {
            durability: Some(durability),
            deadline: Some(std::time::Duration::from_secs(1)),
            ..WriteOptions::default()
        };
        let put = || member.put_file_from(&key, &b"alone"[..], &write);
        until(put, Result::is_ok).unwrap();
        let reader = member.open_file(&key, None, &read).unwrap();
        assert_eq!(std::io::read_to_string(reader).unwrap(), "alone");
        assert_eq!(member.delete_file(&key, &write).unwrap().versions, 1);
    }
}

#[test]
fn large_upload_without_its_peer_names_the_cause() {
    let mut cluster = Cluster::start_peers(2).unwrap();
    cluster.database("d").unwrap();
    cluster.kill(1).unwrap();
    let peer = cluster.database_on(0, "d").unwrap();
    let key = Key::parse("/a").unwrap();
    let write = WriteOptions {
        durability: Some(Durability::Require(2)),
        deadline: Some(std::time::Duration::from_secs(1)),
        ..WriteOptions::default()
    };
    // The node stops reading it, so its response is lost.
    let source = std::io::repeat(1).take(1 << 30);
    let error = peer.put_file_from(&key, source, &write).unwrap_err();
    assert_eq!(
        error.to_string(),
        "the upload stopped and the file is unchanged, because a chunk was not confirmed: \
         too few holders had it on disk at the deadline"
    );
    assert_eq!(error.code(), Some(Code::NotHeld));
    assert_eq!(error.outcome, Outcome::NotWritten);
}

/// Runs a function when it is read, and has no bytes.
struct Meanwhile<F>(F);

impl<F: FnMut()> std::io::Read for Meanwhile<F> {
    fn read(&mut self, _: &mut [u8]) -> std::io::Result<usize> {
        self.0();
        Ok(0)
    }
}

#[test]
fn put_from_a_pipe_begins_with_its_first_byte() {
    let node = TestNode::start();
    let database = Client::new([node.url()])
        .unwrap()
        .database(&"d".parse().unwrap());
    let key = Key::parse("/a").unwrap();
    let earlier = || drop(node.send("PUT", FILE, &[], b"earlier"));
    let source = Meanwhile(earlier).chain(&b"late"[..]);
    database
        .put_file_from(&key, source, &WriteOptions::default())
        .unwrap();
    let read = node.send("GET", FILE, &[], b"");
    assert_eq!(read.body, b"late");
    assert_eq!(read.header("kvdb-versions"), Some("1"));
}

#[test]
fn purge_of_a_key_with_a_file_is_refused() {
    let node = TestNode::start();
    node.db("PUT", "keys/a", b"value");
    node.db("PUT", "files/a/b", b"nested");
    node.send("PUT", FILE, &[], b"secret");
    let (code, line) = failed(&node.kvdb(&["purge", "/a"], b""));
    assert!(code == 2 && line.contains("`kvdb purge -r`"), "{line}");
    assert_eq!(node.db("GET", "keys/a", b"").body, b"value");
    node.send("DELETE", FILE, &[], b"");
    stdout(node.kvdb(&["purge", "/a"], b""));
}

#[test]
fn undo_reports_a_restored_file_beside_a_skipped_value() {
    let (_process, url) = start_with("KVDB_STORE_TRASH", "true");
    stdout(kvdb(&url, &["put", "/a", "old"], b""));
    stdout(kvdb(&url, &["put", "/a", "new"], b""));
    send(&url, "PUT", FILE, &[], b"file");
    send(&url, "DELETE", FILE, &[], b"");
    let undo = kvdb(&url, &["undo", "/a"], b"");
    assert!(String::from_utf8_lossy(&undo.stderr).contains("skipped /a"));
    assert_eq!(stdout(undo), b"restored=1 unchanged=0 skipped=1\n");
    assert_eq!(send(&url, "GET", FILE, &[], b"").body, b"file");
}

#[test]
fn put_refuses_a_key_that_looks_like_a_directory() {
    let node = TestNode::start();
    let (code, line) = failed(&node.kvdb(&["file", "put", "/photos/", "-"], b""));
    assert!(code == 2 && line.contains("slash"), "{line}");
    assert_eq!(listed(&node), json!([]));
}

#[test]
fn slow_uploads_leave_the_memory_for_values() {
    let node = TestNode::start();
    // Together, they take 256 MiB.
    let mut lengths = vec![40 * CHUNK; 28];
    lengths.push(4 * CHUNK);
    let mut uploads = Vec::new();
    for length in lengths {
        let headers = format!("expect: 100-continue\r\ncontent-length: {length}");
        let mut socket = begin_put(&node.url(), &headers);
        let mut status = [0; 12];
        socket.read_exact(&mut status).unwrap();
        assert_eq!(&status, b"HTTP/1.1 100");
        uploads.push(socket);
    }
    assert_eq!(node.db("PUT", "keys/v", &content(CHUNK)).status, 200);
    let refused = node.send("PUT", FILE, &[], b"v");
    assert!(
        refused.status == 429 && refused.text().contains("files"),
        "{refused:?}"
    );
    drop(uploads);
}

#[test]
fn download_to_an_open_descriptor_appends() {
    let node = TestNode::start();
    node.send("PUT", FILE, &[], b"+file");
    let path = node.path("output");
    for descriptor in ["/dev/stdout", "/dev/fd/1"] {
        std::fs::write(&path, "line").unwrap();
        let log = std::fs::File::options().append(true).open(&path).unwrap();
        let mut get = command(&["file", "get", "/a", descriptor]);
        get.env("KVDB_SERVER", node.url()).stdout(log);
        assert!(get.status().unwrap().success());
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "line+file");
    }
}
