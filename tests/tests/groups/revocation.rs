//! A revocation that only one of the writers in a ticket of release 0.8.0 knows.

use std::time::Duration;

use super::*;

#[test]
fn revoked_ticket_admits_nobody_although_its_issuer_is_slower_than_a_writer_that_missed_it() {
    let [mut a, mut b, c] = peers(["a", "b", "c"]);
    ownerless::found(&mut a, "notes");
    form(&[&a, &b]);
    let ticket = ownerless::ticket(&mut a, "notes", Right::Write);
    b.stop();
    ok(&a, &format!("tickets notes --revoke {ticket}"));
    a.freeze();
    start(&mut b);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            // Long enough for `b` to respond first, and well within the 3 s that the bearer waits.
            std::thread::sleep(Duration::from_millis(1_200));
            a.resume();
        });
        fails(&c, &format!("subscribe {ticket}"), 2, "was revoked");
    });
    let listed = subscription(&b)["subscribers"].to_string();
    assert!(listed.contains(&a.peer_id()), "{listed}");
    assert!(!listed.contains(&c.peer_id()), "{listed}");
}
