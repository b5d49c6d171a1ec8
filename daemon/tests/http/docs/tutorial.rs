//! Runs a tutorial's `sh` blocks in one shell. A `text` block is the expected output of the block before it.

use std::fmt::Write as _;
use std::fs::{self, File};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process_group};

use super::page::Page;

/// The tutorial derives all its ports from this assignment.
const BASE_PORT: &str = "PORT=7400";
const PORT_COUNT: u16 = 20;
const TIMEOUT: Duration = Duration::from_secs(300);

/// Whether the script succeeded. Its trace goes to `shell.log`.
fn run(script: &str, dir: &Path) -> bool {
    let binaries = Path::new(env!("CARGO_BIN_EXE_kvdb")).parent().unwrap();
    let mut shell = Command::new("bash")
        .args(["-euxo", "pipefail", "-c", script])
        .current_dir(dir)
        .env_clear()
        .env(
            "PATH",
            format!("{}:{}", binaries.display(), std::env::var("PATH").unwrap()),
        )
        .stdin(Stdio::null())
        .stderr(File::create(dir.join("shell.log")).unwrap())
        .process_group(0)
        .spawn()
        .unwrap();
    let deadline = Instant::now() + TIMEOUT;
    while shell.try_wait().unwrap().is_none() && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(100));
    }
    // A failed script leaves nodes running; after a successful one the group is empty.
    let _ = kill_process_group(Pid::from_child(&shell), Signal::KILL);
    shell.wait().unwrap().success()
}

fn log_tails(dir: &Path) -> String {
    let mut tails = String::new();
    let files = fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    for path in files.filter(|path| path.extension().is_some_and(|extension| extension == "log")) {
        let log = fs::read_to_string(&path).unwrap();
        let lines: Vec<_> = log.lines().collect();
        writeln!(
            tails,
            "{}:\n{}",
            path.display(),
            lines[lines.len().saturating_sub(15)..].join("\n")
        )
        .unwrap();
    }
    tails
}

#[test]
fn tutorial_commands_succeed_and_print_the_documented_output() {
    check("docs/guide/tutorial.md");
}

#[test]
fn tutorial_reports_a_node_that_fails_to_start() {
    let page = Page::read("docs/guide/tutorial.md");
    let port = format!("PORT={}", harness::free_ports(PORT_COUNT));
    let helpers = page.blocks[0].code.replace(BASE_PORT, &port);
    let script = format!(
        "{helpers}start 1 up --config absent.toml
        if ready 1 2>report; then exit 1; fi
        grep absent.toml report >&2"
    );
    let dir = tempfile::tempdir().unwrap();
    assert!(run(&script, dir.path()), "{}", log_tails(dir.path()));
}

fn check(path: &str) {
    let page = Page::read(path);
    let blocks = |language: &'static str| {
        page.blocks
            .iter()
            .enumerate()
            .filter(move |(_, block)| block.language == language)
    };
    let mut script = "curl --version >/dev/null\n".to_owned();
    for (index, block) in blocks("sh") {
        writeln!(script, "exec >{index}.out\n{}", block.code).unwrap();
    }
    assert!(script.contains(BASE_PORT));
    let script = script.replace(
        BASE_PORT,
        &format!("PORT={}", harness::free_ports(PORT_COUNT)),
    );

    let dir = tempfile::tempdir().unwrap();
    assert!(
        run(&script, dir.path()),
        "{path} failed or timed out\n{}",
        log_tails(dir.path())
    );
    for (index, expected) in blocks("text") {
        let output = fs::read_to_string(dir.path().join(format!("{}.out", index - 1))).unwrap();
        assert_eq!(
            output.trim_end(),
            expected.code.trim_end(),
            "output of:\n{}",
            page.blocks[index - 1].code
        );
    }
}
