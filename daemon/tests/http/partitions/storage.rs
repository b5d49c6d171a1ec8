//! Partitions on several disks: moves under load and across crashes, offline verification, and a fleet's backups.

use std::io::{BufRead as _, BufReader, Read as _};
use std::process::Command;

use harness::disk::{Call, Disk, Field, Loss, When};
use harness::{Fleet, Node, Signal, http, stdout, wait_for, wait_ok};

use super::{KVDB, LAYOUT, call, contents, fill};

fn configure(node: &mut Node, directories: &[&str]) {
    let paths: Vec<_> = directories.iter().map(|it| node.path(it)).collect();
    let file = node.path("kvdb.toml");
    std::fs::write(&file, format!("[store]\ndirectories = {paths:?}")).unwrap();
    node.set("KVDB_CONFIG", file);
    if node.is_running() {
        node.signal(Signal::HUP);
    }
}

fn start_with_faults_below(directory: &str) -> (Node, Disk) {
    let mut node = Node::new(KVDB);
    let (disk, env) = Disk::below(node.path(directory), node.path("disk"));
    node.env.extend(env.map(|(name, path)| (name, path.into())));
    configure(&mut node, &[]);
    node.start();
    (node, disk)
}

fn moves(node: &Node) -> usize {
    node.log().matches("moved a partition").count()
}

/// Whether an offline verification succeeds, and the number of sound partitions.
fn verify(node: &Node, directory: &str) -> (bool, usize) {
    let output = node
        .cli(&["verify", "--db", "p", "--data-dir", directory])
        .output()
        .unwrap();
    (
        output.status.success(),
        String::from_utf8_lossy(&output.stdout)
            .matches(" sound")
            .count(),
    )
}

/// Adds a disk during writes, a watch and a listing, none of which may notice.
fn add_disk_under_load(node: &mut Node) {
    const LARGE: usize = 40;
    let url = &node.url();
    for n in 0..LARGE {
        wait_ok("a put", || {
            node.request(
                "PUT",
                &format!("/v1/databases/p/keys/large/{n}"),
                "v".repeat(600_000),
            )
        });
    }
    let open = |path| {
        let mut stream = BufReader::new(http::stream(url, path, "").unwrap());
        stream.fill_buf().unwrap();
        stream
    };
    let mut listing = open("/v1/databases/p/list?prefix=/large");
    let watch = open("/v1/databases/p/watch?prefix=/u&from=now");
    let mut events = watch.lines().map(Result::unwrap).inspect(|line| {
        assert!(
            !line.starts_with("event:") || line == "event: put",
            "{line}"
        );
    });
    configure(node, &["second"]);
    let mut written = 0;
    wait_for("the moves", || {
        let is_done = moves(node) == 2;
        for n in written..written + 20 {
            let path = format!("/p/keys/u/{}/{n}", n % 20);
            let response = call(url, "PUT", &path, "v");
            assert_eq!(response.status, 200, "{response:?}");
            assert_eq!(call(url, "GET", &path, "").text(), "v");
            assert!(events.any(|line| line.contains(&format!("/{n}\""))));
        }
        written += 20;
        is_done
    });
    let mut listed = String::new();
    listing.read_to_string(&mut listed).unwrap();
    assert_eq!(listed.matches("/large/").count(), LARGE);
    assert_eq!(
        call(url, "GET", "/p/list?prefix=/u", "")
            .text()
            .matches("/u/")
            .count(),
        written
    );
}

#[test]
fn a_running_node_takes_a_new_disk_and_verify_covers_it() {
    let mut node = Node::new(KVDB);
    configure(&mut node, &[]);
    node.start();
    call(&node.url(), "PUT", "/p", LAYOUT);
    configure(&mut node, &["log", "data/store/below"]);
    for cause in ["Not a directory", "inside the store"] {
        node.wait_until(cause, |node| node.log().contains(cause));
    }
    add_disk_under_load(&mut node);
    node.kill();
    assert_eq!(verify(&node, "data"), (true, 4));
    assert_eq!(verify(&node, "second"), (false, 2));
    stdout(
        Command::new("cp")
            .arg("-R")
            .args(["data", "copy"].map(|it| node.path(it))),
    );
    assert_eq!(verify(&node, "copy"), (false, 2));
    std::fs::remove_file(node.path("copy/shards")).unwrap();
    std::fs::copy(node.path("kvdb.toml"), node.path("copy/kvdb.toml")).unwrap();
    assert_eq!(verify(&node, "copy"), (true, 4));
    std::fs::remove_dir_all(node.path("second")).unwrap();
    assert_eq!(verify(&node, "data"), (false, 2));
    let output = node
        .cli(&["verify", "--data-dir", "copy"])
        .output()
        .unwrap();
    assert!(String::from_utf8_lossy(&output.stderr).contains("second was not verified"));
    let mut other = Node::new(KVDB);
    other.start();
    other.kill();
    std::fs::rename(other.path("data"), node.path("second")).unwrap();
    let output = node
        .cli(&["verify", "--data-dir", "data"])
        .output()
        .unwrap();
    assert!(
        String::from_utf8_lossy(&output.stderr).contains("mount the right disk"),
        "{output:?}"
    );
}

#[test]
fn a_running_member_takes_a_new_disk_and_notices_its_loss() {
    let mut fleet = Fleet::new(KVDB, 2);
    configure(&mut fleet[0], &[]);
    fleet.start();
    // Every write needs the member whose partitions move.
    fleet.create(
        "p",
        r#"{"partitions": 4, "partition_depth": 2, "holders": 2, "durability": "require(2)"}"#,
    );
    wait_holders(&fleet);
    add_disk_under_load(&mut fleet[0]);
    fill(&fleet[1].url(), "p");
    fleet.wait_converged("p");
    let node = &mut fleet[0];
    node.kill();
    configure(node, &[]);
    std::fs::remove_file(node.path("data/shards")).unwrap();
    node.spawn();
    node.wait_until("the warning", |node| {
        node.log().contains("this member lost data")
    });
}

fn wait_holders(fleet: &Fleet) {
    for n in 0..4 {
        fleet.wait_holders(&format!("p~4x2~0{n}"), |it| it.len() == 2);
    }
}

#[test]
#[ignore = "injects faults, on Linux"]
fn a_crash_at_any_sync_of_a_move_loses_no_write() {
    // Returns the number of syncs until the crash or the end of the move, and whether the crash hit the move.
    let run = |syncs| {
        let (mut node, disk) = start_with_faults_below("data");
        let url = &node.url();
        call(url, "PUT", "/p", &LAYOUT.replace('4', "2"));
        fill(url, "p");
        let mut expected = contents(url, "p");
        let before = disk.get(Field::Syncs);
        disk.crash_at(
            Call::Sync,
            When::After,
            syncs,
            if syncs % 2 == 0 {
                Loss::All
            } else {
                Loss::None
            },
        );
        configure(&mut node, &["data/second"]);
        wait_for("the crash or the move", || {
            node.exit_status().is_some() || moves(&node) == 1
        });
        node.kill();
        let count = disk.get(Field::Syncs) - before;
        let was_interrupted = node.log().contains("moving a partition") && moves(&node) == 0;
        disk.heal();
        if was_interrupted {
            // Whatever the node confirms without the new disk must survive the disk's return.
            let second = node.path("data/second");
            let away = node.path("away");
            std::fs::rename(&second, &away).unwrap();
            // The second start reads the index that the first has rewritten.
            for _ in 0..2 {
                node.spawn();
                node.wait_up();
                let keys: Vec<_> = expected.keys().step_by(2).cloned().collect();
                for key in keys {
                    let response = call(
                        url,
                        "DELETE",
                        &format!("/p/keys{}", key.trim_matches('"')),
                        "",
                    );
                    if response.status == 200 {
                        expected.remove(&key);
                    } else {
                        assert!(response.text().contains("mounted"), "{response:?}");
                    }
                }
                node.kill();
            }
            std::fs::rename(away, second).unwrap();
        }
        node.start();
        wait_for("the move", || {
            call(url, "GET", "/p/partitions", "")
                .text()
                .contains("/second")
        });
        assert_eq!(contents(url, "p"), expected, "after {syncs} syncs");
        node.kill();
        assert_eq!(verify(&node, "data"), (true, 2), "after {syncs} syncs");
        (count, was_interrupted)
    };
    // The earlier syncs create the new store.
    let (total, _) = run(1_000);
    assert!((total - 9..=total).filter(|it| run(*it).1).count() >= 5);
}

#[test]
#[cfg(target_os = "linux")]
#[ignore = "needs root to mount a file system"]
fn a_partition_waits_for_space_while_smaller_ones_move() {
    let mut node = Node::new(KVDB);
    // Leaves 4 MiB above twice the reserve. The mount ends with the node's namespace.
    let mount = "mkdir second && mount -t tmpfs -o size=200m tmpfs second && fallocate -l 132M second/ballast && exec \"$@\"";
    node.launcher = ["unshare", "-m", "sh", "-c", mount, "-"]
        .map(String::from)
        .into();
    configure(&mut node, &[]);
    node.start();
    let url = &node.url();
    for name in ["/large", "/small"] {
        call(url, "PUT", name, &LAYOUT.replace('4', "2"));
    }
    for n in 0..30 {
        let mut value = vec![0_u8; 500_000];
        rand::fill(&mut value[..]);
        wait_ok("a put", || {
            node.request("PUT", &format!("/v1/databases/large/keys/u/{n}"), &value)
        });
    }
    configure(&mut node, &["second"]);
    node.wait_until("the warning", |node| {
        node.log().contains("waiting for space")
    });
    assert_eq!(node.log().matches("moving a partition").count(), 1);
    assert!(
        call(url, "GET", "/small/partitions", "")
            .text()
            .contains("/second")
    );
    std::fs::remove_file(format!("/proc/{}/cwd/second/ballast", node.pid())).unwrap();
    wait_for("the move", || moves(&node) == 2);
}

#[test]
#[ignore = "injects faults, on Linux"]
fn writes_confirmed_during_moves_survive_kills() {
    let (mut node, disk) = start_with_faults_below("second");
    let url = &node.url();
    let mut written = 0;
    call(url, "PUT", "/p", &LAYOUT.replace('4', "16"));
    // Stretches each move over many writes.
    disk.set(Field::SyncNs, 30_000_000);
    configure(&mut node, &["second"]);
    for moved in [1, 3, 5, 8] {
        wait_for("the moves", || {
            for _ in 0..8 {
                let response = call(url, "PUT", &format!("/p/keys/u/{written}"), "v");
                assert_eq!(response.status, 200, "{response:?}");
                written += 1;
            }
            call(url, "GET", "/p/partitions", "")
                .text()
                .matches("/second")
                .count()
                >= moved
        });
        node.kill();
        node.start();
        assert_eq!(
            call(url, "GET", "/p/list?prefix=/u", "")
                .text()
                .matches("/u/")
                .count(),
            written
        );
    }
    node.kill();
    assert_eq!(verify(&node, "data"), (true, 16));
}

#[test]
#[ignore = "injects faults, on Linux"]
fn neither_copy_serves_between_a_failed_switch_and_the_restart() {
    let (mut node, disk) = start_with_faults_below("data/store");
    let url = &node.url();
    call(url, "PUT", "/p", &LAYOUT.replace('4', "2"));
    fill(url, "p");
    let expected = contents(url, "p");
    // The source's next write gives up its copy.
    disk.set(Field::Full, 1);
    configure(&mut node, &["second"]);
    node.wait_until("the failure", |node| {
        node.log().contains("cannot move partitions")
    });
    disk.heal();
    let response = call(url, "GET", "/p/list-page", "");
    assert!(response.text().contains("restart the node"), "{response:?}");
    node.kill();
    node.start();
    assert_eq!(contents(url, "p"), expected);
    node.kill();
    assert_eq!(verify(&node, "data"), (true, 2));
}

#[test]
fn a_fleet_is_restored_from_backups_with_different_partitions() {
    let mut fleet = Fleet::invited(KVDB, 3);
    fleet.create(
        "p",
        r#"{"partitions": 4, "partition_depth": 2, "holders": 2}"#,
    );
    for n in 0..4 {
        wait_for("the final placement", || {
            fleet
                .placement(0, &format!("p~4x2~0{n}"))
                .is_some_and(|placement| {
                    let ready = harness::strings(&placement["ready"]);
                    ready.len() == 2
                        && placement["claims"][2].is_null()
                        && harness::strings(&placement["desired"])
                            .iter()
                            .all(|it| ready.contains(it))
                })
        });
    }
    wait_holders(&fleet);
    fill(&fleet[0].url(), "p");
    let expected = contents(&fleet[0].url(), "p");
    for node in &fleet.nodes {
        for other in fleet.nodes.iter().filter(|it| it.peer != node.peer) {
            node.wait_saved(other);
        }
        stdout(node.cli(&["backup"]).arg(node.path("backup")));
    }
    fleet.nodes.iter_mut().for_each(Node::kill);
    for node in &mut fleet.nodes {
        std::fs::remove_dir_all(node.path("data")).unwrap();
        stdout(&mut node.cli(&["restore", "backup", "data", "--keep-identity"]));
        node.spawn_command(&mut node.server(&["up"]));
    }
    for node in &fleet.nodes {
        let page = wait_ok("a listing", || node.get("/v1/databases/p/list-page")).json();
        assert_eq!(page["keys"].as_array().unwrap().len(), expected.len());
    }
    for n in 0..20 {
        wait_ok("a put", || {
            fleet[n % 3].request("PUT", &format!("/v1/databases/p/keys/u/{n}"), "v")
        });
    }
    assert_eq!(contents(&fleet[1].url(), "p"), expected);
}
