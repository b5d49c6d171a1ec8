//! Counters on edge replicas.

use harness::wait_for;

use super::{Host, join};
use crate::support::copy_dir;

const WAIT: [&str; 3] = ["wait", "--wait", "1m"];

impl Host {
    /// Adds to the stock under a fixed request id, and returns the outcome.
    fn add(&self, amount: i64, request: u8) -> String {
        let amount = amount.to_string();
        let request = format!("{request:032x}");
        let add = [
            "counter",
            "add",
            "/stock/tea",
            &amount,
            "--json",
            "--request",
            &request,
        ];
        let written: serde_json::Value = self.run(&add).parse().unwrap();
        written["op"].as_str().unwrap().to_owned()
    }

    fn stock(&self) -> String {
        self.run(&["counter", "get", "/stock/tea"])
    }

    fn wait_stock(&self, expected: &str) {
        wait_for(&format!("a stock of {expected}"), || {
            let found = self.output(&["counter", "get", "/stock/tea"]).stdout;
            let found = String::from_utf8(found).unwrap();
            (found.trim() == expected).then_some(()).ok_or(found)
        });
    }

    fn invite_till(&self, writable: &str) -> String {
        self.run(&["invite", "--replica", "default", "--writable", writable])
    }
}

fn office_and_tills<const N: usize>(writable: &str) -> (Host, [Host; N]) {
    let office = Host::started(&["up"]);
    office.add(97, 0);
    // Earlier runs, so that a till needs the marker to recognize a retry.
    for run in 0..8 {
        office.run(&[
            "put",
            &format!("/stock/tea/count-0000{run}00000000000"),
            "0",
        ]);
    }
    let tills = [(); N].map(|()| Host::started(&join(&office.invite_till(writable))));
    for till in &tills {
        till.wait_stock("97");
    }
    (office, tills)
}

#[test]
fn offline_tills_that_sell_5_and_3_of_97_end_at_89() {
    let (mut office, mut tills) = office_and_tills::<2>("default:/stock");
    office.0.stop();
    assert_eq!([tills[0].add(-5, 1), tills[1].add(-3, 2)], ["put"; 2]);
    tills[0].0.kill();
    tills[0].start(&["up"]);
    assert_eq!(tills[0].add(-5, 1), "repeated");
    assert_eq!([tills[0].stock(), tills[1].stock()], ["92", "94"]);
    tills[0].assert_fails(&["counter", "add", "/cash", "1"], r#"only below "/stock""#);
    let path = "/v1/databases/default/counters/cash";
    let refused = tills[0].0.request("POST", path, r#"{"add":1}"#);
    assert_eq!(refused.unwrap().status, 403);
    office.start(&["up"]);
    for host in tills.iter().chain([&office]) {
        host.wait_stock("89");
    }
}

#[test]
fn restored_till_keeps_the_sales_that_it_had_delivered() {
    let (office, [mut till]) = office_and_tills("default:/stock");
    till.add(-1, 1);
    till.run(&["backup", "backup"]);
    till.add(-2, 2);
    till.run(&WAIT);
    till.wipe();
    let data = till.data();
    till.run(&[
        "restore",
        "backup",
        data.to_str().unwrap(),
        "--keep-identity",
    ]);
    till.start(&join(&office.invite_till("default:/stock")));
    // This sale may come before or after the lost one has returned.
    till.add(-4, 3);
    till.run(&WAIT);
    assert_eq!(office.stock(), "90");
    till.wait_stock("90");
    assert_eq!([till.add(-1, 1), till.add(-2, 2)], ["repeated"; 2]);
    assert_eq!(till.stock(), "90");
}

#[test]
fn till_that_sells_offline_from_an_old_disk_image_loses_nothing() {
    let (mut office, [mut till]) = office_and_tills("default:/stock");
    let image = till.0.path("image");
    till.add(-1, 1);
    till.0.kill();
    copy_dir(&till.data(), &image);
    till.start(&["up"]);
    till.add(-2, 2);
    till.run(&WAIT);
    till.wipe();
    office.0.stop();
    copy_dir(&image, &till.data());
    till.start(&["up"]);
    till.add(-4, 3);
    assert_eq!(till.stock(), "92");
    office.start(&["up"]);
    for host in [&office, &till] {
        host.wait_stock("90");
    }
}

#[test]
fn rebase_neither_loses_nor_repeats_a_sale() {
    let (mut office, [mut till]) = office_and_tills("default");
    let peer = till.0.peer_id();
    office.0.stop();
    till.put("/excluded");
    till.add(-1, 1);
    till.add(-2, 2);
    till.0.kill();
    office.start(&["up"]);
    office.run(&["replicas", "grant", &peer, "--writable", "default:/stock"]);
    till.start(&["up"]);
    office.wait_stock("94");
    till.assert_fails(&WAIT, "has excluded writes");
    assert_eq!([till.add(-1, 1), till.add(-2, 2)], ["repeated"; 2]);
    till.add(-4, 3);
    office.wait_stock("90");
}

#[test]
#[ignore = "slow"]
fn imports_from_two_tills_of_a_site_do_not_set_the_stock_back() {
    for grant in [&["--read-only"][..], &["--replica", "other"]] {
        let mut office = Host::started(&["up"]);
        office.add(97, 0);
        let invite = ["invite", "--replica", "default", "--site", "shop"];
        let mut tills = [(); 2].map(|()| Host::started(&join(&office.run(&invite))));
        wait_for("the tills to meet", || {
            tills[0].run(&["peers"]).lines().count() == 2
        });
        tills[0].wait_stock("97");
        office.0.stop();
        tills[0].add(-5, 1);
        tills[1].wait_stock("92");
        tills[1].put("/excluded");
        tills[1].0.kill();
        tills[0].add(-3, 2);
        tills[0].0.kill();
        office.start(&["up"]);
        office.run(&[&["replicas", "grant", "shop"], grant].concat());
        for till in &mut tills {
            till.start(&["up"]);
            till.assert_fails(&WAIT, "has excluded writes");
            let ops = till.run(&["replicas", "excluded"]).replace('\n', ",");
            let imported = office.0.request(
                "POST",
                "/v1/databases/default/batch",
                format!(r#"{{"ops":[{ops}]}}"#),
            );
            assert_eq!(imported.unwrap().status, 200);
            assert_eq!(office.stock(), "89");
        }
        let others = tills[1].run(&["replicas", "excluded", "--others"]);
        assert!(others.contains(r#""value":"-5""#), "{others}");
    }
}

#[test]
fn office_and_till_refuse_an_add_that_the_other_has_counted() {
    for writable in ["default", "default:/stock"] {
        let (office, [till]) = office_and_tills(writable);
        till.add(-5, 1);
        till.run(&WAIT);
        for (host, request) in [(&till, 0), (&office, 1)] {
            let request = format!("{request:032x}");
            let add = ["counter", "add", "/stock/tea", "1", "--request", &request];
            host.assert_fails(&add, "already applied");
            assert_eq!(host.stock(), "92");
        }
    }
}
