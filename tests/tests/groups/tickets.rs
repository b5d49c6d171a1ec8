//! Tickets while their issuer is off, and across an air gap.

use super::*;

#[test]
fn another_writer_redeems_a_ticket_of_0_8_0_until_it_is_revoked() {
    let [mut a, mut b, c, d] = peers(["a", "b", "c", "d"]);
    ownerless::found(&mut a, "notes");
    form(&[&a, &b]);
    ok(&a, "put /1 x --require 2 --deadline 1m");
    // The named writer never hears of the ticket.
    b.kill();
    let ticket = ownerless::ticket(&mut a, "notes", Right::Read);
    a.kill();
    fails(
        &c,
        &format!("subscribe {ticket} --timeout 1s"),
        3,
        "the other writer that it names",
    );
    start(&mut b);
    subscribe(&c, &ticket);
    assert_eq!(keys(&c), "1");
    fails(
        &c,
        &format!("tickets notes --revoke {ticket}"),
        2,
        "may not write",
    );

    let (code, _, note) = run_with(&b, "tickets notes --revoke -", &ticket);
    assert!(
        code == 0 && note.contains("not heard yet by a (…"),
        "{note}"
    );
    b.kill();
    start(&mut b);
    fails(&d, &format!("subscribe {ticket}"), 2, "was revoked");
    start(&mut a);
    wait_synced(&[&a, &b, &c]);
    let list = ok(&a, "tickets notes");
    assert!(
        list.lines().count() == 1 && list.contains("right=write"),
        "{list}"
    );
    fails(
        &a,
        "tickets notes --revoke 0123456789abcdef",
        2,
        "kvdb tickets notes",
    );
    ok(
        &a,
        &format!("tickets notes --revoke {}", list.split(' ').nth(1).unwrap()),
    );
    assert_eq!(ok(&a, "tickets notes"), "");
}

#[test]
fn subscriber_can_use_its_ticket_again_offline_and_after_it_is_void() {
    let [mut a, mut b] = peers(["a", "b"]);
    let [read, write] = ["share notes --read-only", "share notes"].map(|it| ok(&a, it));
    subscribe(&b, &read);
    for ticket in [&read, &write] {
        ok(&a, &format!("tickets notes --revoke {ticket}"));
    }
    subscribe(&b, &format!("\u{feff}{read}\u{200b}"));
    fails(&b, &format!("subscribe {write}"), 2, "was revoked");
    a.kill();
    b.kill();
    start(&mut b);
    subscribe(&b, &read);
    wait_seen(&b, &a, |it| it["last_seen_ms"].is_u64());
}

#[test]
fn name_of_another_group_is_refused_with_advice_that_works() {
    let [a, b] = peers(["a", "b"]);
    let [ticket, _] = [&a, &b].map(|it| ok(it, "share notes"));
    ok(&a, "put /1 x");
    fails(
        &b,
        &format!("subscribe {ticket}"),
        2,
        "share under another name",
    );
    let ticket = ok(&a, "share family");
    assert_eq!(run_with(&a, "import --db family -", &ok(&a, "export")).0, 0);
    subscribe(&b, &ticket);
    assert_eq!(ok(&b, "ls --db family"), "/1");
}

#[test]
fn files_carry_writes_and_a_removal_between_nodes_that_never_connect() {
    let [mut a, mut far, mut x] = peers(["a", "far", "x"]);
    let admit = format!("share notes --peer {}", far.peer_id());
    let export = |node: &Node| output(&mut node.cli(&["dag", "export", "--db=notes"]), "").stdout;
    let import = |node: &Node, file: &[u8]| {
        fs::write(node.path("usb.car"), file).unwrap();
        run_with(node, "dag import usb.car", "").0
    };
    far.stop();
    form(&[&a, &x]);
    fails(&a, "share notes --peer far", 2, "invalid peer id");
    let first = ok(&a, &admit);
    fails(&x, &format!("subscribe {first}"), 2, "only for the node");
    ok(&x, "put /1 x --require 2 --deadline 1m");
    ok(&x, "pause notes");
    ok(&x, "put /refused x");
    let refused = export(&x);
    x.stop();
    ok(&a, "subscribers notes --remove x");
    let second = ok(&a, &admit);
    let accepted = export(&a);
    a.stop();

    start(&mut far);
    for ticket in [&first, &second, &first] {
        ok(&far, &format!("subscribe --no-wait {ticket}"));
    }
    assert_eq!([import(&far, &accepted), import(&far, &refused)], [0, 2]);
    ok(&far, "put /2 x");
    let back = export(&far);
    far.stop();
    start(&mut a);
    assert_eq!((import(&a, &back), keys(&a).as_str()), (0, "1 2"));
}

#[test]
fn only_writer_that_is_restored_with_a_new_identity_is_told_to_keep_it() {
    let [mut a] = peers(["a"]);
    ok(&a, "share notes");
    ok(&a, "put /1 x");
    last_copy::back_up(&a);
    a.stop();
    fs::remove_dir_all(a.path("data")).unwrap();
    ok(&a, "restore backup data");
    start(&mut a);
    wait_advice(&a, "removed", "--keep-identity");
}

#[test]
fn ticket_for_one_node_founds_a_group_and_lifts_no_restriction() {
    let [a, b] = peers(["a", "b"]);
    let admit = format!("share notes --peer {}", b.peer_id());
    ok(&a, "db create notes");
    ok(&a, "put /1 x");
    subscribe(&b, &ok(&a, &admit));
    assert_eq!(keys(&b), "1");
    ok(&a, "subscribers notes --read-only b");
    let (_, ticket, note) = run_with(&a, &admit, "");
    assert!(note.contains("stays a reader"), "{note}");
    subscribe(&b, &ticket);
    assert_eq!(subscription(&b)["right"], "read");
    ok(&a, "subscribers notes --remove b");
    fails(&a, &admit, 2, "was removed");
}

#[test]
fn purge_names_a_subscriber_that_this_node_has_never_met() {
    let [mut a, b, mut c] = peers(["a", "b", "c"]);
    form(&[&a, &b]);
    ok(&a, "put /1 x --require 2 --deadline 1m");
    let id = c.peer_id();
    c.stop();
    let ticket = ok(&a, &format!("share notes --peer {id}"));
    a.stop();
    start(&mut c);
    subscribe(&c, &ticket);
    c.stop();
    start(&mut a);
    wait_synced(&[&a, &b]);
    let (code, report, _) = run_with(&a, "purge /1", "");
    assert!(code == 3 && report.contains(&id), "{code} {report}");
}

#[test]
fn new_ticket_of_a_group_without_an_owner_needs_its_issuer_and_admits_one_node() {
    let [mut a, b, c, d] = peers(["a", "b", "c", "d"]);
    ownerless::found(&mut a, "notes");
    form(&[&a, &b]);
    let ticket = ok(&a, "share notes --owned");
    assert!(subscription(&a)["owner"].is_null());
    a.stop();
    fails(
        &c,
        &format!("subscribe {ticket}"),
        3,
        "cannot reach the ticket's issuer at",
    );
    start(&mut a);
    subscribe(&c, &ticket);
    fails(&d, &format!("subscribe {ticket}"), 2, "already used");
    subscribe(&d, &ok(&b, "share notes"));
}

#[test]
fn owner_that_cannot_be_dialled_admits_a_server_that_starts_later() {
    let [mut owner, mut server] = peers(["owner", "server"]);
    let address = format!(
        "{}/p2p/{}",
        harness::loopback(server.peer),
        server.peer_id()
    );
    server.stop();
    owner.stop();
    let unused = harness::loopback(harness::free_port());
    start(owner.set("KVDB_P2P_ADVERTISE", unused));
    let (host, id) = address.split_once("/tcp/").unwrap();
    let without_port = format!("{host}/p2p/{}", id.rsplit('/').next().unwrap());
    fails(
        &owner,
        &format!("share notes --peer {without_port}"),
        2,
        "cannot be dialled",
    );
    fails(
        &owner,
        &format!("share notes --peer {host}"),
        2,
        "invalid peer id",
    );
    let ticket = ok(&owner, &format!("share notes --peer {address}"));
    ok(&owner, "put /1 x");
    owner.kill();
    start(&mut owner);
    start(&mut server);
    subscribe(&server, &ticket);
    assert_eq!(keys(&server), "1");
    assert_eq!(subscription(&server)["owner"], owner.peer_id());
}

#[test]
fn ticket_takes_over_default_only_with_merge() {
    let [friend, writer, reader] = peers(["friend", "writer", "reader"]);
    ok(&friend, "put /theirs x --db default");
    for (node, line) in [
        (&writer, "share default"),
        (&reader, "share default --read-only"),
    ] {
        let ticket = ok(&friend, line);
        let unasked = format!("subscribe {ticket}");
        fails(node, &unasked, 2, "`--merge`");
        assert_eq!(ok(node, "ls --db default"), "");
        assert!(ok(&friend, "tickets default").ends_with("uses_left=1"));
        subscribe(node, &format!("{ticket} --merge"));
        assert_eq!(ok(node, "ls --db default"), "/theirs");
        subscribe(node, &ticket);
        ok(node, "unsubscribe default");
        fails(
            node,
            &unasked,
            2,
            "every write that names no other database",
        );
    }
    let ticket = ok(
        &friend,
        &format!("share default --peer {}", reader.peer_id()),
    );
    fails(&reader, &format!("subscribe {ticket}"), 2, "`--merge`");
    ok(&reader, "db create default");
    ok(&reader, "put /own x --db default");
    fails(
        &reader,
        &format!("subscribe {ticket} --merge"),
        2,
        "may only read",
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn library_founds_an_owned_group_counts_uses_and_guards_default() {
    use hoarder::group::{ShareOptions, SubscribeOptions, TicketRefusal};

    let open = async || Kvdb::temporary().sharing().open().await.unwrap();
    let nodes = [open().await, open().await, open().await];
    let [owner, first, second] = nodes.each_ref().map(|it| it.groups().unwrap());
    let name = "default".parse().unwrap();
    let ticket = owner.share(&name, ShareOptions::default()).await.unwrap();
    assert_eq!(ticket.owner(), Some(nodes[0].node().peer_id()));
    let text = ticket.reveal();
    let mut options = SubscribeOptions::default();
    let refused = first.subscribe(&text, options.clone()).await;
    assert_eq!(refused, Err(GroupError::TakesDefault));
    options.merge = true;
    first.subscribe(&text, options.clone()).await.unwrap();
    let refused = second.subscribe(&text, options).await;
    assert_eq!(refused, Err(TicketRefusal::Used.into()));
    assert_eq!(owner.tickets(&name).await.unwrap()[0].uses_left, Some(0));
    for node in nodes {
        node.close().await.unwrap();
    }
}
