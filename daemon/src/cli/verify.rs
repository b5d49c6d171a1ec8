//! `verify`.

use std::io::Write as _;
use std::path::Path;

use kvdb::store::{DatabaseRecord, RocksStore};
use kvdb::{StoreOptions, Verified};
use kvdb_client::encode;
use serde_json::Value;

use super::args::VerifyArgs;
use super::failure::{Exit, Failure};
use super::node::{catalogue, word};
use crate::problem::Code;

/// `kvdb verify`
pub(super) fn verify(args: &VerifyArgs) -> Result<(), Failure> {
    if args.repair {
        return repair(args);
    }
    let reports = match &args.data_dir {
        Some(dir) => offline(dir, args)?,
        None => online(args)?,
    };
    let mut stdout = std::io::stdout().lock();
    for (name, failure) in reports
        .iter()
        .filter_map(|(name, report)| Some((name, report.as_ref().err()?)))
    {
        writeln!(stdout, "database {name} NOT VERIFIED: {}", failure.message)
            .map_err(|error| Failure::output(&error))?;
    }
    let (reports, failed): (Reports, Vec<_>) =
        reports.into_iter().partition(|(_, report)| report.is_ok());
    let failed = failed.into_iter().find_map(|(_, report)| report.err());
    let reports: Vec<(String, Report)> = reports
        .into_iter()
        .filter_map(|(name, report)| Some((name, report.ok()?)))
        .collect();
    for (name, report) in &reports {
        let sound = report.damages.is_empty();
        let verdict = if sound { "sound" } else { "DAMAGED" };
        let Report {
            keys,
            siblings,
            blocks,
            ..
        } = report;
        let line = writeln!(
            stdout,
            "database {name} keys={keys} values={siblings} blocks={blocks} {verdict}"
        );
        line.map_err(|error| Failure::output(&error))?;
        for damage in &report.damages {
            writeln!(stdout, "  {damage}").map_err(|error| Failure::output(&error))?;
        }
        if report.more > 0 {
            writeln!(stdout, "  and {} more", report.more)
                .map_err(|error| Failure::output(&error))?;
        }
        for line in report.compared.iter().flat_map(differences) {
            writeln!(stdout, "  {line}").map_err(|error| Failure::output(&error))?;
        }
    }
    if let Some((name, _)) = reports.iter().find(|(_, report)| {
        report
            .compared
            .as_ref()
            .is_some_and(|found| !is_equal(found))
    }) {
        return Err(Failure::new(
            Exit::Absent,
            format!("database {name} does not match the peer's replica"),
        ));
    }
    match reports
        .iter()
        .filter(|(_, report)| !report.damages.is_empty())
        .count()
    {
        0 => failed.map_or(Ok(()), Err),
        damaged => Err(Failure::new(
            Exit::Absent,
            format!("{damaged} of {} databases are corrupt", reports.len()),
        )),
    }
}

/// What was found in each database, or why nobody knows.
type Reports = Vec<(String, Result<Report, Failure>)>;

struct Report {
    keys: u64,
    siblings: u64,
    blocks: u64,
    damages: Vec<String>,
    more: u64,
    /// What a comparison with a peer has found.
    compared: Option<Value>,
}

fn is_equal(compared: &Value) -> bool {
    compared
        .get("equal")
        .and_then(Value::as_bool)
        .unwrap_or(false)
}

/// What a comparison has found, a line for each key.
fn differences(compared: &Value) -> Vec<String> {
    let text = |value: &Value, field: &str| {
        value
            .get(field)
            .and_then(Value::as_str)
            .unwrap_or_default()
            .to_owned()
    };
    let list = |field: &str| {
        compared
            .get(field)
            .and_then(Value::as_array)
            .cloned()
            .unwrap_or_default()
    };
    let (peer, state) = (text(compared, "peer_id"), text(compared, "state"));
    let verdict = if is_equal(compared) {
        "equal".to_owned()
    } else {
        format!("NOT EQUAL, {state}")
    };
    let mut lines = vec![format!("compared with {peer}: {verdict}")];
    lines.extend(
        list("keys")
            .iter()
            .map(|key| format!("{} differs, at {}", text(key, "key"), text(key, "at"))),
    );
    lines.extend(
        list("two_blocks")
            .iter()
            .filter_map(Value::as_str)
            .map(|dot| format!("two blocks bear the name {dot}")),
    );
    match compared.get("more").and_then(Value::as_u64).unwrap_or(0) {
        0 => {}
        more => lines.push(format!("and {more} more keys")),
    }
    lines
}

/// `kvdb verify --repair`
fn repair(args: &VerifyArgs) -> Result<(), Failure> {
    // Both are required by the arguments.
    let (Some(name), Some(from)) = (&args.db, &args.from) else {
        return Err(Failure::bad_input("--repair requires --db and --from"));
    };
    let path = format!(
        "/v1/databases/{name}/repair?from={}&lose={}",
        encode(from),
        args.lose
    );
    let done: Value = args.server.work_client()?.post_json(&path, &Value::Null)?;
    let word = |field: &str| {
        done.get(field).map(|value| {
            value
                .as_str()
                .map_or_else(|| value.to_string(), str::to_owned)
        })
    };
    let (keys, path) = (
        word("saved_keys").unwrap_or_default(),
        word("saved_to").unwrap_or_default(),
    );
    let done = if done.get("begun_anew").is_some() {
        "begun anew, and is coming"
    } else {
        "repaired"
    };
    let line = format!(
        "database {name} {done} from {from}; values of {keys} keys that went were saved to {path}"
    );
    writeln!(std::io::stdout(), "{line}").map_err(|error| Failure::output(&error))
}

impl From<Verified> for Report {
    fn from(verified: Verified) -> Self {
        let Verified {
            keys,
            siblings,
            blocks,
            damages,
            more,
        } = verified;
        Self {
            keys,
            siblings,
            blocks,
            damages: damages.iter().map(ToString::to_string).collect(),
            more,
            compared: None,
        }
    }
}

/// Without a node: the directory must not be in use.
fn offline(dir: &Path, args: &VerifyArgs) -> Result<Reports, Failure> {
    let path = dir.join("store");
    if !path.join("kvdb.format").exists() {
        return Err(Failure::bad_input(format!(
            "no store at {}; check --data-dir",
            path.display()
        )));
    }
    let store =
        RocksStore::open_read_only(&path, &StoreOptions::default()).map_err(Failure::bad_input)?;
    let wanted = |record: &DatabaseRecord| args.db.as_ref().is_none_or(|name| *name == record.name);
    let records: Vec<DatabaseRecord> = store
        .databases()
        .map_err(Failure::bad_input)?
        .into_iter()
        .filter(wanted)
        .collect();
    if let (Some(name), true) = (&args.db, records.is_empty()) {
        return Err(Failure::new(
            Exit::Absent,
            format!("there is no database {name}"),
        ));
    }
    let verify = |record: DatabaseRecord| {
        (
            record.name.to_string(),
            store
                .verify(&record.id)
                .map(Report::from)
                .map_err(Failure::bad_input),
        )
    };
    Ok(records.into_iter().map(verify).collect())
}

fn online(args: &VerifyArgs) -> Result<Reports, Failure> {
    let client = args.server.work_client()?;
    let names: Vec<String> = match &args.db {
        Some(name) => vec![name.to_string()],
        None => catalogue(&client)?
            .iter()
            .map(|database| word(database, "name"))
            .collect(),
    };
    let verify = |name: &str| {
        let from = args
            .from
            .as_ref()
            .map(|from| format!("?from={}", encode(from)))
            .unwrap_or_default();
        let report: Value = client.get_json(&format!("/v1/databases/{name}/verify{from}"))?;
        let number = |field: &str| report.get(field).and_then(Value::as_u64).unwrap_or(0);
        let damages = report
            .get("damages")
            .and_then(Value::as_array)
            .into_iter()
            .flatten();
        let damages = damages
            .filter_map(|damage| damage.as_str().map(str::to_owned))
            .collect();
        let (keys, siblings, blocks, more) = (
            number("keys"),
            number("values"),
            number("blocks"),
            number("more"),
        );
        let compared = report.get("compared").cloned();
        Ok(Report {
            keys,
            siblings,
            blocks,
            damages,
            more,
            compared,
        })
    };
    let reports = names
        .into_iter()
        .map(|name| (verify(&name), name))
        .map(|(report, name)| (name, report));
    // Of a fleet's databases each member holds some.
    let elsewhere = |report: &Result<Report, Failure>| {
        args.db.is_none()
            && report
                .as_ref()
                .is_err_and(|failure| failure.code == Some(Code::NotHeldHere))
    };
    Ok(reports.filter(|(_, report)| !elsewhere(report)).collect())
}
