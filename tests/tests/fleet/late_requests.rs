//! A request that was held up takes no effect once its client has moved on.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use harness::redis::{self, Connection};
use harness::{Fleet, Node, http, key_path, wait_for, wait_ok};

use super::DemoFleet;

fn fleet() -> DemoFleet {
    let mut fleet = DemoFleet::with_defaults(3).with("KVDB_REDIS_DATABASES", "demo");
    redis::enable(&mut fleet[0]);
    fleet.spawn_all();
    fleet.wait_settled(3);
    fleet
}

/// Leaves a request in a frozen node's socket. The connection stays open, as a proxy's can.
fn send(node: &Node, method: &str, path: &str) -> TcpStream {
    let mut stream = TcpStream::connect(node.url().trim_start_matches("http://")).unwrap();
    let head = "host: localhost\r\nconnection: close\r\ncontent-length: 0";
    write!(stream, "{method} {path} HTTP/1.1\r\n{head}\r\n\r\n").unwrap();
    stream
}

#[track_caller]
fn assert_refused(mut stream: TcpStream) {
    let mut response = Vec::new();
    stream.read_to_end(&mut response).unwrap();
    let problem = http::parse(&response, "POST").unwrap().json();
    assert_eq!(
        (&problem["code"], &problem["outcome"]),
        (&"not_ready".into(), &"not_written".into()),
        "{problem}"
    );
}

#[test]
#[ignore = "slow"]
fn paused_member_refuses_changes_only_once_the_fleet_has_another() {
    let mut fleet = Fleet::invite_all(vec![Node::new(harness::program())]);
    fleet.create("demo", "");
    fleet[0].confirm("/k", "v", "");
    let put_during_pause = |node: &Node, seconds| {
        node.freeze();
        let put = send(node, "PUT", &key_path("/k"));
        std::thread::sleep(Duration::from_secs(seconds));
        node.resume();
        put
    };
    // The longer pause also makes the holder catch up again.
    for seconds in [2, 7] {
        let waiting = put_during_pause(&fleet[0], seconds);
        let next = fleet[0].put("/next", "v", "").unwrap();
        assert_eq!(next.status, 200, "{next:?}");
        let response = std::io::read_to_string(waiting).unwrap();
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    }
    fleet.join(0, Node::new(harness::program()));
    assert_refused(put_during_pause(&fleet[0], 2));
}

#[test]
#[ignore = "slow"]
fn late_prefix_deletion_spares_the_keys_written_after_it_failed() {
    let fleet = fleet();
    fleet[1].import("/p", 0, 10);
    fleet[0].freeze();
    let servers = [0, 1, 2].map(|at| fleet[at].url()).join(",");
    let late = fleet[1].client(&["rm", "-r", "/p", "--server", &servers]);
    assert_eq!(late.status.code(), Some(4), "{late:?}");
    let purge = send(
        &fleet[0],
        "POST",
        "/v1/databases/demo/purge?prefix=/p&wait=0",
    );
    wait_for("the deletion", || {
        fleet[1].client(&["rm", "-r", "/p"]).status.success()
    });
    fleet[1].import("/p", 0, 2_000);
    fleet[0].resume();
    assert_refused(purge);
    fleet[0].confirm("/later", "v", "");
    let holders = fleet.wait_converged("demo");
    assert_eq!(fleet[holders[0]].state().unwrap().0, 2_001);
}

#[test]
#[ignore = "slow"]
fn late_changes_leave_a_database_alone_that_was_created_again() {
    let fleet = fleet();
    let mut redis = Connection::to(&fleet[0]);
    let mut flusher = Connection::to(&fleet[0]);
    // This drop is in progress at the freeze: it waits for a registry sync, since the database does not exist yet.
    (1..3).for_each(|at| fleet[at].freeze());
    let mut begun = send(&fleet[0], "DELETE", "/v1/databases/later");
    std::thread::sleep(Duration::from_millis(100));
    fleet[0].freeze();
    (1..3).for_each(|at| fleet[at].resume());
    let id = format!("?request={:032}", 1);
    let put = send(&fleet[0], "PUT", &(key_path("/k") + &id));
    let drop = send(&fleet[0], "DELETE", "/v1/databases/demo");
    redis.send(&redis::encode(["SET", "r", "v"])).unwrap();
    flusher.send(&redis::encode(["FLUSHDB"])).unwrap();
    // The time after which a client fails over.
    std::thread::sleep(Duration::from_millis(1_600));
    fleet[1].confirm("/k", "", &id);
    wait_ok("the drop", || {
        fleet[1].request("DELETE", "/v1/databases/demo", "")
    });
    wait_ok("the creation", || {
        fleet[1].request("PUT", "/v1/databases/demo", "")
    });
    fleet[1].confirm("/new", "v", "");
    wait_ok("another creation", || {
        fleet[1].request("PUT", "/v1/databases/later", "")
    });
    fleet[0].resume();
    [put, drop].into_iter().for_each(assert_refused);
    let mut response = String::new();
    begun.read_to_string(&mut response).unwrap();
    assert!(response.starts_with("HTTP/1.1 503"), "{response}");
    for reply in [redis.receive().unwrap(), flusher.receive().unwrap()] {
        assert!(reply.contains("paused"), "{reply}");
    }
    fleet[0].confirm("/later", "v", "");
    let holders = fleet.wait_converged("demo");
    assert_eq!(fleet[holders[0]].state().unwrap().0, 2);
}

#[test]
#[ignore = "slow"]
fn forwarded_delete_that_expired_at_a_frozen_holder_spares_a_later_put() {
    let fleet = fleet();
    // One of the three is the holder that the others forward deletes to.
    for frozen in 0..3 {
        let node = &fleet[(frozen + 1) % 3];
        let key = format!("/k{frozen}");
        fleet.wait_settled(3);
        node.confirm(&key, "old", "");
        fleet[frozen].freeze();
        let health = node.get("/healthz").unwrap();
        let now: u64 = health.header("kvdb-time-ms").unwrap().parse().unwrap();
        let bound = [("kvdb-not-after-ms", &*(now + 200).to_string())];
        http::request(&node.url(), "DELETE", &key_path(&key), &bound, b"").unwrap();
        std::thread::sleep(Duration::from_millis(1_500));
        node.confirm(&key, "new", "");
        fleet[frozen].resume();
        fleet[frozen].confirm("/later", "v", "");
        fleet.wait_converged("demo");
        assert_eq!(fleet.value(frozen, &key), "new");
    }
}

#[test]
#[ignore = "slow"]
fn deletion_stops_with_its_client_unless_that_may_only_half_close() {
    let fleet = fleet();
    let path = "/v1/databases/demo/delete-prefix?prefix=/p";
    fleet[0].import("/p", 0, 10);
    for args in [&["rm", "-r", "/p"][..], &["db", "drop", "demo", "--yes"]] {
        // Without a quorum, the deletion waits.
        (1..3).for_each(|at| fleet[at].freeze());
        let mut cli = fleet[0].cli(args).env("KVDB_DB", "demo").spawn().unwrap();
        std::thread::sleep(Duration::from_millis(500));
        cli.kill().unwrap();
        assert_eq!(cli.wait().unwrap().code(), None, "{args:?} did not wait");
        std::thread::sleep(Duration::from_millis(200));
        (1..3).for_each(|at| fleet[at].resume());
        fleet[0].confirm("/later", "v", "");
        let holders = fleet.wait_converged("demo");
        assert_eq!(fleet[holders[0]].state().unwrap().0, 11);
    }
    let mut patient = send(&fleet[0], "POST", path);
    let mut response = String::new();
    patient.shutdown(std::net::Shutdown::Write).unwrap();
    patient.read_to_string(&mut response).unwrap();
    assert!(response.contains(r#""deleted":10"#), "{response}");
}

#[test]
#[ignore = "slow"]
fn member_without_a_majority_stores_no_drop() {
    let mut fleet = fleet();
    fleet[0].confirm("/k", "v", "");
    (1..3).for_each(|at| fleet[at].kill());
    assert_refused(send(&fleet[0], "DELETE", "/v1/databases/demo"));
    (1..3).for_each(|at| fleet[at].spawn());
    fleet.wait_settled(3);
    assert_eq!(fleet.value(0, "/k"), "v");
}

#[test]
#[ignore = "slow"]
fn pipeline_that_waited_in_a_frozen_member_is_not_executed() {
    let fleet = fleet();
    let mut redis = Connection::to(&fleet[0]);
    fleet[0].freeze();
    redis
        .send(&redis::encode(["SET", "r", "v"]).repeat(100))
        .unwrap();
    std::thread::sleep(Duration::from_millis(1_600));
    fleet[0].resume();
    let replies = std::iter::from_fn(|| redis.receive().ok()).take(100);
    let replies: Vec<_> = replies.collect();
    assert!(replies.len() < 100, "the connection stays open");
    assert!(
        replies.iter().all(|it| it.contains("paused")),
        "{replies:?}"
    );
    fleet[0].confirm("/later", "v", "");
    let holders = fleet.wait_converged("demo");
    assert_eq!(fleet[holders[0]].state().unwrap().0, 1);
}

#[test]
#[ignore = "slow"]
fn change_is_refused_after_the_bound_that_its_client_has_set() {
    let fleet = fleet();
    let node = &fleet[0];
    let health = node.get("/healthz").unwrap();
    let now: u64 = health.header("kvdb-time-ms").unwrap().parse().unwrap();
    let status = |method, path: &str, bound: &str| {
        let headers = [("kvdb-not-after-ms", bound)];
        http::request(&node.url(), method, path, &headers, b"")
            .unwrap()
            .status
    };
    let key = key_path("/k");
    let past = now.to_string();
    assert_eq!(status("PUT", &key, "soon"), 400);
    assert_eq!(status("PUT", &key, &past), 503);
    assert_eq!(status("DELETE", "/v1/databases/demo", &past), 503);
    assert_eq!(status("GET", &key, &past), 404);
    assert_eq!(status("PUT", &key, &u64::MAX.to_string()), 200);
    for (delay, code) in [("0s", 3), ("1m", 0)] {
        let put = node.client(&["put", "/cli", "v", "--max-delay", delay]);
        assert_eq!(put.status.code(), Some(code), "{put:?}");
    }
}
