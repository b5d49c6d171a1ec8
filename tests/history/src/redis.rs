//! Redis commands on integers, and the check that they are linearizable.

use harness::redis::Connection;
use rand::RngExt as _;
use rand::rngs::StdRng;
use todc_utils::{Action, History, Specification, WGLChecker};

use crate::record::{Call, Command, Op, Outcome, Time};

/// Part of every key that Redis commands write.
pub(crate) const KEYS: &str = "/redis/";

const SCRIPT: &str = "local\tcall,key,spare=redis.call,KEYS[1],KEYS[2];\
    call('hset',spare,'n',call('get',key)or'0');call('set',spare,call('hincrby',spare,'n',1));\
    call('rename',spare,key);return(call('get',key))";

pub(crate) fn choose(request: u64, random: &mut StdRng) -> Command {
    // Increments never reach another request's value.
    let value = request * 1_000;
    match random.random_range(0..14) {
        0 => Command::Set(value),
        1..3 => Command::GetDel,
        3..6 => Command::SetNx(value),
        6..8 => Command::Script,
        8..11 => Command::Watch,
        _ => Command::Incr,
    }
}

pub(crate) fn send(address: &str, path: &str, command: Command) -> Outcome {
    let key = &path[1..];
    let reply = match Connection::open(address) {
        Ok(mut connection) => match command {
            Command::Incr => connection.call(&format!("INCR {key}")),
            Command::Set(value) => connection.call(&format!("SET {key} {value}")),
            Command::SetNx(value) => connection.call(&format!("SET {key} {value} NX")),
            Command::GetDel => connection.call(&format!("GETDEL {key}")),
            Command::Script => connection.call(&format!("EVAL {SCRIPT} 2 {key} {key}-spare")),
            Command::Watch => watched_increment(&mut connection, key),
        },
        Err(error) => return Outcome::Failed(error.to_string()),
    };
    match reply.as_deref() {
        Err(error) => Outcome::Unknown(error.to_string()),
        Ok(error) if error.starts_with("-UNCONFIRMED") => Outcome::Unknown(error.into()),
        Ok(error) if error.starts_with('-') => Outcome::Failed(error.into()),
        Ok("nil") => Outcome::Replied(None),
        Ok("+OK") => Outcome::Replied(Some(1)),
        Ok(number) => Outcome::Replied(Some(number.trim_start_matches(':').parse().unwrap())),
    }
}

/// Ignores the reply to `WATCH`, as some clients do.
fn watched_increment(connection: &mut Connection, key: &str) -> std::io::Result<String> {
    connection.call(&format!("WATCH {key}"))?;
    let new = match connection.call(&format!("GET {key}"))?.as_str() {
        "nil" => 1,
        error if error.starts_with('-') => return Ok(error.into()),
        old => old.parse::<u64>().unwrap() + 1,
    };
    connection.call("MULTI")?;
    connection.call(&format!("SET {key} {new}"))?;
    Ok(match connection.call("EXEC")?.as_str() {
        "[+OK]" => new.to_string(),
        other => other.into(),
    })
}

struct Integer;

impl Specification for Integer {
    type State = Option<u64>;
    /// A command and its outcome, which is a reply or unknown.
    type Operation = (Command, Outcome);

    fn init() -> Self::State {
        None
    }

    fn apply((command, outcome): &Self::Operation, state: &Self::State) -> (bool, Self::State) {
        let incremented = Some(state.unwrap_or(0) + 1);
        let (reply, next) = match *command {
            // An aborted transaction has no effect.
            Command::Watch if matches!(outcome, Outcome::Replied(None)) => (None, *state),
            Command::Incr | Command::Script | Command::Watch => (incremented, incremented),
            Command::SetNx(_) if state.is_some() => (None, *state),
            Command::Set(value) | Command::SetNx(value) => (Some(1), Some(value)),
            Command::GetDel => (*state, None),
        };
        (
            !matches!(outcome, Outcome::Replied(got) if *got != reply),
            next,
        )
    }
}

/// The last call of the shortest prefix that is not linearizable.
pub(crate) fn first_failure<'a>(calls: &[&'a Call]) -> Option<&'a Call> {
    let holds = |call: &&Call| is_linearizable(calls, call.end);
    calls.last().filter(|last| !holds(last))?;
    calls.get(calls.partition_point(holds)).copied()
}

/// A call without a reply never ends. It can thus take effect after all others, which is the same as never.
fn is_linearizable(calls: &[&Call], until: Time) -> bool {
    let mut actions = Vec::new();
    for (process, call) in calls.iter().filter(|call| call.start <= until).enumerate() {
        let (operation, end) = match (&call.op, &call.outcome) {
            (Op::Redis(command), Outcome::Replied(_)) if call.end <= until => {
                ((*command, call.outcome.clone()), call.end)
            }
            (Op::Redis(command), Outcome::Replied(_) | Outcome::Unknown(_)) => {
                ((*command, Outcome::Unknown(String::new())), Time::MAX)
            }
            _ => continue,
        };
        actions.push(((call.start, 0), (process, Action::Call(operation.clone()))));
        actions.push(((end, 1), (process, Action::Response(operation))));
    }
    actions.sort_by_key(|(order, _)| *order);
    let actions: Vec<_> = actions.into_iter().map(|(_, action)| action).collect();
    actions.is_empty() || WGLChecker::<Integer>::is_linearizable(History::from_actions(actions))
}
