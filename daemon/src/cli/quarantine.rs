//! `quarantine` and `known-peers`

use std::io::Write as _;
use std::time::{SystemTime, UNIX_EPOCH};

use kvdb::DatabaseName;
use kvdb_client::{Client, Method, encode, read_json};
use serde_json::Value;

use super::args::{KnownPeersArgs, QuarantineArgs};
use super::failure::{Exit, Failure};

/// `kvdb quarantine`
pub(super) fn quarantine(args: &QuarantineArgs) -> Result<(), Failure> {
    if args.forget.is_some() || args.all {
        args.server.one()?;
    }
    let client = args.server.client()?;
    let path = path(&args.name, "quarantine");
    match (&args.forget, args.all) {
        (Some(cid), _) => forget(&client, &format!("{path}?cid={}", encode(cid))),
        (None, true) => forget(&client, &format!("{path}?all=true")),
        (None, false) => show(&client.get_json::<Value>(&path)?, "blocks", args.json, line),
    }
}

/// `kvdb known-peers`
pub(super) fn known_peers(args: &KnownPeersArgs) -> Result<(), Failure> {
    if args.forget.is_some() {
        args.server.one()?;
    }
    let client = args.server.client()?;
    let path = path(&args.name, "known-peers");
    if let Some(peer) = &args.forget {
        return forget(&client, &format!("{path}?peer={}", encode(peer)));
    }
    let line = |peer: &Value| {
        format!(
            "{} lacks={}",
            word(peer, "peer_id"),
            word(peer, "lacks_blocks")
        )
    };
    show(&client.get_json::<Value>(&path)?, "peers", args.json, line)
}

fn path(name: &DatabaseName, what: &str) -> String {
    format!("/v1/databases/{name}/{what}")
}

fn forget(client: &Client, path: &str) -> Result<(), Failure> {
    let done: Value = read_json(client.send(Method::DELETE, path, "", &[])?, false)?;
    let forgotten = word(&done, "forgotten");
    if matches!(forgotten.as_str(), "0" | "false") {
        return Err(Failure::new(
            Exit::Absent,
            "there was nothing to forget".to_owned(),
        ));
    }
    writeln!(std::io::stdout(), "forgotten={forgotten}").map_err(|error| Failure::output(&error))
}

fn show(
    document: &Value,
    field: &str,
    json: bool,
    line: impl Fn(&Value) -> String,
) -> Result<(), Failure> {
    let items = document
        .get(field)
        .and_then(Value::as_array)
        .into_iter()
        .flatten();
    let text = if json {
        format!("{document}\n")
    } else {
        items.map(|item| line(item) + "\n").collect()
    };
    std::io::stdout()
        .write_all(text.as_bytes())
        .map_err(|error| Failure::output(&error))
}

/// One block: its address and name, for how long it has been here, and why it is not merged.
fn line(block: &Value) -> String {
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_millis();
    let since = block
        .get("since_unix_ms")
        .and_then(Value::as_u64)
        .unwrap_or(0);
    let seconds = now.saturating_sub(since.into()) / 1_000;
    let why = match word(block, "reason").as_str() {
        "waits" => format!("waits for {}", word(block, "missing")),
        "second_of_its_name" => format!("second of its name, kept is {}", word(block, "kept")),
        "link_differs" => format!(
            "named as a parent by {}, kept is {}",
            word(block, "by"),
            word(block, "kept")
        ),
        other => other.to_owned(),
    };
    format!(
        "{} {} seconds={seconds} {why}",
        word(block, "cid"),
        word(block, "dot")
    )
}

fn word(value: &Value, field: &str) -> String {
    value
        .get(field)
        .map(|value| {
            value
                .as_str()
                .map_or_else(|| value.to_string(), str::to_owned)
        })
        .unwrap_or_default()
}
