//! The daemon as a process: init, run, stop and startup failures.

use std::net::TcpListener;
use std::path::Path;
use std::process::Command;

use harness::{Process, Signal};
use tempfile::NamedTempFile;

use crate::support::{command, failed, kvdb, send};

/// A daemon process that has printed its URL.
pub(crate) struct Running {
    pub(crate) process: Process,
    pub(crate) url: String,
    log: NamedTempFile,
}

pub(crate) fn run(args: &[&str], env: &[(&str, &str)]) -> Running {
    start("run", args, env)
}

/// Starts `kvdb run` or `kvdb up`.
pub(crate) fn start(verb: &str, args: &[&str], env: &[(&str, &str)]) -> Running {
    let mut command = command(&[&[verb, "--http-listen", "127.0.0.1:0"], args].concat());
    Running::spawn(
        command
            .env("KVDB_P2P_LISTEN", "/ip4/127.0.0.1/tcp/0")
            .envs(env.iter().copied()),
    )
}

impl Running {
    pub(crate) fn spawn(command: &mut Command) -> Self {
        let log = NamedTempFile::new().unwrap();
        let mut process = Process::piped(command.stderr(log.reopen().unwrap()));
        let Some(ready) = process.read_line() else {
            panic!("the daemon exited: {:?}", std::fs::read_to_string(log))
        };
        let url = ready.split(' ').nth(1).unwrap().to_owned();
        Self { process, url, log }
    }

    pub(crate) fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap()
    }

    /// The log, once it contains the text. A line may follow the response that it belongs to.
    pub(crate) fn log_with(&self, text: &str) -> String {
        crate::support::until(|| self.log(), |log| log.contains(text))
    }

    /// Shuts it down cleanly and returns its log.
    pub(crate) fn stop(mut self) -> String {
        self.process.signal(Signal::TERM);
        assert_eq!(self.process.wait().code(), Some(0), "{}", self.log());
        self.log()
    }
}

fn refused(args: &[&str]) -> (i32, String) {
    failed(&command(args).output().unwrap())
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

#[test]
fn init_run_stop_and_run_again() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let made = command(&["init", "--data-dir", text(&data)])
        .output()
        .unwrap();
    let said = String::from_utf8(made.stdout).unwrap();
    assert!(
        made.status.success() && said.contains("peer ") && said.contains("next: kvdb up --config "),
        "{said}"
    );
    let config = std::fs::read_to_string(data.join("kvdb.toml")).unwrap();
    let (code, line) = refused(&["init", "--data-dir", text(&data)]);
    assert!(code == 2 && line.contains("already exists"), "{line}");
    assert_eq!(
        std::fs::read_to_string(data.join("kvdb.toml")).unwrap(),
        config
    );
    // The environment overrides the file, and a flag overrides both.
    let node = run(&["--data-dir", text(&data)], &[]);
    assert!(
        kvdb(&node.url, &["put", "/a", "kept", "--db", "default"], b"")
            .status
            .success()
    );
    node.stop();
    let node = run(
        &[
            "--config",
            text(&data.join("kvdb.toml")),
            "--databases",
            "flag",
        ],
        &[
            ("KVDB_DATABASES", "env"),
            ("KVDB_LOG", "warn"),
            ("KVDB_HTTP_LISTN", "typo"),
        ],
    );
    assert_eq!(
        kvdb(&node.url, &["get", "/a", "--db", "default"], b"").stdout,
        b"kept"
    );
    assert_eq!(
        kvdb(&node.url, &["db", "list"], b"").stdout,
        b"default\nflag\n"
    );
    let peer = said
        .lines()
        .next()
        .unwrap()
        .strip_prefix("peer ")
        .unwrap()
        .to_owned();
    assert!(
        String::from_utf8(kvdb(&node.url, &["status"], b"").stdout)
            .unwrap()
            .contains(&peer),
        "the identity stays"
    );
    let log = node.stop();
    assert!(
        !log.contains("INFO"),
        "the log filter comes from the environment"
    );
    assert!(
        log.contains("KVDB_HTTP_LISTN"),
        "a mistyped variable is seen"
    );
}

#[test]
fn busy_directory_or_port_fails_startup_and_changes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let node = run(&["--data-dir", text(&data)], &[]);
    let (code, line) = refused(&[
        "run",
        "--data-dir",
        text(&data),
        "--http-listen",
        "127.0.0.1:0",
        "--p2p-enabled",
        "false",
    ]);
    assert!(code == 3 && line.contains("in use"), "{code} {line}");
    let other = dir.path().join("other");
    let busy = node.url.strip_prefix("http://").unwrap();
    let (code, line) = refused(&["run", "--data-dir", text(&other), "--http-listen", busy]);
    assert!(
        code == 3 && line.contains(busy) && line.contains("in use"),
        "{code} {line}"
    );
    assert!(
        !other.exists(),
        "a busy port is found before anything is made"
    );
    let taken = TcpListener::bind("127.0.0.1:0")
        .unwrap()
        .local_addr()
        .unwrap()
        .port();
    let shared = format!("/ip4/127.0.0.1/tcp/{taken}");
    let third = dir.path().join("third");
    let first = run(&["--data-dir", text(&third), "--p2p-listen", &shared], &[]);
    let (code, line) = refused(&[
        "run",
        "--data-dir",
        text(&other),
        "--http-listen",
        "127.0.0.1:0",
        "--p2p-listen",
        &shared,
    ]);
    assert!(
        code == 3 && line.contains(&shared) && line.contains("in use"),
        "{code} {line}"
    );
    first.stop();
    assert!(!other.exists());
    assert_eq!(send(&node.url, "GET", "/healthz", &[], b"").status, 200);
    node.stop();
}

#[test]
fn bad_settings_fail_startup_and_change_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let other = dir.path().join("other");
    let file = dir.path().join("file");
    std::fs::write(&file, "not a directory").unwrap();
    for (args, said) in [
        (&["--data-dir", text(&file)][..], "file"),
        (&["--data-dir", text(&file.join("below"))], "below"),
        (&[], "data_dir"),
        (
            &["--data-dir", text(&other), "--http-listen", "0.0.0.0:0"],
            "http.tokens",
        ),
        (
            &["--data-dir", text(&other), "--http-listen", "nonsense"],
            "http.listen",
        ),
        (
            &["--data-dir", text(&other), "--databases", ".x,ok"],
            "databases",
        ),
        (
            &["--data-dir", text(&other), "--store-block-cache-mib", "0"],
            "from 1 to",
        ),
        (
            &[
                "--data-dir",
                text(&other),
                "--store-block-cache-mib",
                "many",
            ],
            "many",
        ),
        (
            &[
                "--data-dir",
                text(&other),
                "--config",
                text(&dir.path().join("none.toml")),
            ],
            "none.toml",
        ),
        (
            &["--data-dir", text(&other), "--config", text(&file)],
            "line 1",
        ),
        (&["--data-dir", text(&other), "--log", "a=b=c"], "log"),
        (
            &["--data-dir", text(&other), "--p2p-network-key", "12"],
            "p2p.network_key",
        ),
    ] {
        let port: &[&str] = if args.contains(&"--http-listen") {
            &[]
        } else {
            &["--http-listen", "127.0.0.1:0"]
        };
        let (code, line) = refused(&[&["run"], port, args].concat());
        assert!(code == 2 && line.contains(said), "{args:?}: {code} {line}");
    }
    assert!(!other.exists());
    assert_eq!(std::fs::read_to_string(&file).unwrap(), "not a directory");
}

#[test]
fn values_never_appear_in_logs() {
    let dir = tempfile::tempdir().unwrap();
    let node = run(
        &[
            "--data-dir",
            text(&dir.path().join("data")),
            "--databases",
            "d",
        ],
        &[("KVDB_LOG", "trace")],
    );
    let secret = "swordfish";
    let batch = format!(
        "{{\"ops\":[{{\"put\":\"/b\",\"value\":\"{secret}\"}},{{\"put\":\"/c\",\"value\":\"{secret}\",\"encoding\":\"base64\"}}]}}"
    );
    for (method, below, body) in [
        ("PUT", "keys/a", secret),
        ("POST", "batch", &batch),
        (
            "POST",
            "batch",
            &batch.replace(",\"encoding\":\"base64\"", ""),
        ),
        ("POST", "batch", &format!("{{\"ops\": \"{secret}\"}}")),
        (
            "POST",
            "batch",
            &format!(
                "{{\"ops\": [{{\"put\": \"/a\", \"value\": \"\", \"encoding\": \"{secret}\"}}]}}"
            ),
        ),
        ("GET", "list", ""),
        ("GET", "keys/a", ""),
        ("GET", "siblings?key=/a", ""),
    ] {
        let response = send(
            &node.url,
            method,
            &format!("/v1/databases/d/{below}"),
            &[],
            body.as_bytes(),
        );
        assert!(
            response.status == 200 || !response.text().contains(secret),
            "{response:?}"
        );
    }
    let log = node.stop();
    // Neither as text, nor as a list of bytes, nor in base64.
    for shape in [secret, "115, 119, 111", "c3dvcmRmaXNo"] {
        assert!(log.contains("started") && !log.contains(shape), "{shape}");
    }
}

#[test]
fn acknowledged_writes_survive_a_kill_and_a_stop() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let mut written = Vec::new();
    for round in 0..3 {
        let mut node = run(&["--data-dir", text(&data), "--databases", "d"], &[]);
        for at in &written {
            let response = send(
                &node.url,
                "GET",
                &format!("/v1/databases/d/keys/{at}"),
                &[],
                b"",
            );
            assert_eq!(
                (response.status, response.body.as_slice()),
                (200, b"v".as_slice()),
                "{at} in round {round}"
            );
        }
        for durability in ["sync", "buffered"] {
            for n in 0..50 {
                let at = format!("{round}/{durability}/{n}");
                let path = format!("/v1/databases/d/keys/{at}?durability={durability}");
                assert_eq!(send(&node.url, "PUT", &path, &[], b"v").status, 200);
                written.push(at);
            }
        }
        if round == 1 {
            node.stop();
        } else {
            node.process.kill();
        }
    }
}

#[test]
fn corrupt_wal_stops_startup_until_the_loss_is_accepted() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let args = ["--data-dir", text(&data), "--databases", "d"];
    let mut node = run(&args, &[]);
    for n in 0..50 {
        assert_eq!(
            send(
                &node.url,
                "PUT",
                &format!("/v1/databases/d/keys/{n}"),
                &[],
                b"v"
            )
            .status,
            200
        );
    }
    node.process.kill();
    let files = std::fs::read_dir(data.join("store"))
        .unwrap()
        .map(|file| file.unwrap().path());
    let log = files
        .filter(|path| path.extension().is_some_and(|ending| ending == "log"))
        .max()
        .unwrap();
    let mut bytes = std::fs::read(&log).unwrap();
    // The log may end in padding.
    let middle = bytes.iter().rposition(|byte| *byte != 0).unwrap() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&log, bytes).unwrap();
    let (code, line) = refused(
        &[
            &[
                "run",
                "--http-listen",
                "127.0.0.1:0",
                "--p2p-enabled",
                "false",
            ],
            &args[..],
        ]
        .concat(),
    );
    let (_, number) = line
        .trim()
        .rsplit_once("store.accept_loss = ")
        .unwrap_or_else(|| panic!("{code} {line}"));
    let node = run(&[&args[..], &["--store-accept-loss", number]].concat(), &[]);
    let status = String::from_utf8(kvdb(&node.url, &["status"], b"").stdout).unwrap();
    assert!(status.contains("LOST WRITES: in "), "{status}");
    let log = node.stop();
    assert!(
        log.contains("ERROR") && log.contains("a corrupt record precedes intact ones"),
        "{log}"
    );
}

#[test]
fn lines_have_priorities_only_in_the_journal() {
    use std::os::unix::fs::MetadataExt as _;

    let mut node = harness::Node::new(env!("CARGO_BIN_EXE_kvdb"));
    node.set("KVDB_TYPO", "1")
        .set("JOURNAL_STREAM", "0:0")
        .start();
    node.stop();
    assert!(!node.log().lines().any(|it| it.starts_with('<')));
    let log = std::fs::metadata(node.path("log")).unwrap();
    node.set("JOURNAL_STREAM", format!("{}:{}", log.dev(), log.ino()))
        .start();
    node.stop();
    // These fail after and before the log is set up.
    for (name, value) in [("KVDB_DATA_DIR", "log/data"), ("KVDB_LOG_FORMAT", "xml")] {
        node.set(name, value).spawn();
        node.wait_exit();
    }
    for (prefix, text) in [
        ("<4>", "KVDB_TYPO"),
        ("<6>", "started"),
        ("<3>kvdb: ", "log/data"),
        ("<3>kvdb: ", "xml"),
    ] {
        let matches = |line: &str| line.starts_with(prefix) && line.contains(text);
        assert!(node.log().lines().any(matches), "{text}");
    }
}
