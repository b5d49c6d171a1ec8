//! Lost and restored disks: no command deletes the last copy unforced, or reports a sync that has not happened.

use super::*;

/// Restarts a node without the disk that has `notes`.
fn lose_disk(node: &mut Node) {
    node.stop();
    let disk = node.path("second");
    node.set("KVDB_STORE_DIRECTORIES", &disk);
    start(node);
    node.stop();
    let mut command = node.cli(&["db", "move", "notes", "--data-dir", "data", "--to"]);
    harness::stdout(command.arg(&disk).env("KVDB_STORE_DIRECTORIES", &disk));
    fs::remove_dir_all(disk).unwrap();
    start(node);
}

pub(super) fn back_up(node: &Node) {
    ok(node, &format!("backup {}", node.path("backup").display()));
}

pub(super) fn restore(node: &mut Node) {
    node.stop();
    fs::remove_dir_all(node.path("data")).unwrap();
    ok(node, "restore backup data --keep-identity");
    start(node);
}

/// Two writers that have the key `1`. With tickets, the first is the owner.
fn pair(has_tickets: bool) -> [Node; 2] {
    let [mut a, mut b] = if has_tickets {
        named(["a", "b"])
    } else {
        with_key(["a", "b"])
    };
    start(&mut a);
    start(&mut b);
    ok(&a, "db create notes");
    let ticket = has_tickets.then(|| ok(&a, "share notes"));
    subscribe(&b, ticket.as_deref().unwrap_or("notes"));
    ok(&a, "put /1 x --require 2 --deadline 1m");
    [a, b]
}

#[track_caller]
fn assert_stays(node: &Node) {
    wait_for("a connection", || {
        node.status()["peers"][0]["syncing"] == true
    });
    let error = fails(node, "unsubscribe notes", 2, "last copy");
    assert!(error.find("kvdb export").unwrap() < error.find("--force").unwrap());
}

#[test]
fn writer_does_not_rely_on_a_peer_without_its_disk() {
    for has_tickets in [true, false] {
        let [mut owner, leaver] = pair(has_tickets);
        lose_disk(&mut owner);
        assert_stays(&leaver);
        assert_eq!(keys(&leaver), "1");
        if has_tickets {
            wait_seen(&leaver, &owner, |subscriber| {
                subscriber["state"] == "unavailable" && subscriber["lacks_blocks"].is_null()
            });
            fails(&owner, "wait --wait 1h", 3, "cannot open");
        }
    }
}

#[test]
fn paused_writer_asks_again_before_it_leaves() {
    for has_tickets in [true, false] {
        let [mut owner, leaver] = pair(has_tickets);
        back_up(&owner);
        ok(&leaver, "put /2 x --require 2 --deadline 1m");
        ok(&leaver, "pause notes");
        restore(&mut owner);
        assert_stays(&leaver);
        assert_eq!([keys(&leaver), keys(&owner)], ["1 2", "1"]);
        subscribe(&leaver, "notes");
        ok(&leaver, "put /3 x --require 2 --deadline 1m");
        ok(&leaver, "pause notes");
        ok(&leaver, "unsubscribe notes");
        assert_eq!(keys(&owner), "1 2 3");
    }
}

#[test]
fn reader_and_removed_node_need_force_without_a_connected_writer() {
    let [mut a, b] = pair(true);
    let [reader] = peers(["reader"]);
    subscribe(&reader, &ok(&a, "share notes --read-only"));
    wait_synced(&[&a, &b, &reader]);
    ok(&a, "subscribers notes --remove b");
    wait_advice(&b, "removed", "`kvdb unsubscribe notes --force`");
    a.stop();
    for node in [&b, &reader] {
        fails(node, "unsubscribe notes", 2, "--new-group");
        assert_eq!(keys(node), "1");
    }
    ok(&b, "unsubscribe notes --force");
    start(&mut a);
    wait_synced(&[&a, &reader]);
    ok(&reader, "unsubscribe notes");
}

#[test]
fn reader_and_removed_node_learn_that_the_writer_was_restored() {
    let [mut a, mut b] = pair(true);
    let [mut reader] = peers(["reader"]);
    subscribe(&reader, &ok(&a, "share notes --read-only"));
    wait_synced(&[&a, &b, &reader]);
    back_up(&a);
    ok(&a, "put /2 x");
    wait_keys(&[&b, &reader], "1 2");
    wait_synced(&[&a, &b, &reader]);
    ok(&reader, "pause notes");
    b.stop();
    restore(&mut a);
    ok(&a, "subscribers notes --remove b");
    wait_seen(&a, &reader, |it| it["link"] == "connected");
    assert_stays(&reader);
    reader.stop();
    start(&mut b);
    wait_advice(&b, "removed", "last copy");
    a.stop();
    start(&mut reader);
    for node in [&b, &reader] {
        fails(node, "unsubscribe notes", 2, "last copy");
    }
}

#[test]
fn issuer_without_its_disk_admits_nobody() {
    let [mut a, mut b] = pair(true);
    let [c] = peers(["c"]);
    b.stop();
    let ticket = ok(&a, "share notes");
    lose_disk(&mut a);
    fails(
        &c,
        &format!("subscribe {ticket}"),
        3,
        "cannot open its copy",
    );
}

#[test]
fn restored_writer_and_its_reader_both_name_the_remedy() {
    let [mut a, reader] = peers(["a", "reader"]);
    subscribe(&reader, &ok(&a, "share notes --read-only"));
    back_up(&a);
    ok(&a, "put /later x");
    wait_keys(&[&reader], "later");
    discard_history(&reader);
    restore(&mut a);
    for node in [&a, &reader] {
        fails(node, "wait --wait 1m", 3, "write ticket");
        wait_advice(node, "writers_must_meet", "write ticket");
    }
    subscribe(&reader, &ok(&a, "share notes"));
    wait_keys(&[&a], "later");
}

#[test]
fn ticket_does_not_discard_unsent_deletes() {
    let [mut a, b] = pair(false);
    let [mut c] = with_key(["c"]);
    a.stop();
    ok(&b, "rm /1");
    start(&mut c);
    fails(
        &b,
        &format!("subscribe {}", ok(&c, "share notes")),
        2,
        "last copy",
    );
    start(&mut a);
    wait_keys(&[&a], "");
}

#[tokio::test(flavor = "multi_thread")]
async fn issuer_says_that_an_admitted_node_has_not_joined() {
    use kvdb_sharing::{GroupProtocol, MAX_MESSAGE_BYTES, Redeemer, Ticket};

    let [a] = peers(["a"]);
    let b = Kvdb::temporary().sharing().open().await.unwrap();
    b.subscribe(&ok(&a, "share other")).await.unwrap();
    let text = ok(&a, "share notes");
    // The node redeems the ticket, and loses the response.
    let ticket: Ticket = text.parse().unwrap();
    let node = b.node();
    let exchange = kvdb::internal::Exchange {
        protocol: GroupProtocol::V2.name(),
        request_bytes: MAX_MESSAGE_BYTES,
        response_bytes: MAX_MESSAGE_BYTES,
        timeout: std::time::Duration::from_secs(60),
    };
    let request = Redeemer::all(&ticket, &node.peer_id())[0].request.encode();
    exchange
        .ask(&node.streams().unwrap(), ticket.issuer, &request)
        .await
        .unwrap();
    wait_advice(&a, "refused", "has not joined; repeat `kvdb subscribe`");
    assert!(!a.log().contains("--force"));
    b.subscribe(&text).await.unwrap();
    b.close().await.unwrap();
}
