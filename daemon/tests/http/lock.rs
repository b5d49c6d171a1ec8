//! `kvdb lock`, and leases on a standalone node. The end-to-end tests cover fleets and terminals.

use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::Command;
use std::time::Duration;

use harness::{Process, wait_for};
use kvdb_client::{Client, ReadOptions};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use tokio::signal::unix::{SignalKind, signal};

use crate::support::{TestNode, command, failed};

/// A shell and its child, which both hold the output open, and print again only if they survive.
const BUSY: &str = "(echo started; sh -c 'sleep 60; echo survived'; echo survived); echo survived";
/// As [`BUSY`], but the child has neither the shell's session nor a parent.
const DETACHED: &str =
    "setsid -f sh -c 'echo started; sleep 60; echo survived'; sleep 60; echo survived";

fn lock(node: &TestNode, ttl: &str, script: &str) -> Command {
    let mut lock = command(&["lock", "/l", "--ttl", ttl, "--", "sh", "-c", script]);
    lock.env("KVDB_SERVER", node.url());
    lock
}

fn spawn(node: &TestNode, ttl: &str, script: &str) -> Process {
    Process::piped(&mut lock(node, ttl, script))
}

fn pid(id: &str) -> Pid {
    Pid::from_raw(id.parse().unwrap()).unwrap()
}

fn is_free(node: &TestNode) -> bool {
    node.kvdb(&["get", "/l"], b"").status.code() == Some(1)
}

#[test]
fn lock_excludes_and_fences_until_its_command_exits() {
    let node = TestNode::start();
    let mut owner = spawn(&node, "1h", "printenv KVDB_LOCK_FENCE; read -r _; exit 7");
    let batch = owner.read_line().unwrap() + "\n" + r#"{"put": "/a", "value": ""}"#;
    let mut waiter = spawn(&node, "1h", "true");
    let impatient = node.kvdb(&["lock", "/l", "--wait", "50ms", "--", "true"], b"");
    assert_eq!(failed(&impatient).0, 1);
    assert!(node.kvdb(&["batch"], batch.as_bytes()).status.success());
    assert_eq!(waiter.exit_status(), None);
    assert_eq!(owner.wait().code(), Some(7));
    assert!(waiter.wait().success() && is_free(&node));
    assert_eq!(failed(&node.kvdb(&["batch"], batch.as_bytes())).0, 1);
}

#[test]
#[cfg(target_os = "linux")]
fn command_may_use_transparent_huge_pages() {
    let node = TestNode::start();
    let status = harness::stdout(&mut lock(&node, "1h", "cat /proc/self/status"));
    assert!(!status.contains("THP_enabled:\t0"), "{status}");
}

#[test]
fn bad_input_leaves_the_lock_free() {
    let node = TestNode::start();
    for args in [
        &["lock", "/l"][..],
        &["lock", "..", "--", "true"],
        &["lock", "/l", "--ttl", "10ms", "--", "true"],
        &["lock", "/l", "--", "/no/such/program"],
    ] {
        assert_eq!(failed(&node.kvdb(args, b"")).0, 2, "{args:?}");
    }
    assert!(is_free(&node));
}

#[test]
fn job_ends_with_a_signalled_owner() {
    let node = TestNode::start();
    let cases = [(Signal::TERM, Some(143)), (Signal::KILL, None)];
    for (script, (signal, code)) in [BUSY, DETACHED]
        .into_iter()
        .flat_map(|script| cases.map(|case| (script, case)))
    {
        let mut owner = Process::piped(lock(&node, "1h", script).process_group(0));
        owner.read_line().unwrap();
        kill_process_group(pid(&owner.id().to_string()), signal).unwrap();
        assert_eq!((owner.read_line(), owner.wait().code()), (None, code));
        assert!(is_free(&node));
    }
}

#[test]
fn lock_is_held_until_the_last_process_ends() {
    let node = TestNode::start();
    // The worker waits for the command to end, and then for input.
    let worker = "while kill -0 $0 2>/dev/null; do sleep 0.01; done; echo alone; read -r _ <&3; echo done; read -r _ <&3";
    let script = format!("setsid -f sh -c '{worker}' $$ 3<&0; exit 7");
    let mut owner = spawn(&node, "1h", &script);
    assert_eq!(owner.read_line().unwrap(), "alone");
    let rival = node.kvdb(&["lock", "/l", "--wait", "200ms", "--", "true"], b"");
    assert_eq!(failed(&rival).0, 1);
    assert_eq!(owner.exchange(""), "done");
    assert!(owner.wait().code() == Some(7) && is_free(&node));
}

#[test]
fn worker_keeps_the_lock_while_it_handles_sigterm() {
    let node = TestNode::start();
    let worker =
        r#"trap "echo stopping; read -r _; exit" TERM; echo started; while :; do sleep 0.01; done"#;
    let mut owner = spawn(&node, "1h", &format!("sh -c '{worker}'; true"));
    owner.read_line().unwrap();
    owner.signal(Signal::TERM);
    assert_eq!(owner.read_line().unwrap(), "stopping");
    let rival = node.kvdb(&["lock", "/l", "--wait", "200ms", "--", "true"], b"");
    assert_eq!(failed(&rival).0, 1);
    assert!(owner.wait().code() == Some(143) && is_free(&node));
}

/// A process and its descendants, parents first.
fn tree(id: &str) -> Vec<String> {
    let children = std::fs::read_to_string(format!("/proc/{id}/task/{id}/children")).unwrap();
    let descendants = children.split_whitespace().flat_map(tree);
    [id.to_owned()].into_iter().chain(descendants).collect()
}

#[test]
fn job_gets_one_sigterm_whichever_processes_are_signalled() {
    let node = TestNode::start();
    // The runner may ignore SIGINT, and a handled signal is reset.
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _entered = runtime.enter();
    let _handler = signal(SignalKind::interrupt()).unwrap();
    let script = r#"trap '' TERM; sleep 60 & trap "echo TERM" TERM; trap 'echo INT; kill -9 $!; exit 7' INT
        echo $PPID; while wait $!; [ $? -gt 128 ]; do :; done"#;
    for as_systemd in [true, false] {
        let mut owner = spawn(&node, "1h", script);
        let supervisor = owner.read_line().unwrap();
        let id = owner.id().to_string();
        let targets = if as_systemd {
            tree(&id)
        } else {
            vec![id, supervisor]
        };
        for target in targets {
            kill_process(pid(&target), Signal::TERM).unwrap();
        }
        assert_eq!(owner.read_line().unwrap(), "TERM");
        // Signals are forwarded in order, so a second SIGTERM would precede this one.
        assert!(!is_free(&node));
        owner.signal(Signal::INT);
        assert_eq!(owner.read_line().unwrap(), "INT");
        assert!(owner.wait().code() == Some(7) && is_free(&node));
    }
}

#[test]
fn script_without_an_interpreter_line_runs_for_a_caller_that_ignores_sigchld() {
    let node = TestNode::start();
    let dir = tempfile::tempdir().unwrap();
    let script = r#"echo 'echo "$1"; exit 7' >job; chmod +x job
        PATH=$PWD:$PATH env --ignore-signal=CHLD "$0" lock /l -- job 'a  $b'; echo $?"#;
    let mut shell = harness::command("sh");
    shell
        .args(["-c", script, env!("CARGO_BIN_EXE_kvdb")])
        .current_dir(&dir);
    let output = harness::stdout(shell.env("KVDB_SERVER", node.url()).env("KVDB_DB", "d"));
    assert_eq!(output, "a  $b\n7\n");
}

#[test]
fn other_signals_reach_only_the_command() {
    let node = TestNode::start();
    let script = r#"for s in HUP QUIT USR1 USR2 ALRM; do trap "echo $s" $s; done
        sleep 60 & echo started; while wait $!; [ $? -gt 128 ] && kill -0 $!; do :; done"#;
    // A runner under `nohup` would pass on its ignored signals, but a handled one is reset.
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _entered = runtime.enter();
    let _handlers = [SignalKind::hangup(), SignalKind::quit()].map(|kind| signal(kind).unwrap());
    let mut owner = spawn(&node, "1h", script);
    owner.read_line().unwrap();
    for (signal, name) in [
        (Signal::HUP, "HUP"),
        (Signal::QUIT, "QUIT"),
        (Signal::USR1, "USR1"),
        (Signal::USR2, "USR2"),
        (Signal::ALARM, "ALRM"),
    ] {
        owner.signal(signal);
        assert_eq!(owner.read_line().as_deref(), Some(name));
    }
    owner.signal(Signal::TERM);
    assert!(owner.wait().code() == Some(143) && is_free(&node));
}

#[test]
fn job_inherits_ignored_signals_and_no_others() {
    let node = TestNode::start();
    let probe = "grep -E '^Sig(Ign|Blk)' /proc/self/status";
    let script = format!(r#"trap '' HUP; {probe}; "$0" lock /l -- {probe}"#);
    let mut shell = harness::command("sh");
    shell.args(["-c", &script, env!("CARGO_BIN_EXE_kvdb")]);
    let output = harness::stdout(shell.env("KVDB_SERVER", node.url()).env("KVDB_DB", "d"));
    // Higher signals belong to the C library.
    let masks: Vec<_> = output
        .lines()
        .map(|line| u64::from_str_radix(&line[8..], 16).unwrap() & 0x7fff_ffff)
        .collect();
    assert_eq!(masks[..2], masks[2..]);
}

#[test]
fn paused_owner_keeps_its_lock() {
    let node = TestNode::start();
    let client = Client::new([node.url()]).unwrap();
    let database = client.database(&"d".parse().unwrap());
    let key = "/l".parse().unwrap();
    let expiry = || {
        database
            .get_with_expiry(&key, &ReadOptions::default())
            .unwrap()
            .expect("the lock is held")
            .1
    };
    let mut owner = spawn(&node, "6s", "echo $PPID; read -r _; exit 7");
    let supervisor = pid(&owner.read_line().unwrap());
    for process in [supervisor, pid(&owner.id().to_string())] {
        kill_process(process, Signal::STOP).unwrap();
        let before = expiry();
        wait_for("a renewal", || expiry() > before);
    }
    owner.signal(Signal::CONT);
    assert_eq!(owner.wait().code(), Some(7));
}

#[test]
fn job_ends_with_a_killed_supervisor() {
    let node = TestNode::start();
    let mut owner = spawn(&node, "1h", &format!("echo $PPID; {DETACHED}"));
    let supervisor = pid(&owner.read_line().unwrap());
    owner.read_line().unwrap();
    kill_process(supervisor, Signal::KILL).unwrap();
    assert_eq!((owner.read_line(), owner.wait().code()), (None, Some(4)));
}

#[test]
fn deleted_lock_kills_the_job_before_the_next_renewal() {
    let node = TestNode::start();
    let mut owner = spawn(&node, "1h", &format!("trap '' TERM; {DETACHED}"));
    owner.read_line().unwrap();
    assert!(node.kvdb(&["rm", "/l"], b"").status.success());
    assert_eq!((owner.read_line(), owner.wait().code()), (None, Some(4)));
}

#[test]
fn unrenewed_lock_terminates_and_then_kills_the_job() {
    let node = TestNode::start();
    let worker =
        r#"trap "echo terminated" TERM; echo started; for _ in $(seq 600); do sleep 0.1; done"#;
    let mut owner = spawn(
        &node,
        "8s",
        &format!("setsid -f sh -c '{worker}'; sleep 60"),
    );
    owner.read_line().unwrap();
    drop(node);
    assert_eq!(owner.read_line().as_deref(), Some("terminated"));
    assert_eq!((owner.wait().code(), owner.read_line()), (Some(4), None));
}

#[test]
fn signal_ends_a_waiter_without_running_its_command() {
    let node = TestNode::start();
    let mut owner = spawn(&node, "1h", "echo started; read -r _; echo released");
    owner.read_line().unwrap();
    let mut waiter = spawn(&node, "1h", "echo started");
    let children = format!("/proc/{0}/task/{0}/children", waiter.id());
    wait_for("the supervisor", || {
        !std::fs::read(&children).unwrap().is_empty()
    });
    waiter.signal(Signal::TERM);
    assert_eq!(
        (waiter.wait().signal(), waiter.read_line()),
        (Some(15), None)
    );
    assert_eq!(owner.exchange(""), "released");
    assert!(owner.wait().success() && is_free(&node));
}

#[test]
fn lock_carries_a_value_and_a_rising_number() {
    let node = TestNode::start();
    let script = r#"echo $KVDB_LOCK_NUMBER $("$0" get /l)"#;
    let args = [
        "lock",
        "/l",
        "--value",
        "host:1",
        "--fencing-number",
        "--",
        "sh",
        "-c",
        script,
        env!("CARGO_BIN_EXE_kvdb"),
    ];
    for expected in ["1 host:1\n", "2 host:1\n"] {
        assert_eq!(node.kvdb(&args, b"").stdout, expected.as_bytes());
    }
    assert!(
        node.kvdb(&["put", "/l/fencing-number", "many"], b"")
            .status
            .success()
    );
    let (code, message) = failed(&node.kvdb(&args, b""));
    assert!(
        code == 2 && message.contains("/l/fencing-number must hold a number"),
        "{message}"
    );
    assert!(is_free(&node));
}

#[test]
fn lost_lock_kills_a_command_that_ignores_sigterm() {
    let node = TestNode::start();
    let mut owner = spawn(&node, "9s", &format!("trap '' TERM; {BUSY}"));
    owner.read_line().unwrap();
    assert!(node.kvdb(&["put", "/l", "other"], b"").status.success());
    assert_eq!((owner.read_line(), owner.wait().code()), (None, Some(4)));
    assert!(!is_free(&node));
}

#[test]
fn dropped_lease_is_released() {
    let node = TestNode::start();
    let client = Client::new([node.url()]).unwrap();
    let name = "d".parse().unwrap();
    let key = "/l".parse().unwrap();
    let ttl = Duration::from_secs(3_600);
    drop(client.database(&name).lock(&key, ttl).unwrap());
    wait_for("the blocking release", || is_free(&node));
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let database = client.to_async().unwrap().database(&name);
    drop(runtime.block_on(database.lock(&key, ttl)).unwrap());
    wait_for("the async release", || is_free(&node));
}
