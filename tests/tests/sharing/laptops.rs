//! A laptop's ordinary day: its partner is off, it restarts, or it is replaced.

use std::fs;

use harness::{Clock, Node, output, program, wait_for};
use serde_json::Value;

use super::{NOTES, assert_group, peers, run, start, subscribe};

const DAY_MS: i64 = 86_400_000;

pub(super) fn named(name: &str) -> Node {
    let mut node = Node::new(program());
    node.args = vec!["--name".into(), name.into()];
    start(&mut node);
    node
}

/// The exit code and standard error of a command on the database `notes`.
fn attempt(node: &Node, line: &str) -> (i32, String) {
    let mut command = node.cli(&line.split(' ').collect::<Vec<_>>());
    let done = output(command.env("KVDB_DB", "notes"), "");
    (
        done.status.code().unwrap(),
        String::from_utf8(done.stderr).unwrap(),
    )
}

#[track_caller]
fn wait_note(node: &Node, expected: &str) {
    wait_for(expected, || {
        let (_, notes) = attempt(node, "status");
        let is_found = notes.lines().any(|it| it.ends_with(expected));
        is_found.then_some(()).ok_or(notes)
    });
}

#[test]
fn offline_partner_is_one_calm_line_and_a_warning_only_after_days() {
    let mut laptop = named("laptop");
    let mut desktop = named("desktop");
    subscribe(&desktop, &run(&laptop, "share notes"));
    run(&laptop, "put /sent x --require 2 --deadline 1m");
    desktop.stop();
    run(&laptop, "put /a x");
    run(&laptop, "put /b x");
    wait_note(&laptop, "notes: desktop is offline; 2 writes are waiting");
    // A pause is reported without delay, and so shows that the monitor has outlasted the grace period of `isolated`.
    run(&laptop, "pause default");
    wait_for("the monitor to run for a while", || {
        let health = laptop.json("/v1/health").unwrap();
        let mut conditions = health["conditions"].as_array().unwrap().iter();
        assert!(
            conditions.clone().all(|it| it["reason"] == "paused"),
            "{health}"
        );
        conditions.any(|it| it["seconds"].as_u64() > Some(12))
    });
    run(&laptop, "subscribe default --no-wait");
    wait_for("nothing but that line", || {
        let (_, notes) = attempt(&laptop, "status");
        (notes.lines().count() == 1).then_some(()).ok_or(notes)
    });

    laptop.stop();
    Clock::of(&mut laptop).set_ahead(4 * DAY_MS + DAY_MS / 2);
    start(&mut laptop);
    laptop.wait_condition("peer_unreachable");
    let health = laptop.json("/v1/health").unwrap();
    assert_eq!(health["state"], "warning", "{health}");
    assert!(health.to_string().contains("for 4 days"), "{health}");
}

#[test]
fn peer_that_has_never_reached_its_group_warns() {
    let [mut issuer, far] = peers();
    run(&issuer, "db create notes");
    let ticket = run(&issuer, &format!("share notes --peer {}", far.peer_id()));
    issuer.stop();
    run(&far, &format!("subscribe {ticket} --no-wait"));
    far.wait_condition("peer_unreachable");
    let health = far.json("/v1/health").unwrap();
    assert_eq!(health["state"], "warning", "{health}");
    assert!(health.to_string().contains("never reached"), "{health}");
}

fn is_confirmed(node: &Node) -> bool {
    let path = format!("{NOTES}/keys/k?durability=prefer(2)&deadline_ms=50000");
    let written: Value = node.request("PUT", &path, "x").unwrap().json();
    written["confirmed"].as_bool().unwrap()
}

#[test]
fn prefer_is_confirmed_by_a_running_writer_and_waits_for_no_other_peer() {
    let [mut a, mut b, reader] = peers();
    subscribe(&b, &run(&a, "share notes"));
    subscribe(&reader, &run(&a, "share notes --read-only"));
    assert!((0..100).all(|_| is_confirmed(&a)));
    // The loops end within the time limit of the wait only if no put waits for its deadline.
    let assert_unconfirmed = |node: &Node| {
        let mut count = 0;
        wait_for("100 puts", || {
            assert!(!is_confirmed(node));
            count += 1;
            (count == 100).then_some(()).ok_or(count)
        });
    };
    run(&b, "pause notes");
    assert_unconfirmed(&a);
    subscribe(&b, "notes");
    assert!(is_confirmed(&a));
    b.stop();
    assert_unconfirmed(&a);
    a.stop();
    start(&mut a);
    assert_unconfirmed(&a);
}

#[test]
fn status_counts_the_writes_that_wait_for_a_paused_subscriber() {
    let [laptop, desktop] = ["laptop", "desktop"].map(named);
    subscribe(&desktop, &run(&laptop, "share notes"));
    run(&desktop, "pause notes");
    wait_note(&laptop, "notes: desktop is paused; no writes are waiting");
    run(&laptop, "put /k x");
    wait_note(&laptop, "notes: desktop is paused; 1 write is waiting");
}

#[test]
fn repeated_import_succeeds_only_once_its_values_are_confirmed() {
    let [a, mut b] = peers();
    subscribe(&b, &run(&a, "share notes"));
    run(&a, "put /k saved");
    let conflict = r#"{"key":"/c","siblings":[{"value":"won"},{"value":"lost"}]}"#;
    let imported = output(&mut a.cli(&["import", "--db", "notes"]), conflict);
    assert!(imported.status.success());
    let file = a.path("export.ndjson");
    fs::write(&file, run(&a, "export")).unwrap();
    run(&a, "rm /c");
    run(&a, "rm /k --require 2 --deadline 1m");
    b.stop();
    let import = format!("import {} --require 2 --deadline", file.display());
    for _ in 0..2 {
        assert_eq!(attempt(&a, &format!("{import} 300ms")).0, 4);
    }
    start(&mut b);
    run(&a, &format!("{import} 1m"));
    assert_eq!(run(&b, "get /k"), "saved");
    assert_eq!(run(&b, "get /c"), "won");
}

#[test]
fn wait_needs_another_writer_or_else_the_connected_readers() {
    let [a, mut writer, reader] = peers();
    let ticket = run(&a, "share notes");
    run(&a, "wait");
    run(&a, "put /alone x");
    let (code, error) = attempt(&a, "wait");
    assert!(code == 3 && error.contains("only this node"), "{error}");
    subscribe(&writer, &ticket);
    subscribe(&reader, &run(&a, "share notes --read-only"));
    let has_sent = || {
        let path = format!("{NOTES}/wait?sent=true&readers=true&timeout_ms=500");
        a.get(&path).unwrap().status == 200
    };

    writer.freeze();
    run(&a, "put /1 x");
    // `kvdb wait` would give the frozen writer 5 s, in which the closing of a duplicate connection can end its sync stream.
    wait_for("the reader's copy", || attempt(&reader, "get /1").0 == 0);
    assert!(!has_sent(), "a reader stands in for a connected writer");
    writer.resume();
    run(&a, "wait --wait 1m");
    run(&writer, "get /1");

    writer.stop();
    reader.freeze();
    run(&a, "put /2 x");
    assert!(!has_sent());
    reader.resume();
    run(&a, "wait --wait 1m");
    run(&reader, "get /2");
    let strict = a.get(&format!("{NOTES}/wait?sent=true&timeout_ms=100"));
    assert_eq!(strict.unwrap().json()["code"], "not_held");
    assert_eq!(
        a.get(&format!("{NOTES}/wait?readers=true")).unwrap().status,
        400
    );
}

#[test]
fn wait_does_not_wait_for_the_buffered_writes_of_the_other_peer() {
    let [a] = peers();
    let mut b = Node::new(program());
    start(b.set("KVDB_DURABILITY", "buffered"));
    subscribe(&b, &run(&a, "share notes"));
    for (writer, other) in [(&b, &a), (&a, &b)] {
        run(writer, "put /k x");
        run(other, "wait --wait 1m");
        run(writer, "wait --wait 1m");
    }
}

#[test]
fn peer_keeps_its_name_until_it_gets_another() {
    let mut node = named("kitchen");
    let id = node.peer_id();
    for (args, expected) in [("", "kitchen"), ("--name hall", "hall"), ("", "hall")] {
        node.stop();
        node.args = args.split_whitespace().map(String::from).collect();
        start(&mut node);
        assert_eq!(node.status()["names"][&id], expected);
    }
    let refused = output(&mut node.server(&["peer", "--check", "--name", "Büro"]), "");
    assert_eq!(refused.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&refused.stderr).contains(r#"try "Buero""#));
}

#[test]
fn ticket_is_found_in_a_quoted_message() {
    let [mut a, b] = peers();
    // The tickets of a group without an owner have another prefix.
    crate::ownerless::found(&mut a, "photos");
    for database in ["notes", "photos"] {
        let ticket = run(&a, &format!("share {database}"));
        let (head, tail) = ticket[1..].split_at(70);
        let message = format!("> Here it is: \"K{head}\n> {tail}\".\n> See you\n");
        let done = output(&mut b.cli(&["subscribe", "-", "--timeout", "2m"]), message);
        assert_eq!(
            done.stdout,
            format!("database {database} subscribed\n").as_bytes(),
            "{done:?}"
        );
    }
}

/// The first command in a text that starts with `kvdb` and this word.
fn advised<'a>(text: &'a str, word: &str) -> &'a str {
    let mut commands = text.split('`').filter_map(|it| it.strip_prefix("kvdb "));
    commands.find(|it| it.starts_with(word)).expect(text)
}

#[test]
fn both_commands_that_a_restore_advises_return_a_peer_to_its_group() {
    for keeps_identity in [true, false] {
        let [mut laptop, desktop] = peers();
        subscribe(&laptop, &run(&desktop, "share notes"));
        run(&laptop, "put /old x");
        run(&laptop, "backup backup");
        let old_id = laptop.peer_id();
        laptop.stop();
        fs::remove_dir_all(laptop.path("data")).unwrap();
        let (code, advice) = attempt(&laptop, "restore backup data");
        assert!(
            code == 0 && advice.contains("neither write nor sync notes"),
            "{advice}"
        );
        if keeps_identity {
            fs::remove_dir_all(laptop.path("data")).unwrap();
            let (code, notes) = attempt(&laptop, advised(&advice, "restore"));
            assert!(code == 0 && !notes.contains("new identity"), "{notes}");
            start(&mut laptop);
        } else {
            start(&mut laptop);
            let (code, error) = attempt(&laptop, "put /new x");
            assert!(
                code == 2 && error.contains("after a restore") && !error.contains("removed"),
                "{error}"
            );
            let ticket = run(&desktop, advised(&advice, "share"));
            run(
                &laptop,
                &advised(&advice, "subscribe TICKET").replace("TICKET", &ticket),
            );
            run(&desktop, &format!("subscribers notes --remove {old_id}"));
        }
        assert_group(&[&laptop, &desktop], &[]);
        run(&desktop, "get /old");
    }
}

#[test]
fn wait_fails_if_the_group_refuses_the_waiting_writes() {
    let [mut a, mut laptop] = peers();
    subscribe(&laptop, &run(&a, "share notes"));
    let id = laptop.peer_id();
    laptop.stop();
    run(&a, &format!("subscribers notes --read-only {id}"));
    a.stop();
    start(&mut laptop);
    run(&laptop, "put /refused x");
    std::thread::scope(|scope| {
        let waiting = scope.spawn(|| attempt(&laptop, "wait --wait 2m"));
        // The command must have read the node's old right.
        std::thread::sleep(std::time::Duration::from_secs(3));
        start(&mut a);
        let (code, error) = waiting.join().unwrap();
        assert!(code == 3 && error.contains("salvage/"), "{code}: {error}");
    });
    let (code, error) = attempt(&laptop, "wait --wait 1m");
    assert_eq!(code, 3, "{error}");
    let dismissal = error.rsplit("`kvdb ").next().unwrap();
    run(&laptop, dismissal.trim_end_matches(['`', '\n']));
    run(&laptop, "wait --wait 1m");
}

#[test]
fn wait_without_a_database_covers_all_shared_ones() {
    let [a, b] = peers();
    subscribe(&b, &run(&a, "share notes"));
    run(&a, "put /k x");
    run(&a, "put /unshared x --db default");
    run(&a, "db create parts --partitions 2 --partition-depth 1");
    assert!(
        output(&mut a.cli(&["wait", "--wait", "1m"]), "")
            .status
            .success()
    );
    run(&b, "get /k");
    run(&a, "share photos");
    run(&a, "put /k x --db photos");
    let failed = output(&mut a.cli(&["wait", "--wait", "1m"]), "");
    assert_eq!(failed.status.code(), Some(3));
    assert!(String::from_utf8(failed.stderr).unwrap().contains("photos"));
}

#[test]
fn wait_without_a_database_covers_one_that_is_shared_by_a_network_key() {
    let [mut a, mut b] = [(); 2].map(|()| Node::new(program()).keyed());
    start(&mut a);
    start(b.bootstrap(&[a.peer]));
    for node in [&a, &b] {
        run(node, "db create notes");
    }
    run(&a, "put /sent x --require 2 --deadline 1m");
    run(&b, "pause notes");
    run(&a, "put /unsent x");
    let failed = output(&mut a.cli(&["wait", "--wait", "2s"]), "");
    assert_eq!(failed.status.code(), Some(3), "{failed:?}");
    assert!(String::from_utf8(failed.stderr).unwrap().contains("notes"));
}
