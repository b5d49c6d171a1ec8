//! Warnings before a node runs out of space or descriptors, and `kvdb up --check`.

use harness::{Node, wait_for};

fn node() -> Node {
    Node::new(env!("CARGO_BIN_EXE_kvdb"))
}

#[cfg(target_os = "linux")]
fn wait_cleared(node: &Node, reason: &str) {
    let cleared = format!("cleared reason={reason:?}");
    wait_for(&cleared, || node.log().contains(&cleared));
}

#[test]
#[cfg(target_os = "linux")]
#[ignore = "needs root to mount a file system"]
fn nearly_full_disk_is_reported_while_writes_still_succeed() {
    let mut node = node();
    // The mount ends with the node's namespace.
    let mount = "mkdir data && mount -t tmpfs -o size=400m tmpfs data && exec \"$@\"";
    node.launcher = ["unshare", "-m", "sh", "-c", mount, "-"]
        .map(String::from)
        .into();
    node.set("KVDB_DATABASES", "d").start();
    let put = |node: &Node| {
        node.request("PUT", "/v1/databases/d/keys/k", "v")
            .unwrap()
            .status
    };
    let data = format!("/proc/{}/root{}", node.pid(), node.path("data").display());
    assert_eq!(put(&node), 200);
    let disk = rustix::fs::statvfs(&data).unwrap();
    assert_eq!(disk.f_blocks * disk.f_frsize, 400 << 20);
    let ballast = std::fs::File::create(format!("{data}/ballast")).unwrap();
    let length = disk.f_bavail * disk.f_frsize - (80 << 20);
    rustix::fs::fallocate(&ballast, rustix::fs::FallocateFlags::empty(), 0, length).unwrap();
    node.wait_condition("disk_low");
    assert_eq!(put(&node), 200);
    assert_eq!(node.get("/readyz").unwrap().status, 200);
    ballast.set_len(0).unwrap();
    wait_cleared(&node, "disk_low");
}

#[test]
#[cfg(target_os = "linux")]
fn lack_of_descriptors_is_reported() {
    use rustix::process::{Pid, Resource, Rlimit, prlimit};

    let mut node = super::budgets::with_file_limit(1_024);
    node.start();
    let connect = |_| std::net::TcpStream::connect(("127.0.0.1", node.http)).unwrap();
    let clients: Vec<_> = (0..200).map(connect).collect();
    let open = wait_for("the connections", || {
        Some(node.metric("kvdb_file_descriptors{kind=\"open\"}")).filter(|open| *open > 200)
    });
    // Clients alone cannot use up the limit that the node started with.
    let limit = Some(open + 12);
    let limit = Rlimit {
        current: limit,
        maximum: limit,
    };
    prlimit(
        Pid::from_raw(node.pid().cast_signed()),
        Resource::Nofile,
        limit,
    )
    .unwrap();
    node.wait_condition("descriptors_low");
    drop(clients);
    wait_cleared(&node, "descriptors_low");
}

#[test]
fn check_validates_the_settings_and_changes_nothing() {
    let mut node = node();
    let check = |node: &Node, flags: &[&str]| {
        let output = node
            .server(&[&["up", "--check"], flags].concat())
            .output()
            .unwrap();
        (
            output.status.code().unwrap(),
            String::from_utf8(output.stderr).unwrap(),
        )
    };
    assert_eq!(check(&node, &[]), (0, String::new()));
    assert!(!node.path("data").exists());
    node.spawn_command(&mut node.server(&["up"]));
    node.wait_ready();
    assert_eq!(check(&node, &[]), (0, String::new()));

    let token = harness::stdout(&mut node.cli(&["invite"]));
    let (code, warning) = check(&node, &["--join", token.trim()]);
    assert!(code == 0 && warning.contains("--join in `ps`"), "{warning}");
    assert!(!warning.contains(token.trim()));
    std::fs::write(node.path("data/kvdb.toml"), "store.quotas_mib = ['d']").unwrap();
    let (code, error) = check(&node, &[]);
    assert!(code == 2 && error.contains("store.quotas_mib"), "{error}");
}
