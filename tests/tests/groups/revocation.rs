//! A revocation that only one of a ticket's writers knows.

use std::time::Duration;

use super::*;

#[test]
fn revoked_ticket_admits_nobody_although_its_issuer_is_slower_than_a_writer_that_missed_it() {
    let [a, mut b, c] = peers(["a", "b", "c"]);
    form(&[&a, &b]);
    let ticket = ok(&a, "share notes");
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
