//! Runs every example in the help. The examples of a page run in order in their own directory, and call a shared fleet unless the
//! page has started a node.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use harness::{Process, free_port, loopback, wait_for};
use tempfile::TempDir;

/// The files and programs that the examples name.
const FILES: &str = r##"
mkdir config usb
echo x | tee logo.png config/a
echo '{"put": "/a", "value": "1"}' > ops.ndjson
echo '{"key": "/rack/7", "value": "up"}' > rack.ndjson
printf 'key,value\na,1\n' > settings.csv
echo A=1 > .env
echo 'a: {b: 1}' > config.yaml
echo 5f1c9e7a3b8d2064e1f7a9c3b5d80246f3e1a7c9d5b30826a4c6e8f0b2d41739 | tee key secret
program() { printf "#!/bin/sh\necho '%s'\n" "$2" > "$1"; chmod +x "$1"; }
program consul '[{"key": "a", "flags": 0, "value": "MQ=="}]'
program etcdctl '{"header": {}, "kvs": [{"key": "YQ==", "value": "MQ=="}], "count": 1}'
for name in migrate.sh make server; do program $name ran; done
"##;

/// What stands for the placeholders, and for the paths and addresses that are not the test's own.
const REPLACEMENTS: &[(&str, &str)] = &[
    ("=INVITATION", "=$(kvdb invite)"),
    ("TICKET", "$(cat ticket)"),
    ("--change ID", "--change $(kvdb trash /notes | cut -f 6)"),
    ("subscribe -", "subscribe - < ticket"),
    (
        "203.0.113.7/tcp/7071/p2p/PEER_ID",
        "127.0.0.1/tcp/1/p2p/$(cat id)",
    ),
    ("NEW_PEER", "$(cat id)"),
    ("OLD_PEER", "$(cat id)"),
    ("PEER", "node-2"),
    (" /backups", " backups"),
    (" /usb", " usb"),
    ("127.0.0.1:7080", "$KVDB_HTTP_LISTEN"),
    ("/ip4/0.0.0.0/tcp/7081", "$KVDB_P2P_LISTEN"),
    ("/ip4/10.0.0.2/tcp/7071", "$UNUSED_ADDRESS"),
    ("kv1,kv2,kv3", "$SEEDS"),
    ("kvdb watch", "kvdb watch --limit 1"),
];

/// The commands that create what a page's examples assume.
fn preparation(page: &str) -> &'static [&'static str] {
    match page.trim_start_matches("kvdb ") {
        "backup" => &["kvdb up", "kvdb put /rack/7 up"],
        "token" => &["kvdb up"],
        "share" => &[
            "kvdb init --data-dir new | sed -n 's/^peer //p' > id",
            "kvdb peer",
        ],
        "dag" => &["kvdb peer"],
        "subscribe" => &["kvdb peer", "kvdb share notes > ticket", "kvdb peer"],
        "subscribers" => &[
            "kvdb peer --name laptop",
            "echo $KVDB_SERVER > laptop",
            "kvdb peer",
            "kvdb share notes > ticket",
            "kvdb subscribe TICKET --server $(cat laptop)",
        ],
        "trash" | "undo" => &[
            "kvdb peer",
            "kvdb put /notes/todo milk",
            "kvdb rm /notes/todo",
        ],
        "drain" => &["kvdb init --data-dir new | sed -n 's/^peer //p' > id"],
        "ls" => &["kvdb peer --data-dir data", STOP],
        "verify" => &[
            "kvdb init --data-dir data",
            "kvdb wait --db inventory --peer PEER --wait 1m",
        ],
        _ => &[],
    }
}

/// Stops a page's nodes.
const STOP: &str = "stop";

struct Shell {
    fleet: String,
    /// Each with its URL. Commands call the last one.
    nodes: Vec<(Process, String)>,
    token: Option<String>,
    dir: TempDir,
}

impl Shell {
    fn new(fleet: &str) -> Self {
        let shell = Self {
            fleet: fleet.to_owned(),
            nodes: Vec::new(),
            token: None,
            dir: tempfile::tempdir().unwrap(),
        };
        harness::stdout(&mut shell.command(FILES));
        shell
    }

    fn command(&self, line: &str) -> Command {
        let binaries = Path::new(env!("CARGO_BIN_EXE_kvdb")).parent().unwrap();
        let path = format!(
            ".:{}:{}",
            binaries.display(),
            std::env::var("PATH").unwrap()
        );
        let line = REPLACEMENTS
            .iter()
            .fold(line.to_owned(), |line, (from, to)| line.replace(from, to));
        let mut command = harness::command("bash");
        command
            .args(["-euo", "pipefail", "-c", &line])
            .current_dir(&self.dir)
            .env("PATH", path)
            .env(
                "KVDB_SERVER",
                self.nodes.last().map_or(&self.fleet, |(_, url)| url),
            )
            .envs(self.token.iter().map(|it| ("KVDB_TOKEN", it)));
        command
    }

    fn run(&mut self, line: &str) {
        let mut words = line.split(' ').skip_while(|it| *it != "kvdb");
        match words.nth(1) {
            _ if line == STOP => self.stop(),
            Some("up" | "peer" | "run") => self.start(line),
            Some("watch") => {
                let mut watch = Process::piped(&mut self.command(&format!("exec {line}")));
                let status = wait_for(line, || {
                    self.run("kvdb put /rack/7 up");
                    watch.exit_status()
                });
                assert!(status.success(), "{line}");
            }
            _ => {
                // These exit codes ask for a retry.
                let output = wait_for(line, || match self.command(line).output().unwrap() {
                    output if matches!(output.status.code(), Some(3 | 4)) => Err(output),
                    output => Ok(output),
                });
                assert!(output.status.success(), "{line}: {output:?}");
                if line.starts_with("kvdb restore") {
                    let notes = String::from_utf8_lossy(&output.stderr);
                    assert!(notes.contains("`kvdb up --data-dir restored`"), "{notes}");
                }
                if line.contains("--require-tokens") {
                    self.token = Some(String::from_utf8_lossy(&output.stdout).trim().to_owned());
                }
            }
        }
    }

    /// Starts a node, or as many as it expects.
    fn start(&mut self, line: &str) {
        if line.contains("--data-dir") {
            self.stop();
        }
        let count = if line.contains("--fleet-expect 3") {
            3
        } else {
            1
        };
        let addresses: Vec<_> = (0..count).map(|_| loopback(free_port())).collect();
        let spawn = |address: &String| {
            let port = free_port();
            let home = self.dir.path().join(port.to_string());
            let mut command = self.command(&format!("exec env {line}"));
            command
                .env("XDG_DATA_HOME", &home)
                .env("KVDB_HTTP_LISTEN", format!("127.0.0.1:{port}"))
                .env("KVDB_P2P_LISTEN", address)
                .env("UNUSED_ADDRESS", loopback(free_port()))
                .env("SEEDS", addresses.join(","));
            let log = home.with_extension("log");
            (
                Process::logged(&mut command, &log),
                format!("http://127.0.0.1:{port}"),
                log,
            )
        };
        let spawned: Vec<_> = addresses.iter().map(spawn).collect();
        for (mut node, url, log) in spawned {
            wait_for(line, || {
                let status = node.exit_status();
                let log = fs::read_to_string(&log).unwrap();
                assert!(status.is_none(), "{line}: {log}");
                log.contains(&format!("ready {url}"))
            });
            self.nodes.push((node, url));
        }
    }

    fn stop(&mut self) {
        self.nodes.clear();
    }
}

/// The lines below a heading that starts with `Example`.
fn examples(help: &str) -> Vec<&str> {
    let sections = help.split("\n\n").filter(|it| it.starts_with("Example"));
    sections
        .flat_map(|section| section.lines().skip(1))
        .map(str::trim)
        .collect()
}

#[test]
#[ignore = "slow"]
fn every_example_in_the_help_succeeds() {
    let mut fleet = Shell::new("");
    for line in [
        "kvdb up --fleet-name node-1 --databases default,inventory,prices,sales,sales-7",
        "kvdb put /rack/7 up",
        "KVDB_FLEET_JOIN=INVITATION kvdb up --fleet-name node-2",
        "KVDB_FLEET_JOIN=INVITATION kvdb up --fleet-name node-3",
        "kvdb members can-stop node-1 --wait 2m",
    ] {
        fleet.run(line);
    }
    let pages = super::reference::commands();
    let mut done = BTreeSet::new();
    for (page, help) in &pages {
        let examples = examples(help);
        for line in help.lines().filter(|it| it.starts_with("  kvdb ")) {
            assert!(
                examples.contains(&line.trim()),
                "{page}: no heading above {line}"
            );
        }
        // Some commands share their examples.
        if !examples.is_empty() && done.insert(examples.clone()) {
            let mut shell = Shell::new(&fleet.nodes[0].1);
            for line in preparation(page).iter().chain(&examples) {
                shell.run(line);
            }
        }
    }
    assert!(!done.is_empty());
}
