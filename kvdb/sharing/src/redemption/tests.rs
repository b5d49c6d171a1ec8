//! The order and timing of a bearer's requests. The simulator's `groups-revocation` scenario runs them against real writers.

use crdt::VersionVector;
use kvdb_proto::internal::admission::InvitationSecret;

use super::*;
use crate::testing::member;
use crate::ticket::TicketExtension;
use crate::{IssuedTicket, Right, Roster, Voucher};

const BEARER: u8 = 9;
const UNKNOWN: Response = Response::Refused(TicketRefusal::Unknown);
const REVOKED: Response = Response::Refused(TicketRefusal::Revoked);

/// A writer's behaviour. The first writer is the issuer.
struct Script {
    /// How long each response takes; `None` if the writer is off.
    delay_ms: Option<u64>,
    to_inquiry: Response,
    to_redemption: Response,
}

fn admits(delay_ms: u64) -> Script {
    responds(
        delay_ms,
        Response::Admitted(Roster::default(), VersionVector::default()),
    )
}

fn responds(delay_ms: u64, to_redemption: Response) -> Script {
    Script {
        delay_ms: Some(delay_ms),
        to_inquiry: UNKNOWN,
        to_redemption,
    }
}

fn knows_revocation(delay_ms: u64) -> Script {
    Script {
        to_inquiry: REVOKED,
        ..responds(delay_ms, REVOKED)
    }
}

fn off() -> Script {
    Script {
        delay_ms: None,
        ..admits(0)
    }
}

fn ticket(writers: &[PeerId]) -> Ticket {
    let secret = InvitationSecret([1; 16]);
    let voucher = Voucher {
        ticket: IssuedTicket {
            id: secret.id(),
            right: Right::Write,
            expires_ms: 1,
            uses_left: None,
        },
        issued_ms: 0,
        restrictions: 0,
        digest: [0; 16],
        writers: writers[1..].iter().map(|it| (*it, Vec::new())).collect(),
        signature: [0; 64],
    };
    Ticket {
        database: "notes".parse().unwrap(),
        generation: 0,
        read_only: false,
        issuer: writers[0],
        addresses: vec!["/ip4/127.0.0.1/tcp/1".parse().unwrap()],
        group: [7; 16],
        secret,
        extension: Some(TicketExtension::Voucher(voucher)),
        charter: crate::Charter::default(),
    }
}

#[derive(Debug, PartialEq)]
struct Attempt {
    /// The writer that admitted the bearer.
    outcome: Result<usize, GroupError>,
    ended_ms: u128,
    /// The writers that were asked for admission.
    asked: Vec<usize>,
}

fn run(scripts: &[Script]) -> Attempt {
    let mut peers: Vec<_> = (1..).take(scripts.len()).map(member).collect();
    peers.sort();
    let number = |peer| peers.iter().position(|it| *it == peer).unwrap();
    let mut redemption = Redemption::new(&ticket(&peers), &member(BEARER)).unwrap();
    let mut in_flight = std::collections::BTreeMap::new();
    let mut asked = Vec::new();
    let mut now = Moment::ZERO;
    loop {
        match redemption.step(now) {
            RedemptionStep::Ask(Redeemer { peer, request, .. }) => {
                let script = &scripts[number(peer)];
                let response = if request == redemption.inquiry {
                    &script.to_inquiry
                } else {
                    asked.push(number(peer));
                    &script.to_redemption
                };
                if let Some(delay) = script.delay_ms {
                    in_flight.insert((now + Moment::from_millis(delay), peer), response.clone());
                }
            }
            RedemptionStep::Wait(until) => {
                assert!(now < until);
                now = until;
                if let Some(next) = in_flight.first_entry().filter(|it| it.key().0 <= until) {
                    let ((at, peer), response) = next.remove_entry();
                    now = at;
                    redemption.responded(peer, response, now);
                }
            }
            RedemptionStep::Done(outcome) => {
                return Attempt {
                    outcome: outcome.map(|it| number(it.by)),
                    ended_ms: now.as_millis(),
                    asked,
                };
            }
        }
    }
}

fn admitted(by: usize, ended_ms: u128, asked: &[usize]) -> Attempt {
    Attempt {
        outcome: Ok(by),
        ended_ms,
        asked: asked.to_vec(),
    }
}

#[test]
fn no_writer_is_asked_for_admission_if_a_slower_one_knows_of_the_revocation() {
    for scripts in [
        [knows_revocation(3_000), admits(0), off()],
        [admits(0), admits(0), knows_revocation(3_000)],
        // The bearer's own link is slow.
        [admits(5_000), knows_revocation(8_000), off()],
    ] {
        let attempt = run(&scripts);
        assert_eq!(attempt.outcome, Err(TicketRefusal::Revoked.into()));
        assert!(attempt.asked.is_empty());
    }
}

#[test]
fn issuer_admits_as_soon_as_all_writers_have_responded() {
    assert_eq!(run(&[admits(10)]), admitted(0, 10, &[0]));
    assert_eq!(run(&[admits(900), admits(10)]), admitted(0, 1_800, &[0]));
}

#[test]
fn silent_writer_delays_the_admission_by_three_seconds() {
    assert_eq!(run(&[admits(10), off()]), admitted(0, 3_020, &[0]));
    assert_eq!(run(&[off(), admits(10), off()]), admitted(1, 3_020, &[1]));
    let too_late = knows_revocation(3_500);
    assert_eq!(run(&[too_late, admits(10)]), admitted(1, 3_020, &[1]));
}

#[test]
fn next_writer_is_asked_if_one_abstains_or_is_slow() {
    let abstains = responds(10, Response::Unknown);
    let attempt = run(&[off(), abstains, admits(10)]);
    assert_eq!(attempt, admitted(2, 3_030, &[1, 2]));
    let attempt = run(&[admits(4_000), admits(2_000), admits(2_000)]);
    assert_eq!(attempt, admitted(0, 8_000, &[0, 1]));
}

#[test]
fn issuer_that_refuses_or_cannot_admit_ends_the_attempt() {
    let void = run(&[responds(2_000, UNKNOWN), admits(0)]);
    assert_eq!(void.outcome, Err(TicketRefusal::Unknown.into()));
    let unavailable = run(&[responds(2_000, Response::Unavailable), admits(0)]);
    let error = unavailable.outcome.unwrap_err().to_string();
    assert!(error.contains("cannot open its copy of notes"), "{error}");
    assert_eq!([void.asked, unavailable.asked], [[0], [0]]);
}

#[test]
fn attempt_times_out_with_the_last_cause() {
    for (other, cause) in [
        (off(), "cannot reach"),
        (responds(0, Response::Unknown), "start the issuer"),
    ] {
        let attempt = run(&[off(), other]);
        let error = attempt.outcome.unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
        assert_eq!(attempt.ended_ms, REDEEM_TIMEOUT.as_millis());
    }
}
