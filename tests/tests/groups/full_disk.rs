//! Subscribers on small file systems.

use harness::{Node, wait_for, wait_ok};
use rand::Rng as _;

use super::{
    NOTES, form, keys, named, ok, peers, salvaged, start, subscribe, wait_advice, wait_keys,
    wait_synced,
};
use crate::support::Mount;

const VALUE_BYTES: usize = 100_000;
/// More values than fit on the small disk.
const TOO_MANY: usize = 700;

/// A running peer with 64 MiB, half of which is its reserve.
fn small() -> (Node, Mount) {
    let [mut node] = named(["small"]);
    std::fs::create_dir(node.path("data")).unwrap();
    let disk = Mount::new(
        &["-t", "tmpfs", "-o", "size=64m", "tmpfs"],
        &node.path("data"),
    );
    start(&mut node);
    (node, disk)
}

fn noise() -> Vec<u8> {
    let mut value = vec![0; VALUE_BYTES];
    rand::rng().fill_bytes(&mut value);
    value
}

/// Retries, because a burst can outrun compaction.
fn put(node: &Node, key: &str) {
    wait_ok("a put", || {
        node.request("PUT", &format!("{NOTES}/keys/{key}"), noise())
    });
}

fn value(node: &Node, key: &str) -> Vec<u8> {
    wait_ok("a value", || node.get(&format!("{NOTES}/keys/{key}"))).body
}

fn delete_prefix(node: &Node, prefix: &str) {
    wait_ok("the deletes", || {
        node.request(
            "POST",
            &format!("{NOTES}/delete-prefix?prefix={prefix}"),
            "",
        )
    });
}

fn crash(node: &mut Node) {
    node.kill();
    assert!(!node.log().contains("No space left"));
    start(node);
}

fn wait_cleared(node: &Node, reason: &str) {
    wait_for(&format!("the end of {reason}"), || {
        node.status()["health"]["counts"][reason].is_null()
    });
}

#[test]
#[ignore = "needs root to mount a file system"]
fn writer_discards_the_history_of_its_absent_peer_and_loses_no_write() {
    let (mut a, _disk) = small();
    let [mut b] = peers(["b"]);
    form(&[&a, &b]);
    ok(&a, "put /deleted x");
    wait_synced(&[&a, &b]);
    a.stop();
    ok(&b, "put /unsent x");
    b.kill();
    start(&mut a);
    ok(&a, "rm /deleted");
    ok(&a, "put /early x");
    for n in 0..TOO_MANY {
        put(&a, "k");
        if n == TOO_MANY / 2 {
            crash(&mut a);
        }
    }
    start(&mut b);
    wait_keys(&[&a, &b], "early k unsent");
    assert!(value(&a, "k") == value(&b, "k"));
}

#[test]
#[ignore = "needs root to mount a file system"]
fn reader_that_discards_history_says_that_two_writers_must_meet() {
    let (mut reader, _disk) = small();
    let [a, mut b] = peers(["a", "b"]);
    form(&[&a, &b]);
    subscribe(&reader, &ok(&a, "share notes --read-only"));
    wait_synced(&[&a, &b, &reader]);
    b.kill();
    (0..TOO_MANY / 2).for_each(|_| put(&a, "k"));
    wait_advice(&reader, "writers_must_meet", "b (…");
    crash(&mut reader);
    wait_advice(&reader, "writers_must_meet", "two writers must meet");
    ok(&reader, "wait --wait 1m");
    start(&mut b);
    wait_synced(&[&a, &b, &reader]);
    wait_cleared(&reader, "writers_must_meet");
}

#[test]
#[ignore = "needs root to mount a file system"]
fn reader_undoes_a_removed_writers_blocks_after_it_has_discarded_them() {
    let (mut reader, _disk) = small();
    let [mut a, mut x] = peers(["a", "x"]);
    form(&[&a, &x]);
    ok(&a, "put /kept x");
    subscribe(&reader, &ok(&a, "share notes --read-only"));
    wait_synced(&[&a, &x, &reader]);
    a.stop();
    ok(&x, "rm /kept");
    (0..TOO_MANY / 2).for_each(|_| put(&x, "refused"));
    wait_advice(&reader, "writers_must_meet", "a (…");
    x.kill();
    reader.kill();
    start(&mut a);
    ok(&a, "subscribers notes --remove x");
    start(&mut reader);
    wait_keys(&[&reader, &a], "kept");
    assert!(salvaged(&reader).contains("/refused"));
    wait_cleared(&reader, "writers_must_meet");
}

#[test]
#[ignore = "needs root to mount a file system"]
fn refusal_names_the_peer_for_which_expired_values_stay_and_its_remedies_work() {
    let (mut a, _disk) = small();
    let [mut b] = peers(["b"]);
    a.set("KVDB_EXPIRY_GRACE_SECONDS", "1");
    form(&[&a, &b]);
    let absent = b.peer_id();
    b.kill();
    for removes_peer in [false, true] {
        let mut count = 0;
        let refusal = wait_for("a refusal that names the peer", || {
            count += 1;
            let path = format!("{NOTES}/keys/old/{count}?ttl_ms=1000");
            let response = a.request("PUT", &path, noise())?;
            assert!([200, 507].contains(&response.status), "{}", response.text());
            Some(response.text()).filter(|it| it.contains(&absent))
        });
        assert!(
            refusal.contains("--remove") && !refusal.contains("drop"),
            "{refusal}"
        );
        crash(&mut a);
        wait_keys(&[&a], "");
        if removes_peer {
            ok(&a, &format!("subscribers notes --remove {absent}"));
        } else {
            delete_prefix(&a, "/old");
        }
        (0..150).for_each(|n| put(&a, &format!("new/{n}")));
        delete_prefix(&a, "/new");
    }
}

#[test]
#[ignore = "needs root to mount a file system"]
fn refusal_names_the_returned_peer_whose_writes_do_not_fit_beside_expired_values() {
    let (mut a, _disk) = small();
    let [mut b] = peers(["b"]);
    form(&[&a, &b]);
    let returned = b.peer_id();
    let mut count = 0;
    let mut refusal_with = |node: &Node, text: &str| {
        wait_for(text, || {
            count += 1;
            let path = format!("{NOTES}/keys/old/{count}?ttl_ms=1000");
            Some(node.request("PUT", &path, noise())?.text()).filter(|it| it.contains(text))
        })
    };
    b.kill();
    refusal_with(&a, "absent peer");
    a.kill();
    start(&mut b);
    (0..200).for_each(|n| put(&b, &format!("offline/{n}")));
    start(&mut a);
    let refusal = refusal_with(&a, "`kvdb rm -r PREFIX` on this node");
    assert!(refusal.contains(&returned), "{refusal}");
    delete_prefix(&a, "/old");
    assert_eq!(value(&a, "offline/199").len(), VALUE_BYTES);
}

#[test]
#[ignore = "needs root to mount a file system"]
fn full_reader_catches_up_once_that_frees_space() {
    for is_history_gone in [false, true] {
        let (mut reader, _disk) = small();
        let [a] = peers(["a"]);
        subscribe(&reader, &ok(&a, "share notes --read-only"));
        (0..TOO_MANY).for_each(|n| put(&a, &format!("old/{n}")));
        reader.wait_log("failed to stage");
        wait_advice(&reader, "disk_full", "on a connected writer");
        assert!(keys(&reader).starts_with("old/0"));
        delete_prefix(&a, "/old");
        put(&a, "new");
        if is_history_gone {
            super::discard_history(&a);
            crash(&mut reader);
        }
        wait_keys(&[&reader], "new");
        wait_cleared(&reader, "disk_full");
        assert!(!reader.log().contains("No space left"));
    }
}
