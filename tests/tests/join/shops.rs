//! Edge replicas with prefixes and sites.

use harness::wait_for;

use super::{Host, join};

const WAIT: [&str; 3] = ["wait", "--wait", "1m"];

impl Host {
    #[track_caller]
    pub(super) fn sh(&self, line: &str) -> String {
        self.run(&line.split(' ').collect::<Vec<_>>())
    }

    #[track_caller]
    fn refuses(&self, line: &str, reason: &str) {
        self.assert_fails(&line.split(' ').collect::<Vec<_>>(), reason);
    }

    fn till(&self, options: &str) -> Self {
        let till = Self::started(&join(&self.sh(&format!("invite {options}"))));
        wait_for("the first copy", || till.has("/price"));
        till
    }

    /// Puts a value under a fixed request id, and returns the response.
    fn attempt(&self, key: &str, request: u8) -> serde_json::Value {
        let path = format!("/v1/databases/default/keys{key}?request={request:032x}");
        self.0.request("PUT", &path, "v").unwrap().json()
    }

    pub(super) fn keys(&self) -> Vec<String> {
        let client = kvdb_client::Client::new([self.0.url()]).unwrap();
        let entries = client
            .database(&"default".parse().unwrap())
            .list("/")
            .unwrap();
        entries.map(|entry| entry.unwrap().key.clone()).collect()
    }
}

fn office() -> Host {
    let office = Host::started(&["up"]);
    office.put("/price");
    office
}

#[test]
fn invalid_grants_and_writes_outside_a_grant_are_refused() {
    let office = office();
    let till = office.till("--replica default --writable default:/7 --site shop");
    for line in [
        "put /70/a v",
        "put /7 v",
        "rm /price",
        "touch /price --ttl 1h",
        "rm -r /8",
        "purge /7/a",
    ] {
        till.refuses(line, r#"only below "/7""#);
    }
    till.refuses("purge --status", "repeat the purge on a member");
    till.refuses("put /a v --db other", "no database other; see its grant in");
    till.sh("put /7/a/b v");
    till.sh("rm -r /7/a");
    till.sh("put /7/pass v --ttl 1h");
    let path = "/v1/databases/default/keys/7/pass";
    let kept = till
        .0
        .request("PUT", &format!("{path}?keep_ttl=true"), "w")
        .unwrap();
    // A refused block would arrive under another dot.
    till.sh(&format!(
        "wait --wait 1m {}",
        kept.json()["dot"].as_str().unwrap()
    ));
    assert!(
        office
            .0
            .get(path)
            .unwrap()
            .header("kvdb-expires-ms")
            .is_some()
    );
    for (line, reason) in [
        (
            "invite --replica default --writable other",
            "one of the replica's databases",
        ),
        (
            "invite --replica default --writable default:/shops/",
            "final slash",
        ),
        ("invite --replica default --site shop", "different grant"),
        ("invite --site nowhere", "no such site"),
        ("replicas grant nobody --read-only", "not a replica"),
        ("wait", "not an edge replica"),
    ] {
        office.refuses(line, reason);
    }
    office.refuses(
        &format!("replicas grant {} --read-only", till.0.peer_id()),
        "name the site",
    );
}

#[test]
fn wait_needs_a_write_quorum() {
    let first = office();
    let mut others = [(); 2].map(|()| Host::started(&join(&first.sh("invite"))));
    first.wait_three_holders();
    let till = first.till("--replica default");
    for other in &mut others {
        other.0.kill();
    }
    let written: serde_json::Value = till.sh("put /sale v --json").parse().unwrap();
    wait_for("one copy", || first.has("/sale"));
    till.refuses("wait --wait 1s", "1 write to send");
    till.refuses(
        &format!("wait --wait 1s {}", written["dot"].as_str().unwrap()),
        "has not confirmed",
    );
    others[0].start(&["up"]);
    till.run(&WAIT);
}

#[test]
#[ignore = "slow"]
fn site_sends_each_permitted_write_once_after_its_grant_was_narrowed() {
    let mut office = office();
    office.sh("db create stock");
    let mut tills = [(); 2].map(|()| office.till("--replica default,stock --site shop"));
    wait_for("the tills to meet", || {
        tills[0].sh("peers").lines().count() == 2
    });
    office.0.stop();
    for line in [
        "put /count 5 --db stock",
        "rm /price",
        "put /7/open v",
        "put /7/a v",
    ] {
        tills[0].sh(line);
    }
    wait_for("the other till", || tills[1].has("/7/a"));
    tills[0].0.kill();
    tills[1].sh("rm /7/open");
    tills[1].sh("put /7/b v");
    tills[1].0.kill();
    office.start(&["up"]);
    office.sh("replicas grant shop --replica default --writable default:/7");
    for till in &mut tills {
        till.start(&["up"]);
    }
    for till in &tills {
        till.assert_fails(&WAIT, "has excluded writes");
    }
    for host in tills.iter().chain([&office]) {
        wait_for("equal copies", || host.keys() == ["/7/a", "/7/b", "/price"]);
    }
    assert_no_siblings(&office);
    let till = &tills[0];
    till.refuses("put /count 6 --db stock", "may not write to stock");
    assert_eq!(till.sh("replicas excluded"), r#"{"delete":"/price"}"#);
    assert_eq!(
        till.sh("replicas excluded --db stock"),
        r#"{"put":"/count","value":"5"}"#
    );
    till.refuses("replicas excluded --discard 2", "is 1, not 2");
    till.sh("replicas excluded --discard 1");
    till.sh("replicas excluded --discard 1 --db stock");
    till.run(&WAIT);
}

#[test]
#[ignore = "slow"]
fn new_invitation_returns_a_replica_and_its_writes_to_a_restored_fleet() {
    let stranger = office();
    let mut office = office();
    office.sh("backup backup");
    let mut till = office.till("--replica default --writable default:/7");
    office.sh("put /lost v");
    wait_for("the member's write", || till.has("/lost"));
    till.sh("put /7/sent v");
    till.run(&WAIT);
    till.sh("compact --min-age-seconds 0 --alone");
    office.wipe();
    wait_for("the acknowledgements to lapse", || {
        !till.output(&["wait", "--wait", "1s"]).status.success()
    });
    till.sh("put /7/unsent v");
    till.0.kill();
    office.sh(&format!(
        "restore backup {} --keep-identity",
        office.data().display()
    ));
    office.start(&["up"]);
    till.assert_refused(
        &join(&stranger.sh("invite --replica default")),
        "did not issue the invitation",
    );
    assert_eq!(stranger.keys(), ["/price"]);
    let token = office.sh("invite --replica default --writable default:/7,default:/8");
    till.start(&join(&token));
    till.put("/8/new");
    till.run(&WAIT);
    assert_eq!(office.keys(), ["/7/sent", "/7/unsent", "/8/new", "/price"]);
    assert_eq!(till.sh("replicas excluded"), "");
    assert_eq!(
        till.sh("replicas excluded --others"),
        r#"{"put":"/lost","value":"v"}"#
    );
    till.refuses("replicas excluded --others --discard 2", "is 1, not 2");
    till.sh("replicas excluded --others --discard 1");

    let token = office.sh("invite --replica default --read-only");
    for _ in ["online", "offline"] {
        till.0.kill();
        till.start(&join(&token));
        till.refuses("put /7/a v", "read-only");
        office.0.kill();
    }
}

#[test]
fn request_ids_are_the_sites_own_and_outlast_changes_of_its_grant() {
    let office = office();
    let till = office.till("--replica default --site shop");
    let regrant = |writable: &str, is_whole| {
        office.sh(&format!("replicas grant shop --writable {writable}"));
        wait_for("the grant", || {
            till.output(&["put", "/price", "v"]).status.success() == is_whole
        });
    };
    till.attempt("/7/a", 1);
    office.attempt("/hq/b", 2);
    wait_for("the member's request", || till.has("/hq/b"));
    regrant("default:/7", false);
    till.attempt("/7/b", 2);
    till.attempt("/7/d", 3);
    till.attempt("/7/c", 3);
    wait_for("the replica's request", || office.has("/7/c"));
    office.attempt("/hq/c", 3);
    assert_eq!(
        office.keys(),
        ["/7/a", "/7/b", "/7/c", "/7/d", "/hq/b", "/hq/c", "/price"]
    );
    assert_eq!(till.attempt("/7/a", 1)["op"], "repeated");
    regrant("default", true);
    assert_eq!(till.attempt("/7/c", 3)["op"], "repeated");
}

#[test]
#[ignore = "slow"]
fn originals_that_arrive_after_a_rebase_neither_duplicate_nor_revive_values() {
    for by_snapshot in [false, true] {
        let mut office = office();
        let [mut first, mut second] =
            [(); 2].map(|()| office.till("--replica default --site shop"));
        wait_for("the tills to meet", || {
            first.sh("peers").lines().count() == 2
        });
        office.0.stop();
        first.sh("put /8/a v");
        let written = first.attempt("/7/a", 1);
        first.sh("put /7/b v");
        first.sh("put /7/kept v");
        wait_for("the other till", || second.has("/7/kept"));
        first.0.kill();
        second.sh("rm /7/b");
        if by_snapshot {
            second.refuses("purge /7/b --wait 1m", "is pending");
        }
        second.0.kill();
        office.start(&["up"]);
        office.sh("put /lock/1 v --if-absent");
        office.sh("replicas grant shop --writable default:/7");
        first.start(&["up"]);
        first.assert_fails(&WAIT, "has excluded writes");
        first.0.kill();
        first.start(&["up"]);
        office.sh("put /lock/2 v --if-absent");
        office.sh("rm -r /lock");
        office.sh("rm /7/a");
        assert_eq!(first.attempt("/7/a", 1)["op"], "repeated");
        first.refuses(
            &format!("wait {}", written["dot"].as_str().unwrap()),
            "without a dot",
        );
        office.sh(&format!("replicas remove {} --yes", first.0.peer_id()));
        first.0.kill();
        office.sh("replicas grant shop --writable default");
        office.0.stop();
        office.start(&["up"]);
        second.start(&["up"]);
        second.run(&WAIT);
        assert_eq!(office.keys(), ["/7/kept", "/8/a", "/price"]);
        assert_no_siblings(&office);
    }
}

#[test]
#[ignore = "slow"]
fn writes_to_a_revoked_database_are_all_exported_and_stay_discarded() {
    for is_purged in [false, true] {
        let mut office = office();
        office.put("/pass");
        let mut till = office.till("--replica default --site shop");
        wait_for("the whole copy", || till.has("/pass"));
        office.0.stop();
        for line in ["rm /price", "touch /pass --ttl 1h", "put /new v"] {
            till.sh(line);
        }
        if is_purged {
            till.sh("put /secret v");
            till.refuses("purge /secret --wait 1m", "pending on 1 of 2");
        }
        till.0.kill();
        office.start(&["up"]);
        office.sh("replicas grant shop --replica other --writable other");
        till.start(&["up"]);
        till.assert_fails(&WAIT, "has excluded writes");
        if is_purged {
            till.refuses("replicas excluded", "grant the database again");
            office.sh("replicas grant shop --replica default --read-only");
            wait_for("the rebase", || till.has("/price"));
        }
        assert_eq!(till.sh("replicas excluded").lines().count(), 3);
        till.sh("replicas excluded --discard 3");
        office.sh("replicas grant shop --replica default --writable default");
        till.put("/later");
        till.run(&WAIT);
        assert_eq!(office.keys(), ["/later", "/pass", "/price"]);
    }
}

#[test]
#[ignore = "slow"]
fn excluded_delete_holds_when_another_till_sends_its_value() {
    let mut office = office();
    let [mut first, mut second] = [(); 2].map(|()| office.till("--replica default --site shop"));
    wait_for("the tills to meet", || {
        first.sh("peers").lines().count() == 2
    });
    office.0.stop();
    first.sh("put /8/void v");
    first.sh("put /9/void v");
    wait_for("the other till", || second.has("/9/void"));
    second.0.kill();
    first.sh("rm /8/void");
    first.refuses("purge /9/void --wait 1m", "is pending");
    first.0.kill();
    office.start(&["up"]);
    office.sh("replicas grant shop --writable default:/7");
    first.start(&["up"]);
    first.run(&WAIT);
    first.0.kill();
    office.sh("replicas grant shop --writable default:/8,default:/9");
    second.start(&["up"]);
    second.run(&WAIT);
    office.sh("replicas grant shop --writable default:/8");
    first.start(&["up"]);
    first.assert_fails(&WAIT, "has excluded writes");
    assert_eq!(office.keys(), ["/9/void", "/price"]);
    assert_eq!(first.sh("replicas excluded"), r#"{"delete":"/9/void"}"#);
}

#[test]
#[ignore = "slow"]
fn restore_sets_aside_the_writes_to_a_database_that_was_revoked_before() {
    for is_removed in [false, true] {
        let mut office = office();
        office.sh("backup backup");
        let mut till = office.till("--replica default --site shop");
        till.sh("put /sale v");
        till.run(&WAIT);
        if is_removed {
            office.sh(&format!("replicas remove {} --yes", till.0.peer_id()));
        } else {
            office.sh("replicas grant shop --replica other --writable other");
        }
        wait_for("the revocation", || {
            !till.output(&["rm", "/absent"]).status.success()
        });
        till.0.stop();
        office.wipe();
        office.sh(&format!(
            "restore backup {} --keep-identity",
            office.data().display()
        ));
        office.start(&["up"]);
        till.start(&join(&office.sh("invite --replica other --site shop")));
        till.assert_fails(&WAIT, "has excluded writes");
        assert_eq!(
            till.sh("replicas excluded"),
            r#"{"put":"/sale","value":"v"}"#
        );
        office.sh("replicas grant shop --replica default --writable default");
        wait_for("the grant", || till.output(&WAIT).status.success());
        assert!(office.has("/sale"));
    }
}

#[test]
#[ignore = "slow"]
fn copy_that_has_left_the_grant_can_be_freed() {
    let office = office();
    let till = office.till("--replica default --site shop");
    till.sh("put /sale v");
    till.run(&WAIT);
    office.sh("replicas grant shop --replica other --writable other");
    wait_for("the revocation", || {
        till.sh("status").contains("databases=other")
    });
    assert!(till.has("/sale"));
    till.sh("replicas excluded --discard 0");
    assert!(!till.has("/sale"));
    office.sh("replicas grant shop --replica default --writable default");
    wait_for("a new copy", || till.has("/sale"));
}

#[test]
#[ignore = "slow"]
fn purge_is_pending_until_a_copy_outside_the_grant_is_deleted() {
    let mut office = office();
    let mut till = office.till("--replica default --site shop");
    till.run(&WAIT);
    // A member records reports at most every 2 s.
    std::thread::sleep(std::time::Duration::from_secs(5));
    office.0.stop();
    till.sh("put /unsent v");
    till.0.stop();
    office.start(&["up"]);
    office.sh("replicas grant shop --replica other --writable other");
    office.refuses("purge /price --wait 2s", "pending on 1 of 2");
    till.start(&["up"]);
    till.assert_fails(&WAIT, "has excluded writes");
    office.refuses("purge --status --wait 2s", "pending on 1 of 2");
    till.sh("replicas excluded --discard 1");
    wait_for("the purge", || {
        office.output(&["purge", "--status"]).status.success()
    });
    assert!(!till.has("/price"));
}

#[test]
#[ignore = "slow"]
fn other_shops_writes_leave_the_export_when_a_restored_fleet_regains_them() {
    let mut office = office();
    let [mut seven, mut eight] =
        [7, 8].map(|shop| office.till(&format!("--replica default --writable default:/{shop}")));
    eight.sh("put /8/gone v");
    eight.sh("put /8/pass v");
    eight.run(&WAIT);
    office.sh("backup backup");
    eight.sh("put /8/stock 9");
    eight.sh("touch /8/pass --ttl 1h");
    eight.sh("rm /8/gone");
    wait_for("the other shop's writes", || {
        seven.has("/8/stock") && !seven.has("/8/gone")
    });
    office.wipe();
    eight.sh("put /8/stock 2");
    eight.0.stop();
    seven.0.stop();
    office.sh(&format!(
        "restore backup {} --keep-identity",
        office.data().display()
    ));
    office.start(&["up"]);
    seven.start(&["up"]);
    seven.sh("put /7/a v");
    seven.run(&WAIT);
    assert_eq!(seven.sh("replicas excluded --others").lines().count(), 3);
    eight.start(&["up"]);
    wait_for("the fleet to regain them", || {
        seven.sh("replicas excluded --others").is_empty()
    });
    assert_eq!(
        [&office, &seven].map(|it| it.sh("get /8/stock")),
        ["2", "2"]
    );
}

#[test]
#[ignore = "slow"]
fn night_offline_costs_a_till_of_a_sole_member_no_snapshot() {
    let office = Host::started(&[
        "up",
        "--history-min-age-seconds",
        "1",
        "--history-interval-seconds",
        "1",
    ]);
    office.put("/price");
    let mut till = office.till("--replica default");
    till.0.stop();
    office.put("/night");
    // Long enough for the member to forget its absent peers, and to compact several times.
    std::thread::sleep(std::time::Duration::from_secs(8));
    till.start(&["up"]);
    wait_for("the night's write", || till.has("/night"));
    assert!(!till.0.log().contains("snapshot applied"));
}

#[test]
#[ignore = "slow"]
fn discarded_writes_to_revoked_partitions_are_never_sent() {
    let mut office = office();
    office.sh("db create sales --partitions 2 --partition-depth 1");
    let mut till = office.till("--replica default,sales --site shop");
    wait_for("the partitions", || {
        till.output(&["count", "--db", "sales"]).status.success()
    });
    office.0.stop();
    till.sh("put /a v --db sales");
    till.0.kill();
    office.start(&["up"]);
    office.sh("replicas grant shop --replica default --writable default");
    till.start(&["up"]);
    till.assert_fails(&WAIT, "has excluded writes");
    till.sh("replicas excluded --db sales --discard 1");
    office.sh("replicas grant shop --replica default,sales --writable default,sales");
    wait_for("the grant", || {
        till.output(&["put", "/b", "v", "--db", "sales"])
            .status
            .success()
    });
    till.run(&WAIT);
    assert_eq!(office.sh("count --db sales"), "1");
}

#[test]
#[ignore = "slow"]
fn database_outside_a_new_grant_is_revoked_without_the_state_file() {
    let office = office();
    let mut till = office.till("--replica default --site shop");
    let mut other = office.till("--site shop");
    other.sh("put /sale v");
    wait_for("the tills to meet", || {
        till.sh("peers").lines().count() == 2 && till.has("/sale")
    });
    other.0.stop();
    till.0.stop();
    till.start(&["up"]);
    for _ in 0..2 {
        till.0.stop();
        std::fs::remove_file(till.data().join("replica.state")).unwrap();
        till.spawn(&["up"]);
        assert!(!till.0.wait_exit().success() && till.0.log().contains("new replica invitation"));
        till.start(&join(&office.sh("invite --replica other --site moved")));
        till.assert_fails(&WAIT, "has excluded writes");
        assert!(!till.output(&["put", "/late", "v"]).status.success());
        assert_eq!(
            till.sh("replicas excluded"),
            r#"{"put":"/sale","value":"v"}"#
        );
    }
    till.sh("replicas excluded --discard 1");
    till.run(&WAIT);
}

#[test]
#[ignore = "slow"]
fn corrupt_file_of_an_earlier_release_is_named_and_nothing_is_lost() {
    let office = office();
    let mut till = office.till("--replica default --site shop");
    till.0.stop();
    let path = till.data().join("excluded/other.0.1");
    std::fs::create_dir_all(path.parent().unwrap()).unwrap();
    std::fs::write(&path, "corrupt").unwrap();
    till.spawn(&["up"]);
    assert!(!till.0.wait_exit().success());
    assert!(till.0.log().contains("other.0.1") && path.exists());
    std::fs::remove_file(path).unwrap();
    till.start(&["up"]);
    till.run(&WAIT);
}

#[test]
#[ignore = "slow"]
fn retry_at_another_till_counts_once_under_another_grant() {
    for (before, after) in [("default:/7", "default"), ("default", "default:/7")] {
        let mut office = office();
        let options = format!("--replica default --writable {before} --site shop");
        let [mut till, mut other] = [(); 2].map(|()| office.till(&options));
        till.run(&WAIT);
        office.0.stop();
        other.0.stop();
        till.attempt("/7/kept", 1);
        till.attempt("/7/deleted", 2);
        till.sh("compact --min-age-seconds 0 --max-bytes 0 --alone");
        till.0.kill();
        office.start(&["up"]);
        office.sh(&format!("replicas grant shop --writable {after}"));
        other.start(&["up"]);
        wait_for("the grant", || {
            let path = "/v1/databases/default/keys/absent";
            (other.0.request("DELETE", path, "").unwrap().status == 403) == (after != "default")
        });
        other.attempt("/7/kept", 1);
        other.attempt("/7/deleted", 2);
        other.sh("rm /7/deleted");
        other.run(&WAIT);
        till.start(&["up"]);
        till.run(&WAIT);
        assert_eq!(office.keys(), ["/7/kept", "/price"]);
        assert_eq!(office.sh("siblings /7/kept").lines().count(), 1);
    }
}

#[test]
fn till_refuses_a_file_outside_its_grant_before_the_upload() {
    let office = office();
    let till = office.till("--replica default --add-only default:/r");
    let send = |method: &str, path: &str| {
        let path = format!("/v1/databases/default/{path}");
        till.0.request(method, &path, "").unwrap()
    };
    assert_eq!(send("POST", "uploads/r/a").status, 200);
    assert_eq!(send("PUT", "files/r/a").status, 200);
    for (path, cause) in [
        ("uploads/other?length=30000000", "only below"),
        ("uploads/r/a", "may only add new files"),
    ] {
        let refusal = send("POST", path);
        assert!(
            refusal.status == 403 && refusal.text().contains(cause),
            "{refusal:?}"
        );
    }
}

#[test]
fn add_only_till_creates_receipts_but_cannot_change_them() {
    let mut office = office();
    let overlap = "--writable default --add-only default:/r";
    office.refuses(&format!("invite --replica default {overlap}"), "overlaps");
    let mut till =
        office.till("--replica default --add-only default:/r --writable default:/s --site shop");
    office.refuses(&format!("replicas grant shop {overlap}"), "overlaps");
    assert!(office.sh("replicas --json").contains(r#""add_only""#));
    let first = till.attempt("/r/1", 1);
    assert_eq!(till.attempt("/r/1", 1)["dot"], first["dot"]);
    for line in ["put /r/1 w", "rm /r/1", "touch /r/1 --ttl 1s"] {
        till.refuses(line, "may only add new keys");
    }
    for line in [
        "rm -r /r",
        "purge /r/1",
        "put /price 1",
        "counter add /r/sum 1",
    ] {
        till.refuses(line, r#""/r" (new keys only)"#);
    }
    let check = r#"{"ops": [{"delete": "/r/1", "seen": []}]}"#;
    let checked = till.0.request("POST", "/v1/databases/default/batch", check);
    assert_eq!(checked.unwrap().json()["ops"][0], "absent");
    till.sh("put /s/tea 1");
    till.sh("rm /s/tea");
    // A refused block would arrive under another dot.
    till.sh(&format!(
        "wait --wait 1m {}",
        first["dot"].as_str().unwrap()
    ));
    till.run(&WAIT);

    // The till does not know of this key, so only the member can protect it.
    till.0.kill();
    office.sh("put /r/2 office");
    office.0.stop();
    till.start(&["up"]);
    till.sh("put /r/2 till");
    till.sh("put /r/3 later");
    office.start(&["up"]);
    till.assert_fails(&WAIT, "has excluded writes");
    assert_eq!(
        till.sh("replicas excluded"),
        r#"{"if_absent":true,"put":"/r/2","value":"till"}"#
    );
    till.sh("replicas excluded --discard 1");
    till.run(&WAIT);
    assert_eq!(office.keys(), ["/price", "/r/1", "/r/2", "/r/3"]);
    assert_eq!(office.sh("get /r/2"), "office");
}

#[test]
#[ignore = "slow"]
fn add_only_prefix_never_becomes_writable_for_its_tills() {
    const REFUSAL: &str = "cannot become writable";
    let mut office = office();
    let mut till = office.till("--replica default --add-only default:/r --site shop");
    for rights in ["--add-only default:/other", "--read-only"] {
        office.sh(&format!("replicas grant shop {rights}"));
        office.0.kill();
        office.start(&["up"]);
        for writable in ["default", "default:/r", "default:/r/2027"] {
            office.refuses(
                &format!("replicas grant shop --writable {writable}"),
                REFUSAL,
            );
        }
    }
    office.sh("replicas grant shop --writable default:/receipts --add-only default:/r");
    wait_for("the grant", || {
        till.output(&["put", "/r/0", "paid"]).status.success()
    });

    till.0.stop();
    till.spawn(&join(&office.sh("invite --replica default")));
    assert!(!till.0.wait_exit().success());
    assert!(till.0.log().contains(REFUSAL), "{}", till.0.log());
    till.start(&["up"]);
    till.sh("put /r/1 paid");
    till.run(&WAIT);

    office.sh(&format!("replicas remove {} --yes", till.0.peer_id()));
    office.sh("replicas grant shop --writable default");
}

/// Unlike `kvdb conflicts`, this also finds a write that was applied twice.
fn assert_no_siblings(host: &Host) {
    crate::assert_one_sibling_each(&host.sh("export --siblings"));
}

#[test]
#[ignore = "slow"]
fn deletes_that_a_restore_has_lost_do_not_fail_the_wait_of_an_add_only_till() {
    let mut office = office();
    let mut till = office.till("--replica default --add-only default:/7");
    till.sh("put /7/archived v");
    till.run(&WAIT);
    office.sh("backup backup");
    till.sh("put /7/sent v");
    till.run(&WAIT);
    let delete = |office: &Host| ["rm /7/archived", "rm /price"].map(|it| office.sh(it));
    delete(&office);
    wait_for("the deletes", || till.keys() == ["/7/sent"]);
    till.sh("compact --min-age-seconds 0 --max-bytes 0 --alone");
    till.0.stop();
    office.wipe();
    office.sh(&format!(
        "restore backup {} --keep-identity",
        office.data().display()
    ));
    office.start(&["up"]);
    till.start(&["up"]);
    till.run(&WAIT);
    assert_eq!(office.keys(), ["/7/archived", "/7/sent", "/price"]);
    assert_eq!(till.sh("replicas excluded --others").lines().count(), 2);
    delete(&office);
    wait_for("the list to empty itself", || {
        till.sh("replicas excluded --others").is_empty()
    });
}
