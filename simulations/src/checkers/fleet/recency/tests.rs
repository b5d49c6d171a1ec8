//! Hand-written histories of one key. Write `n` has the value `n` and the dot `n`.

use bytes::Bytes;
use crdt::{LocalOp, ReplicaId, Terms};
use hoarder_proto::{Durability, PeerId};

use super::*;
use crate::time::Time;

fn key() -> Key {
    Key::parse("/keys/1").unwrap()
}

fn dot(seq: u64) -> Dot {
    Dot {
        replica: ReplicaId([9; 16]),
        seq,
    }
}

fn call(number: u64, change: Option<Change>) -> Asked {
    let request = crate::fleet::request(number);
    let ops = change
        .map(|change| LocalOp::new(key(), change))
        .into_iter()
        .collect();
    Asked {
        number,
        client: 0,
        request,
        name: 0,
        ops,
        durability: None,
        conditional: false,
        read: None,
        stale: false,
    }
}

fn put(number: u64) -> Asked {
    call(
        number,
        Some(Change::Put {
            value: number.to_string().into(),
            expiry: None,
        }),
    )
}

fn put_if(number: u64, condition: Condition) -> Asked {
    let mut asked = put(number);
    asked.ops[0].terms = Some(Box::new(Terms {
        condition: Some(condition),
        seen: None,
    }));
    asked
}

fn delete(number: u64) -> Asked {
    call(number, Some(Change::Tombstone))
}

impl Recency {
    /// A history in which each write is confirmed before the next starts.
    fn after(writes: &[Asked]) -> Self {
        let mut history = Self::default();
        for write in writes {
            history.start(write).confirm(write).unwrap();
        }
        history
    }

    fn start(&mut self, asked: &Asked) -> &mut Self {
        let seen = FleetObservation::Asked {
            node: 0,
            database: DatabaseId([7; 32]),
            asked,
        };
        self.seen(&Observation::Fleet(&seen), &Model::default())
            .unwrap();
        self
    }

    fn end(&mut self, asked: &Asked, code: Code, dot: Option<Dot>, payload: Bytes) -> Verdict {
        let answer = &Answer {
            dot,
            ..Answer::plain(PeerId::random(), payload)
        };
        let seen = FleetObservation::Answered {
            node: 0,
            asked,
            since: Time::ZERO,
            code,
            answer,
        };
        self.seen(&Observation::Fleet(&seen), &Model::default())
    }

    fn confirm(&mut self, asked: &Asked) -> Verdict {
        self.end(asked, Code::Done, Some(dot(asked.number)), Bytes::new())
    }

    /// Asserts which results a get and a list may return.
    #[track_caller]
    fn assert_reads(&mut self, allowed: &[&[u64]], forbidden: &[&[u64]]) {
        for path in ["/keys/1", "/keys"] {
            for result in allowed.iter().chain(forbidden) {
                let asked = Asked {
                    read: Key::parse(path).ok(),
                    ..call(99, None)
                };
                let version = |number: &u64| Version {
                    key: key(),
                    dot: dot(*number),
                    hides_siblings: false,
                    value: number.to_string().into(),
                };
                let payload = listing::encode(&result.iter().map(version).collect::<Vec<_>>());
                let verdict = self.start(&asked).end(&asked, Code::Done, None, payload);
                assert_eq!(
                    verdict.is_ok(),
                    allowed.contains(result),
                    "{path} returns {result:?}: {verdict:?}"
                );
            }
        }
    }
}

#[test]
fn overwrite_leaves_exactly_the_new_value() {
    Recency::after(&[put(1), put(2)]).assert_reads(&[&[2]], &[&[], &[1], &[2, 1], &[2, 3]]);
}

#[test]
fn concurrent_puts_may_become_siblings() {
    let mut history = Recency::default();
    history
        .start(&put(1))
        .start(&put(2))
        .confirm(&put(1))
        .unwrap();
    history.confirm(&put(2)).unwrap();
    history.assert_reads(&[&[1], &[2], &[1, 2]], &[&[]]);
}

#[test]
fn pending_and_weak_writes_need_not_be_observed() {
    Recency::after(&[put(1)])
        .start(&delete(2))
        .assert_reads(&[&[1], &[]], &[]);
    let weak = Asked {
        durability: Some(Durability::Local),
        ..put(2)
    };
    Recency::after(&[put(1), weak]).assert_reads(&[&[1], &[2], &[1, 2]], &[&[]]);
}

#[test]
fn delete_removes_earlier_puts_only() {
    Recency::after(&[put(1), delete(2)]).assert_reads(&[&[]], &[&[1]]);
    Recency::after(&[put(1), delete(2), put(3)]).assert_reads(&[&[3]], &[&[]]);
    let found_nothing =
        Recency::after(&[put(1)])
            .start(&delete(2))
            .end(&delete(2), Code::Done, None, Bytes::new());
    assert!(
        found_nothing
            .unwrap_err()
            .contains("misses the confirmed put #1")
    );
}

#[test]
fn expiry_removes_earlier_puts_only() {
    let value = "2".into();
    let expiry = crdt::Expiry::at_unix_ms(1);
    let expiring = call(2, Some(Change::Put { value, expiry }));
    Recency::after(&[put(1), expiring.clone()]).assert_reads(&[&[], &[2]], &[&[1]]);
    Recency::after(&[expiring, put(3)]).assert_reads(&[&[3]], &[&[]]);
}

#[test]
fn conditions_observe_the_latest_confirmed_write() {
    for (winner, allowed) in [(None, false), (Some(dot(1)), false), (Some(dot(2)), true)] {
        let asked = put_if(3, winner.map_or(Condition::IfAbsent, Condition::IfMatch));
        assert_eq!(
            Recency::after(&[put(1), put(2)])
                .start(&asked)
                .confirm(&asked)
                .is_ok(),
            allowed
        );

        let asked = put_if(3, Condition::IfMatch(dot(9)));
        let refusal = Refusal::Write(WriteRefusal::Condition {
            key: key(),
            current: winner,
        })
        .encode();
        assert_eq!(
            Recency::after(&[put(1), put(2)])
                .start(&asked)
                .end(&asked, Code::Refused, None, refusal)
                .is_ok(),
            allowed
        );
    }
}

#[test]
fn if_match_also_replaces_the_put_that_lost() {
    let mut history = Recency::default();
    let update = put_if(3, Condition::IfMatch(dot(2)));
    history.start(&put(1)).start(&put(2));
    for write in [put(1), put(2)] {
        history.confirm(&write).unwrap();
    }
    history.start(&update).confirm(&update).unwrap();
    history.assert_reads(&[&[3]], &[&[3, 1], &[3, 2], &[1]]);
}

#[test]
fn if_match_replaces_what_an_earlier_put_has_replaced() {
    let writes = [
        put(1),
        put(2),
        put_if(3, Condition::IfMatch(dot(2))),
        put(4),
    ];
    Recency::after(&writes[..3]).assert_reads(&[&[3]], &[&[3, 1]]);
    Recency::after(&writes).assert_reads(&[&[4]], &[&[4, 3]]);
}
