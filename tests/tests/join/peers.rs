//! Founding or joining a fleet in the directory of a standalone peer.

use harness::{output, wait_for};
use hoarder::{Fleet, Kvdb, Options};

use super::{Host, SECRET};

/// A running peer, and a stopped one that has synced with it.
fn pair() -> [Host; 2] {
    let [mut other, mut host] = [(); 2].map(|()| Host(Host::new().0.keyed()));
    other.0.start();
    other.run(&["put", "/shared", "v"]);
    host.0.bootstrap(&[other.0.peer]).start();
    wait_key(&host, "/shared");
    host.0.stop();
    [other, host]
}

fn up(host: &mut Host, flags: &[&str]) {
    let mut command = host.0.server(&[&["up"], flags].concat());
    host.0.spawn_command(&mut command);
}

fn wait_key(host: &Host, key: &str) {
    wait_for(key, || host.output(&["get", key]).status.success());
}

#[test]
fn up_refuses_a_peer_which_then_still_syncs() {
    let [other, mut host] = pair();
    for _ in 0..2 {
        up(&mut host, &[]);
        assert_eq!(host.0.wait_exit().code(), Some(2));
    }
    let log = host.0.log();
    assert!(log.contains("--leave-peers") && log.contains("`kvdb peer`"));
    // Its saved addresses must have survived too.
    host.0.start_with(&[]);
    assert!(host.0.status()["fleet"].is_null());
    host.run(&["put", "/later", "v"]);
    wait_key(&other, "/later");
}

#[test]
fn confirmed_move_founds_a_fleet_and_the_manual_leads_back() {
    let [mut other, mut host] = pair();
    // A founder that a stranger dials is not ready, because it suspects a wiped disk.
    other.0.stop();
    up(&mut host, &["--leave-peers"]);
    host.0.wait_ready();
    host.0.stop();
    up(&mut host, &[]);
    host.0.wait_ready();
    wait_key(&host, "/shared");
    assert_eq!(host.members(), (1, 1));
    host.run(&["put", "/apart/1", "v"]);

    let saved = host.run(&["export", "/apart"]);
    host.0.stop();
    other.0.start();
    let empty = host.0.path("empty");
    host.0.set("KVDB_DATA_DIR", empty).start();
    let imported = output(&mut host.0.cli(&["import", "-"]), saved);
    assert!(imported.status.success(), "{imported:?}");
    wait_key(&host, "/shared");
    wait_key(&other, "/apart/1");
}

/// A stopped peer that shares `notes` by ticket, and has the key `/shared` in its private database.
fn sharer() -> Host {
    let mut host = Host::new();
    host.0.spawn_command(&mut host.0.server(&["peer"]));
    host.0.wait_ready();
    host.run(&["share", "notes"]);
    host.run(&["put", "/shared", "v"]);
    host.0.stop();
    host
}

#[test]
fn peer_enters_no_fleet_without_confirmation() {
    let [other, plain] = pair();
    for (mut host, as_replica) in [(plain, false), (sharer(), false), (sharer(), true)] {
        // The fleet has no network key.
        host.0.env.remove("KVDB_P2P_NETWORK_KEY");
        let member = Host::started(&["up"]);
        let tokens =
            [&["invite"][..], &["invite", "--replica", "default"]].map(|it| member.run(it));
        let log = host.0.log();
        let ready = log.lines().find(|it| it.starts_with("ready ")).unwrap();
        let id = ready.rsplit(' ').next().unwrap();
        for line in [
            format!("up --join {}", tokens[0]),
            format!("run --join {}", tokens[0]),
            format!("up --join {}", tokens[1]),
            format!(
                "up --fleet-secret {SECRET} --fleet-seeds 127.0.0.1:{} --fleet-expect 1",
                host.0.peer
            ),
            format!("run --fleet-members {id},{}", other.0.peer_id()),
            "run --single".to_owned(),
        ] {
            std::fs::write(host.0.path("log"), "").unwrap();
            let mut command = host.0.server(&line.split(' ').collect::<Vec<_>>());
            host.0.spawn_command(&mut command);
            let status = wait_for("a refusal", || {
                assert!(!host.0.log().contains("ready http"), "{line} has started");
                host.0.exit_status()
            });
            assert!(
                status.code() == Some(2) && host.0.log().contains("--leave-peers"),
                "{line}"
            );
        }
        assert_eq!(
            (member.members(), member.run(&["ls"])),
            ((1, 1), String::new())
        );
        // The refusals have not used up the invitations.
        up(
            &mut host,
            &["--leave-peers", "--join", &tokens[usize::from(as_replica)]],
        );
        wait_key(&member, "/shared");
        host.0.wait_ready();
        host.0.stop();
        up(&mut host, &[]);
        host.0.wait_ready();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn library_moves_no_peer_into_a_fleet_without_confirmation() {
    let host = sharer();
    let member = Host::started(&["up"]);
    let data = host.0.path("data");
    let token = member.run(&["invite"]);
    let builder = || Kvdb::builder(data.clone()).listen(([127, 0, 0, 1], 0).into());
    let mut errors = Vec::new();
    for builder in [builder().found(), builder().join(&token)] {
        errors.push(builder.open().await.err().unwrap().to_string());
    }
    let peer = builder().sharing().open().await.unwrap();
    let mut options = Options::default();
    options.members.insert(peer.node().peer_id());
    let started = Fleet::start(peer.node().clone(), data.clone(), options.clone()).await;
    errors.push(started.err().unwrap().to_string());
    let joined = Box::pin(Fleet::join(
        peer.node().clone(),
        token.parse().unwrap(),
        options,
    ))
    .await;
    errors.push(joined.err().unwrap().to_string());
    assert!(
        errors.iter().all(|it| it.contains("leave_peers")),
        "{errors:?}"
    );
    peer.close().await.unwrap();

    let _joined = builder().join(&token).leave_peers().open().await.unwrap();
    wait_key(&member, "/shared");
}
