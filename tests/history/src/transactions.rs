//! Redis transactions that move one value between two keys, and reads of both keys, which must find it exactly once.

use harness::redis::Connection;

use crate::record::{Call, Op, Outcome};

/// The start of both keys, and the name under which their calls are recorded.
pub(crate) const KEYS: &str = "/transactions";
/// Keys between the two in a read, so that no single page of a `get-many` could hold both.
const FILLERS: usize = 600;

/// Sends [`Op::Move`] or [`Op::Count`].
pub(crate) fn send(address: &str, op: &Op) -> Outcome {
    let key = |name: &str| format!("{}/{name}", &KEYS[1..]);
    let commands = if let Op::Move(forward) = op {
        let [from, to] = if *forward { ["a", "z"] } else { ["z", "a"] }.map(key);
        let delete = format!("DEL {from}");
        let set = format!("SET {to} token");
        vec!["MULTI".into(), delete, set, "EXEC".into()]
    } else {
        let fillers: Vec<_> = (0..FILLERS).map(|n| key(&format!("m{n}"))).collect();
        let first = key("a");
        let last = key("z");
        vec![format!("MGET {first} {last} {}", fillers.join(" "))]
    };
    let reply = Connection::open(address).and_then(|mut connection| {
        let mut commands = commands.iter();
        commands.try_fold(String::new(), |_, command| connection.call(command))
    });
    match reply {
        Ok(reply) if reply.starts_with('[') => {
            Outcome::Replied(Some(reply.matches("token").count() as u64))
        }
        Ok(error) => Outcome::Unknown(error),
        Err(error) => Outcome::Unknown(error.to_string()),
    }
}

/// The reads that found the value twice, or not at all although a move had been confirmed.
pub(crate) fn torn_reads<'a>(calls: &[&'a Call]) -> Vec<&'a Call> {
    let is_move = |call: &&&Call| matches!(call.op, Op::Move(_)) && !call.failed();
    let exists = calls.iter().find(is_move).map(|call| call.end);
    let is_torn = |call: &&Call| match (&call.op, &call.outcome) {
        (Op::Count, Outcome::Replied(Some(0))) => exists.is_some_and(|at| at < call.start),
        (Op::Count, Outcome::Replied(Some(count))) => *count > 1,
        _ => false,
    };
    calls.iter().copied().filter(is_torn).collect()
}
