//! Standalone peers that share databases by tickets, on real processes and in the library.

mod apart;
mod first_copy;
mod full_disk;
mod last_copy;
mod removals;
mod revocation;
mod tickets;
mod uses;

use std::fs;
use std::process::Stdio;

use harness::{Node, Process, Signal, output, program, redis, wait_for};
use hoarder::group::{GroupError, Right, SubscriptionState};
use hoarder::{ErrorKind, Kvdb};
use serde_json::Value;

use crate::ownerless;

const NOTES: &str = "/v1/databases/notes";

/// Stopped nodes with default settings.
fn named<const N: usize>(names: [&str; N]) -> [Node; N] {
    names.map(|name| {
        let mut node = Node::new(program());
        node.args = vec!["--name".into(), name.into()];
        node
    })
}

fn start(node: &mut Node) {
    let mut command = node.server(&["peer"]);
    node.spawn_command(&mut command);
    node.wait_up();
}

fn peers<const N: usize>(names: [&str; N]) -> [Node; N] {
    let mut nodes = named(names);
    nodes.iter_mut().for_each(start);
    nodes
}

/// The exit code, standard output and standard error of a command on the database `notes`.
fn run_with(node: &Node, line: &str, input: &str) -> (i32, String, String) {
    let mut command = node.cli(&line.split(' ').collect::<Vec<_>>());
    let done = output(command.env("KVDB_DB", "notes"), input);
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim_end().to_owned();
    (
        done.status.code().unwrap(),
        text(&done.stdout),
        text(&done.stderr),
    )
}

#[track_caller]
fn ok(node: &Node, line: &str) -> String {
    let (code, out, error) = run_with(node, line, "");
    assert_eq!(code, 0, "{line}: {error}");
    out
}

#[track_caller]
fn fails(node: &Node, line: &str, code: i32, reason: &str) -> String {
    let (actual, _, error) = run_with(node, line, "");
    assert!(
        actual == code && error.contains(reason),
        "{line}: {actual} {error}"
    );
    error
}

#[track_caller]
fn subscribe(node: &Node, ticket_or_name: &str) {
    ok(node, &format!("subscribe {ticket_or_name} --timeout 2m"));
}

/// The first node shares `notes` with the others, and all of them sync with each other.
fn form(nodes: &[&Node]) {
    let ticket = ok(nodes[0], &format!("share notes --uses {}", nodes.len() - 1));
    for node in &nodes[1..] {
        subscribe(node, &ticket);
    }
    wait_synced(nodes);
}

#[track_caller]
fn wait_synced(nodes: &[&Node]) {
    for node in nodes {
        for other in nodes.iter().filter(|it| it.peer != node.peer) {
            wait_seen(node, other, |subscriber| {
                subscriber["link"] == "connected" && subscriber["lacks_blocks"] == 0
            });
        }
    }
}

fn subscription(node: &Node) -> Value {
    node.json(&format!("{NOTES}/subscribers")).unwrap()
}

/// Waits until a node's entry for a subscriber, which is found by its name, is accepted.
#[track_caller]
fn wait_seen(node: &Node, other: &Node, accept: impl Fn(&Value) -> bool) {
    wait_for("a subscriber's entry", || {
        let all = subscription(node)["subscribers"].take();
        let is_it =
            |subscriber: &Value| subscriber["name"] == other.args[1].as_str() && accept(subscriber);
        let is_accepted = all.as_array().unwrap().iter().any(is_it);
        is_accepted.then_some(()).ok_or(all)
    });
}

/// The keys of `notes` without their slashes, separated by spaces.
fn keys(node: &Node) -> String {
    let page = node.json(&format!("{NOTES}/list-page")).unwrap_or_default();
    let records = page["keys"].as_array().into_iter().flatten();
    let keys: Vec<_> = records
        .map(|record| &record["key"].as_str().unwrap()[1..])
        .collect();
    keys.join(" ")
}

#[track_caller]
fn wait_keys(nodes: &[&Node], expected: &str) {
    for node in nodes {
        wait_for(&format!("the keys {expected:?} at {}", node.url()), || {
            let found = keys(node);
            (found == expected).then_some(()).ok_or(found)
        });
    }
}

fn salvaged(node: &Node) -> String {
    let files = fs::read_dir(node.path("data/salvage")).unwrap();
    files
        .map(|file| fs::read_to_string(file.unwrap().path()).unwrap())
        .collect()
}

/// Waits for a health condition whose message has this text.
#[track_caller]
fn wait_advice(node: &Node, reason: &str, text: &str) {
    wait_for(text, || {
        let all = node.json("/v1/health").unwrap()["conditions"].take();
        let is_it = |condition: &Value| {
            condition["reason"] == reason && condition["message"].as_str().unwrap().contains(text)
        };
        all.as_array()
            .unwrap()
            .iter()
            .any(is_it)
            .then_some(())
            .ok_or(all)
    });
}

fn discard_history(node: &Node) {
    wait_for("the end of the history", || {
        ok(node, "compact --min-age-seconds 0 --max-bytes 0 --alone");
        node.json(NOTES).unwrap()["history_bytes"] == 0
    });
}

#[test]
#[expect(clippy::many_single_char_names, reason = "the peers' names")]
fn five_peers_go_through_every_step_of_a_group_without_an_owner() {
    let [mut a, mut b, mut c, mut d, mut e] = peers(["a", "b", "c", "d", "e"]);
    ownerless::found(&mut a, "notes");
    let ticket = ok(&a, "share notes --uses 2");
    ok(&a, "put /1 x");
    subscribe(&b, &ticket);
    assert_eq!(keys(&b), "1");
    b.kill();
    assert_eq!(
        run_with(&c, "subscribe - --timeout 2m", &format!("{ticket}\n")).0,
        0
    );
    assert_eq!(keys(&c), "1");
    start(&mut b);
    wait_synced(&[&a, &b, &c]);

    // The first node is gone, and the others admit more.
    a.kill();
    let early = ok(&c, "share notes");
    subscribe(&d, &early);
    subscribe(&e, &ok(&b, "share notes --read-only"));
    wait_synced(&[&b, &c, &d, &e]);
    fails(&e, "put /no x", 2, "read-only subscriber");
    fails(&e, "share notes", 2, "may not write");
    ok(&d, "put /2 x --require 2 --deadline 1m");
    d.kill();
    wait_keys(&[&b, &c, &e], "1 2");
    start(&mut d);

    // A pause outlasts a crash, and a file crosses it.
    ok(&d, "pause notes");
    d.kill();
    ok(&b, "put /3 x");
    start(&mut d);
    ok(&d, "put /4 x");
    wait_seen(&b, &d, |subscriber| {
        subscriber["state"] == "paused" && subscriber["link"] == "connected"
    });
    wait_keys(&[&b, &c, &e], "1 2 3");
    assert_eq!(keys(&d), "1 2 4");
    fails(&d, "wait", 2, "is paused");
    fails(&d, "unsubscribe notes", 2, "--force");
    fs::write(b.path("version"), ok(&d, "dag version")).unwrap();
    let file = output(
        &mut b.cli(&["dag", "export", "--db=notes", "--since=version"]),
        "",
    );
    fs::write(d.path("changes.car"), file.stdout).unwrap();
    assert!(ok(&d, "dag import changes.car").ends_with("merged=1"));
    subscribe(&d, "notes");
    wait_keys(&[&b, &c, &d, &e], "1 2 3 4");

    // Leaving and returning.
    wait_synced(&[&b, &c, &d, &e]);
    e.freeze();
    fails(&c, "drop notes", 2, "kvdb unsubscribe notes");
    fails(&c, "drop notes --yes", 2, "kvdb unsubscribe notes");
    ok(&c, "unsubscribe notes");
    assert_eq!(c.get(NOTES).unwrap().code(), "database_not_found");
    c.kill();
    e.resume();
    ok(&b, "put /5 x");
    start(&mut c);
    subscribe(&c, "notes");
    wait_keys(&[&b, &c, &d, &e], "1 2 3 4 5");
    ok(&c, "wait --wait 1m");

    // Restrictions reach the nodes that were away.
    wait_synced(&[&b, &c, &d, &e]);
    // A link shows `differs` while a change of the subscribers, such as c's return, is on its way.
    let list = wait_for("the reader's line", || {
        let list = ok(&b, "subscribers notes");
        let line = "right=read state=active link=connected lacks_blocks=0 name=e";
        list.contains(line).then(|| list.clone()).ok_or(list)
    });
    assert_eq!(list.lines().count(), 5, "{list}");
    let early = ok(&c, "share notes");
    d.kill();
    let (code, _, note) = run_with(&b, "subscribers notes --read-only d", "");
    assert!(
        code == 0 && note.contains("not heard yet") && note.contains("d (…"),
        "{note}"
    );
    let id = e.peer_id();
    e.kill();
    ok(
        &b,
        &format!("subscribers notes --remove {}", &id[id.len() - 8..]),
    );
    ok(&b, "subscribers notes --remove a");
    wait_synced(&[&b, &c]);
    b.kill();
    ok(&c, "put /6 x");
    start(&mut d);
    wait_keys(&[&d], "1 2 3 4 5 6");
    wait_for("the restriction", || subscription(&d)["right"] == "read");
    fails(&d, "put /no x", 2, "read-only subscriber");
    for (node, kept) in [(&mut a, "1"), (&mut e, "1 2 3 4 5")] {
        start(node);
        node.wait_condition("removed");
        fails(node, "subscribe notes", 2, "was removed");
        fails(node, &format!("subscribe {early}"), 2, "no longer valid");
        assert_eq!(keys(node), kept);
    }
    subscribe(&e, &ok(&c, "share notes"));
    ok(&e, "put /7 x");
    start(&mut b);
    wait_keys(&[&b, &c, &d, &e], "1 2 3 4 5 6 7");
    for node in [&a, &b, &c, &d, &e] {
        // Each also has the database `default`, which is private.
        assert!(!node.log().contains("database_unshared"));
    }
}

#[test]
fn ticket_gives_one_database_and_a_stranger_gets_none() {
    let [a, b, c] = peers(["a", "b", "c"]);
    let mut stranger = Node::new(program());
    stranger.set("KVDB_DATABASES", "default,notes,photos");
    stranger.set("KVDB_P2P_ALLOW", [a.peer_id(), b.peer_id()].join(","));
    stranger.bootstrap(&[a.peer, b.peer]).spawn();
    stranger.wait_up();
    ok(&stranger, "put /stranger x");
    ok(&a, "put /private x --db default");
    form(&[&a, &b]);
    subscribe(&b, &ok(&c, "share photos"));
    for node in [&a, &c] {
        ok(node, "db create notes");
        ok(node, "db create photos");
    }
    ok(&b, "put /note x --require 2 --deadline 1m");
    ok(&b, "put /photo x --db photos --require 2 --deadline 1m");
    assert_eq!([keys(&a), ok(&c, "ls --db photos")], ["note", "/photo"]);

    stranger.wait_condition("isolated");
    assert_eq!(
        [keys(&a), keys(&b), keys(&c), keys(&stranger)],
        ["note", "note", "", "stranger"]
    );
    for (node, database) in [
        (&a, "photos"),
        (&b, "default"),
        (&stranger, "default"),
        (&stranger, "photos"),
    ] {
        assert_eq!(ok(node, &format!("ls --db {database}")), "");
    }
}

#[test]
fn ticket_is_in_no_log_and_no_error() {
    let [mut a, mut b] = named(["a", "b"]);
    for node in [&mut a, &mut b] {
        start(node.set("KVDB_LOG", "debug"));
    }
    let ticket = ok(&a, "share notes");
    assert!(ticket.starts_with("kvdbticket2_") && !ticket.contains(char::is_whitespace));
    let (head, tail) = ticket.split_at(80);
    let mut errors = vec![fails(
        &a,
        &format!("subscribe {ticket}"),
        2,
        "issued the ticket",
    )];
    for line in [
        format!("subscribe {head}"),
        format!("subscribe {}", &ticket[1..]),
        format!("subscribe {head} {tail}"),
        format!("subscribe x --{tail}"),
        format!("subscribe --timeout {ticket}"),
        format!("subscribers notes --remove {ticket}"),
        format!("pause {head}"),
        ticket.clone(),
    ] {
        errors.push(fails(&b, &line, 2, "ticket"));
    }
    for (path, body) in [
        ("/v1/subscriptions".to_owned(), format!("{ticket:?}")),
        ("/v1/subscriptions".to_owned(), format!("{{{ticket:?}: 1}}")),
        (format!("/v1/subscriptions/{ticket}"), String::new()),
        (format!("/v1/databases/{ticket}/pause"), String::new()),
    ] {
        let response = b.request("POST", &path, body).unwrap();
        assert!((400..500).contains(&response.status), "{response:?}");
        errors.push(response.text());
    }
    let path = format!("/v1/tokens/{ticket}");
    let response = b.request("DELETE", &path, String::new()).unwrap();
    assert_eq!(response.status, 404, "{response:?}");
    errors.push(response.text());
    // A repeated command finds the issuer connected.
    for _ in 0..4 {
        subscribe(&b, &ticket);
    }
    a.stop();
    b.stop();
    assert!(b.log().contains("admin request"));
    for text in errors.into_iter().chain([a.log(), b.log()]) {
        assert!(
            !text.contains(&head[12..]) && !text.contains(tail),
            "{text}"
        );
    }
}

#[test]
fn every_write_of_a_reader_is_forbidden() {
    let [mut a, mut b] = named(["a", "b"]);
    redis::enable(&mut b);
    start(&mut a);
    start(&mut b);
    ok(&a, "put /k x --db default");
    let ticket = ok(&a, "share default --read-only");
    subscribe(&b, &format!("{ticket} --merge"));
    for (method, route, body) in [
        ("PUT", "keys/k", "y"),
        ("DELETE", "keys/k", ""),
        ("PATCH", "keys/k?ttl_ms=1000", ""),
        ("POST", "batch", r#"{"ops": [{"delete": "/k"}]}"#),
        ("POST", "counters/n", r#"{"add": 1}"#),
        ("POST", "delete-prefix?prefix=/", ""),
        ("POST", "purge?key=/k", ""),
    ] {
        let response = b
            .request(method, &format!("/v1/databases/default/{route}"), body)
            .unwrap();
        assert_eq!(response.status, 403, "{route}: {response:?}");
        assert_eq!(
            response.json()["title"],
            "This node may not write the database"
        );
    }
    let reply = redis::Connection::to(&b).ask("SET k y");
    assert!(reply.contains("READONLY"), "{reply}");
    assert_eq!(ok(&b, "get /k --db default"), "x");
}

#[test]
fn offline_writes_of_a_removed_or_demoted_node_never_enter() {
    let [mut a, mut reader, mut removed] = peers(["a", "reader", "removed"]);
    form(&[&a, &reader, &removed]);
    reader.kill();
    removed.kill();
    ok(&a, "subscribers notes --read-only reader");
    ok(&a, "subscribers notes --remove removed");
    ok(&a, "put /1 x");
    a.kill();

    // Neither has heard, so each takes the other's write, and could relay it.
    start(&mut reader);
    start(&mut removed);
    ok(&reader, "put /reader x");
    ok(&removed, "put /removed x");
    wait_keys(&[&reader, &removed], "reader removed");
    start(&mut a);
    removed.wait_condition("removed");
    wait_keys(&[&reader], "1");
    assert_eq!(keys(&a), "1");
    let saved = salvaged(&reader);
    assert!(
        saved.contains("/reader") && saved.contains("/removed"),
        "{saved}"
    );
    ok(&a, "put /2 x");
    wait_keys(&[&a, &reader], "1 2");
    // The reader may have forwarded the first key before it heard of the removal.
    assert!(!keys(&removed).contains('2'));
}

#[test]
fn subscribe_says_that_no_subscriber_is_reachable_and_returns_once_one_is() {
    let [mut a, b] = peers(["a", "b"]);
    form(&[&a, &b]);
    ok(&a, "put /1 x --require 2 --deadline 1m");
    wait_synced(&[&a, &b]);
    ok(&b, "unsubscribe notes");
    a.kill();
    wait_seen(&b, &a, |it| it["link"] == "offline");
    fails(
        &b,
        "subscribe notes --timeout 0s",
        3,
        "no subscriber is reachable",
    );
    let notes = b.path("notes");
    let mut command = b.cli(&["subscribe", "notes"]);
    command
        .stdout(Stdio::null())
        .stderr(fs::File::create(&notes).unwrap());
    let mut waiting = Process::spawn(&mut command);
    wait_for("a note", || {
        fs::read_to_string(&notes)
            .unwrap()
            .contains("start one of a (…")
    });
    start(&mut a);
    assert!(waiting.wait().success());
    assert_eq!(keys(&b), "1");
}

/// Lets a value expire while a third peer is away, and checks that it is deleted only after `shut_out`.
fn expired_value_goes_after(nodes: [&Node; 2], shut_out: impl FnOnce()) {
    let stored = |node: &Node| node.json(NOTES).unwrap()["keys"].take();
    ok(nodes[0], "put /brief x --ttl 1s --require 2 --deadline 1m");
    wait_keys(&nodes, "");
    assert_eq!(stored(nodes[0]), 1);
    shut_out();
    for node in nodes {
        wait_for("the deletion", || stored(node) == 0);
        let known = node.json(&format!("{NOTES}/known-peers")).unwrap();
        assert_eq!(known["peers"].as_array().unwrap().len(), 1, "{known}");
    }
}

#[test]
fn nothing_is_kept_for_a_removed_subscriber() {
    let mut nodes = named(["a", "b", "c"]);
    for node in &mut nodes {
        start(node.set("KVDB_EXPIRY_GRACE_SECONDS", "1"));
    }
    let [a, b, mut c] = nodes;
    form(&[&a, &b, &c]);
    c.kill();
    wait_seen(&a, &c, |it| it["link"] == "offline");
    expired_value_goes_after([&a, &b], || drop(ok(&a, "subscribers notes --remove c")));
}

#[test]
fn nothing_is_kept_for_a_peer_that_is_taken_off_the_allow_list() {
    let mut nodes = named(["a", "b", "c"]);
    let ids = nodes.each_ref().map(Node::init);
    let ports = nodes.each_ref().map(|it| it.peer);
    let allow = |node: &Node, ids: &[String]| {
        let text = format!("databases = ['notes']\nexpiry_grace_seconds = 1\np2p.allow = {ids:?}");
        fs::write(node.path("data/kvdb.toml"), text).unwrap();
    };
    for (at, node) in nodes.iter_mut().enumerate() {
        allow(node, &ids);
        start(node.bootstrap(&ports[..at]));
    }
    let [a, b, mut c] = nodes;
    for node in [&a, &b] {
        wait_for("two known peers", || {
            subscription(node)["subscribers"][2].is_object()
        });
    }
    c.kill();
    expired_value_goes_after([&a, &b], || {
        for node in [&a, &b] {
            allow(node, &ids[..2]);
            node.signal(Signal::HUP);
        }
    });
}

#[test]
fn peer_of_a_key_group_leaves_and_returns_by_name() {
    let [mut a, mut b] = with_key(["a", "b"]);
    start(&mut a);
    start(&mut b);
    ok(&a, "db create notes");
    ok(&a, "put /1 x");
    subscribe(&b, "notes");
    assert_eq!(keys(&b), "1");
    ok(&b, "put /2 x");
    fails(&b, "drop notes", 2, "kvdb unsubscribe notes");
    fails(&b, "share notes", 2, "--leave-peers");
    ok(&b, "unsubscribe notes");
    assert_eq!(b.get(NOTES).unwrap().code(), "database_not_found");
    ok(&a, "put /3 x");
    subscribe(&b, "notes");
    assert_eq!(keys(&b), "1 2 3");

    // A drop begins another generation, which gives way to the group's.
    for line in [
        "drop notes --yes",
        "db create notes",
        "put /lost x",
        "unsubscribe notes --force",
    ] {
        ok(&b, line);
    }
    subscribe(&b, "notes");
    ok(&b, "put /4 x");
    wait_keys(&[&a, &b], "1 2 3 4");
}

/// Stopped nodes with one network key, whose seed is the first.
fn with_key<const N: usize>(names: [&str; N]) -> [Node; N] {
    let mut nodes = named(names);
    let seed = nodes[0].peer;
    for node in &mut nodes {
        node.set("KVDB_P2P_NETWORK_KEY", "ab".repeat(32));
    }
    for node in &mut nodes[1..] {
        node.bootstrap(&[seed]);
    }
    nodes
}

#[test]
fn two_peers_never_both_leave_unforced() {
    for has_tickets in [true, false] {
        let [mut a, mut b] = with_key(["a", "b"]);
        start(&mut a);
        if has_tickets {
            // An owner never leaves unforced.
            ownerless::found(&mut a, "notes");
        }
        start(&mut b);
        ok(&a, "db create notes");
        let ticket = has_tickets.then(|| ok(&a, "share notes"));
        subscribe(&b, ticket.as_deref().unwrap_or("notes"));
        ok(&a, "put /1 x --require 2 --deadline 1m");
        b.stop();
        wait_for("the absence", || {
            let all = subscription(&a)["subscribers"].take();
            all.as_array()
                .unwrap()
                .iter()
                .any(|it| it["link"] == "offline")
        });
        fails(&a, "unsubscribe notes", 2, "--force");
        start(&mut b);
        ok(&b, "put /2 x --require 2 --deadline 1m");
        std::thread::scope(|scope| {
            for node in [&a, &b] {
                let mut command = node.cli(&["unsubscribe", "notes"]);
                scope.spawn(move || output(&mut command, ""));
            }
        });
        assert!([keys(&a), keys(&b)].contains(&"1 2".to_owned()));
    }
}

#[test]
fn reader_confirms_no_write_and_merges_no_values_even_offline() {
    let [a, mut b] = peers(["a", "b"]);
    let ticket = ok(&a, "share notes --read-only");
    ok(&b, "db create notes");
    ok(&b, "put /own x");
    fails(
        &b,
        &format!("subscribe {ticket} --merge"),
        2,
        "may only read",
    );
    ok(&b, "unsubscribe notes --force");
    subscribe(&b, &ticket);
    wait_synced(&[&a, &b]);
    fails(&a, "put /1 x --require 2 --deadline 1s", 4, "");
    wait_keys(&[&b], "1");
    b.stop();
    start(b.set("KVDB_P2P_ENABLED", "false"));
    fails(&b, "put /no x", 2, "read-only subscriber");
}

#[test]
fn wait_fails_while_only_a_reader_has_values_that_it_cannot_relay() {
    let [mut a, b, mut c] = peers(["a", "b", "c"]);
    form(&[&a, &c]);
    c.stop();
    ok(&a, "put /new x");
    discard_history(&a);
    subscribe(&b, &ok(&a, "share notes --read-only"));
    a.kill();
    start(&mut c);
    wait_seen(&c, &b, |it| it["link"] == "connected");
    fails(&c, "wait --wait 1h", 3, "two writers must meet");
    start(&mut a);
    wait_seen(&c, &a, |it| it["link"] == "connected");
    ok(&c, "wait --wait 1m");
    assert_eq!(keys(&c), "new");
}

#[test]
fn search_for_an_unknown_name_does_not_block_sharing() {
    let [a] = peers(["a"]);
    std::thread::scope(|scope| {
        let search = scope.spawn(|| a.client(&["subscribe", "unknown"]));
        // The search takes 10 s, and each of these would wait for its end.
        let mut shares = 0;
        while !search.is_finished() {
            ok(&a, "share notes");
            shares += 1;
            std::thread::sleep(std::time::Duration::from_millis(500));
        }
        assert!(shares > 3, "only {shares} shares during the search");
    });
}

#[test]
fn newcomer_gets_no_history_that_begins_with_a_small_block_before_large_ones() {
    let [a, b] = peers(["a", "b"]);
    let ticket = ok(&a, "share notes");
    ok(&a, "put /k small");
    for _ in 0..5 {
        let put = a.request("PUT", &format!("{NOTES}/keys/k"), "x".repeat(300_000));
        assert_eq!(put.unwrap().status, 200);
    }
    subscribe(&b, &ticket);
    assert_eq!(keys(&b), "k");
    assert_eq!(b.json(NOTES).unwrap()["history_bytes"], 0);
}

#[test]
fn peer_of_a_large_group_reports_its_blocks_when_it_stops() {
    let [a, b, c, d, fifth, mut last] = peers(["a", "b", "c", "d", "fifth", "last"]);
    form(&[&a, &b, &c, &d, &fifth, &last]);
    ok(&a, "put /k x");
    wait_seen(&a, &last, |it| it["lacks_blocks"] == 0);
    wait_keys(&[&b, &c, &d, &fifth, &last], "k");
    last.stop();
    for node in [&b, &c, &d, &fifth] {
        wait_seen(node, &last, |subscriber| {
            subscriber["link"] != "connected" && subscriber["lacks_blocks"] == 0
        });
    }
}

#[test]
fn offline_update_gets_an_extension_that_a_long_history_follows() {
    let [mut a, mut b] = peers(["a", "b"]);
    form(&[&a, &b]);
    let path = format!("{NOTES}/keys/session");
    ok(&a, "put /session old --ttl 1h");
    wait_keys(&[&b], "session");
    a.stop();
    let update = b.request("PUT", &format!("{path}?keep_ttl=true"), "new");
    assert_eq!(update.unwrap().status, 200);
    b.stop();
    start(&mut a);
    ok(&a, "touch /session --ttl 10h");
    for _ in 0..20 {
        ok(&a, &format!("put /bulk {}", "x".repeat(10_000)));
    }
    let read = |node: &Node| {
        let response = node.request("GET", &path, "")?;
        Some((
            response.text(),
            response.header("kvdb-expires-ms")?.to_owned(),
        ))
    };
    let expected = Some(("new".to_owned(), read(&a).unwrap().1));
    start(&mut b);
    for node in [&a, &b] {
        wait_for("the extended update", || read(node) == expected);
    }
}

#[test]
fn restore_voids_tickets() {
    let [mut a, b] = peers(["a", "b"]);
    let ticket = ok(&a, "share notes");
    a.stop();
    fs::write(a.path("data/kvdb.restored"), b.peer_id()).unwrap();
    start(&mut a);
    fails(&b, &format!("subscribe {ticket}"), 2, "no longer valid");
    let ticket = ok(&a, "share notes");
    a.stop();
    start(&mut a);
    subscribe(&b, &ticket);
}

#[test]
fn connected_peers_share_further_databases() {
    let [a, b] = peers(["a", "b"]);
    for number in 0..5 {
        ok(&a, &format!("db create g{number}"));
        ok(&a, &format!("put /k x --db g{number}"));
        subscribe(&b, &ok(&a, &format!("share g{number}")));
        assert_eq!(ok(&b, &format!("get /k --db g{number}")), "x");
    }
}

#[test]
fn database_that_is_created_after_leaving_stays_private() {
    let [mut a, mut b, mut c] = with_key(["a", "b", "c"]);
    for node in [&mut a, &mut b, &mut c] {
        start(node);
    }
    form(&[&a, &b, &c]);
    ok(&a, "put /group x --require 3 --deadline 1m");
    c.kill();
    ok(&b, "unsubscribe notes");
    wait_seen(&a, &b, |it| it["state"] == "left");
    a.kill();
    ok(&b, "db create notes");
    ok(&b, "put /private x");
    start(&mut c);
    wait_seen(&c, &b, |it| it["state"] == "left");
    assert_eq!([keys(&b), keys(&c)], ["private", "group"]);
}

#[test]
fn each_mode_refuses_the_settings_and_directories_of_another() {
    let refused = |node: &Node, args: &[&str], reason: &str| {
        let done = output(&mut node.server(args), "");
        let error = String::from_utf8(done.stderr).unwrap();
        assert!(
            done.status.code() == Some(2) && error.contains(reason),
            "{error}"
        );
    };
    let [mut peer] = peers(["a"]);
    ok(&peer, "share notes");
    peer.stop();
    peer.args.clear();
    refused(&peer, &["peer", "--single"], "`kvdb peer` runs no fleet");
    refused(&peer, &["up"], "start it with `kvdb peer`");

    let mut member = Node::new(program());
    let mut command = member.server(&["up"]);
    member.spawn_command(&mut command);
    member.wait_ready();
    fails(&member, "share notes", 2, "kvdb invite");
    member.stop();
    refused(&member, &["peer"], "belongs to a fleet member");
}

#[tokio::test(flavor = "multi_thread")]
async fn embedded_peers_share_pause_restrict_and_leave() {
    let open = async || Kvdb::temporary().sharing().open().await.unwrap();
    let a = open().await;
    let b = open().await;
    let name = "notes".parse().unwrap();
    let ours = a.database("notes").await.unwrap();
    ours.put("/1", "x").await.unwrap();
    let theirs = b.subscribe(&a.share("notes").await.unwrap()).await.unwrap();
    assert!(theirs.get("/1").await.unwrap().is_some());

    let groups = b.groups().unwrap();
    groups.pause(&name).await.unwrap();
    theirs.put("/2", "x").await.unwrap();
    let refused = groups.unsubscribe(&name, false).await;
    assert!(
        matches!(refused, Err(GroupError::Unsent { blocks: 1, .. })),
        "{refused:?}"
    );
    b.subscribe("notes").await.unwrap();
    while ours.get("/2").await.unwrap().is_none() || groups.status(&name).await.unwrap().unsent > 0
    {
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    }

    let reader = b.node().peer_id();
    a.groups()
        .unwrap()
        .restrict(&name, reader, Right::Read)
        .await
        .unwrap();
    while groups.status(&name).await.unwrap().right != Right::Read {
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    }
    assert_eq!(
        theirs.put("/3", "x").await.unwrap_err().kind(),
        ErrorKind::Invalid
    );
    groups.unsubscribe(&name, false).await.unwrap();
    assert_eq!(
        groups.status(&name).await.unwrap().state,
        SubscriptionState::Left
    );
    assert!(ours.get("/2").await.unwrap().is_some());
    a.close().await.unwrap();
    b.close().await.unwrap();
}

#[test]
fn group_gets_no_value_that_was_deleted_before_it_was_shared() {
    let [a, b] = peers(["a", "b"]);
    for node in [&a, &b] {
        for line in [
            "db create notes",
            "put /bank pin-4711",
            "rm /bank",
            &format!("put /{} x", node.args[1]),
        ] {
            ok(node, line);
        }
    }
    subscribe(&b, &format!("{} --merge", ok(&a, "share notes")));
    wait_keys(&[&a, &b], "a b");
    for node in [&a, &b] {
        assert!(!ok(node, "dag export").contains("pin-4711"));
    }
}

#[test]
fn paused_database_shows_in_health_and_status() {
    let [a, b] = peers(["a", "b"]);
    form(&[&a, &b]);
    ok(&a, "pause notes");
    wait_advice(&a, "paused", "kvdb subscribe notes");
    for (node, line) in [(&a, "notes has not caught up"), (&b, "notes: a is paused")] {
        wait_for(line, || run_with(node, "status", "").2.contains(line));
        assert_eq!(node.status()["caught_up"], false);
    }
    subscribe(&a, "notes");
    wait_for("the status", || a.status()["caught_up"] == true);
}

#[test]
fn wait_needs_a_response_from_a_connected_peer() {
    let [a, b] = peers(["a", "b"]);
    form(&[&a, &b]);
    a.freeze();
    fails(&b, "wait --wait 1s", 3, "has not caught up");
    a.resume();
    ok(&a, "put /1 x");
    ok(&b, "wait --wait 1m");
    assert_eq!(keys(&b), "1");
}
