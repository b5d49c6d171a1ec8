//! The `verify` command.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use clap::Args;
use kvdb::DatabaseName;
use kvdb::internal::{IndexedDirectory, indexed_directories};
use kvdb::store::RocksStore;
use kvdb_client::api::{Comparison, Repaired, Verified};
use kvdb_client::{ClientError, Database, Lines, Method, encode};

use super::failure::Failure;
use super::names::Names;
use super::output::{fields, note, or, print, print_lines};
use super::progress::Progress;
use super::server_flags::ServerArgs;
use super::shell::quote;
use super::stored::{missing_partitions, open};
use crate::config::{Settings, default_file};
use crate::problem::{Code, Problem};
use crate::service::repair::{VerifyLine, report};

#[derive(Args)]
pub(super) struct VerifyArgs {
    /// Verify a stopped node, including its further data directories
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Only this database [default: all]
    #[arg(long, value_name = "NAME")]
    db: Option<DatabaseName>,
    /// Compare with this connected peer and list the keys that differ
    #[arg(long, value_name = "PEER", conflicts_with = "data_dir")]
    from: Option<String>,
    /// Replace this node's replica with the peer's; discarded values are saved to a file first
    #[arg(long, requires = "db", conflicts_with = "data_dir")]
    repair: bool,
    /// Repair even if writes that the peer lacks are lost; without --from, empty a database that does not open
    #[arg(long, requires = "repair")]
    lose: bool,
    #[command(flatten)]
    server: ServerArgs,
}

/// `kvdb verify`
pub(super) fn verify(args: &VerifyArgs) -> Result<(), Failure> {
    if args.repair {
        return repair(args);
    }
    let reports = match &args.data_dir {
        Some(dir) => offline(dir, args)?,
        None => online(args)?,
    };
    let mut failed = None;
    let mut verified = Vec::new();
    for DatabaseReport { name, result } in reports {
        match result {
            Ok(report) => verified.push((name, report)),
            Err(failure) => {
                print(format!("database {name} NOT VERIFIED: {}", failure.message))?;
                failed.get_or_insert(failure);
            }
        }
    }
    for (name, report) in &verified {
        let verdict = if report.damages.is_empty() {
            "sound"
        } else {
            "DAMAGED"
        };
        let counts = fields!(report => keys, values, blocks);
        print(format!("database {name} {counts} {verdict}"))?;
        print_lines(
            findings(report, args)
                .iter()
                .map(|line| format!("  {line}")),
        )?;
    }
    let differs = |report: &Verified| report.compared.as_ref().is_some_and(|peer| !peer.equal);
    if let Some((name, _)) = verified.iter().find(|(_, report)| differs(report)) {
        let message = format!("database {name} does not match the peer's replica");
        return Err(Failure::absent(message));
    }
    match verified
        .iter()
        .filter(|(_, report)| !report.damages.is_empty())
        .count()
    {
        0 => failed.map_or(Ok(()), Err),
        corrupt => Err(Failure::absent(format!(
            "{corrupt} of {} databases are corrupt",
            verified.len()
        ))),
    }
}

/// The result for one database, or for a directory that cannot be read.
struct DatabaseReport {
    name: String,
    result: Result<Verified, Failure>,
}

fn findings(report: &Verified, args: &VerifyArgs) -> Vec<String> {
    let mut lines = report.damages.clone();
    if report.more > 0 {
        lines.push(format!("and {} more", report.more));
    }
    if let Some(compared) = &report.compared {
        lines.extend(differences(compared, &Names::fetch(&args.server)));
    }
    lines
}

fn differences(compared: &Comparison, names: &Names) -> Vec<String> {
    let verdict = if compared.equal {
        "equal".to_owned()
    } else {
        format!("NOT EQUAL, {}", compared.state)
    };
    let mut lines = vec![format!(
        "compared with {}: {verdict}",
        names.peer(&compared.peer_id)
    )];
    for key in &compared.keys {
        lines.push(format!("{} differs, at {}", key.key, key.at));
    }
    for dot in &compared.two_blocks {
        lines.push(format!("two blocks bear the name {dot}"));
    }
    if compared.more > 0 {
        lines.push(format!("and {} more keys", compared.more));
    }
    lines
}

/// `kvdb verify --repair`
fn repair(args: &VerifyArgs) -> Result<(), Failure> {
    let Some(name) = args
        .db
        .as_ref()
        .filter(|_| args.from.is_some() || args.lose)
    else {
        return Err(Failure::bad_input(
            "--repair requires --db and --from, or --lose for a database that does not open",
        ));
    };
    let database = args.server.work_client()?.database(name);
    let Some(from) = &args.from else {
        return report_emptied(name, &database.begin_anew()?);
    };
    let done = database.repair(from, args.lose)?;
    let state = match done.begun_anew {
        Some(_) => "was emptied, and is being refilled",
        None => "repaired",
    };
    print(format!(
        "database {name} {state} from {from}; the previous values of {} keys were saved to {}",
        done.saved_keys, done.saved_to
    ))?;
    let mut damages = done.verified.iter().flat_map(|report| &report.damages);
    if damages.any(|damage| damage.contains(".sst")) {
        note(
            "a table file was corrupt; if `kvdb status` still reports it, repair each other corrupt database, and restart the node, which then rebuilds its store",
        );
    }
    Ok(())
}

/// Reports a repair without a peer.
fn report_emptied(name: &DatabaseName, done: &Repaired) -> Result<(), Failure> {
    let lost = done.unreadable.values;
    if lost > 0 {
        note(format!(
            "{lost} values were unreadable, and are not in the file"
        ));
    }
    note(
        "if a peer has the database, start that peer, which refills it; an import before that would undo its later deletes and edits",
    );
    if done.saved_keys > 0 {
        note(format!(
            "otherwise run `kvdb import {} --db {name}` on the node's machine",
            quote(&done.saved_to)
        ));
    }
    print(format!(
        "database {name} was emptied; {} keys were saved to {}",
        done.saved_keys, done.saved_to
    ))
}

/// The directories besides `home`. A copy has none, because its index names those of the original.
fn further_directories(home: &Path, first: &RocksStore) -> Result<Vec<IndexedDirectory>, Failure> {
    let mut all = indexed_directories(home).map_err(Failure::bad_input)?;
    let real = home.canonicalize().map_err(Failure::bad_input)?;
    let is_home =
        |directory: &IndexedDirectory| directory.path.canonicalize().ok().map(|path| path == real);
    if all.iter().any(|directory| {
        directory.store == first.id()
            && is_home(directory) == Some(false)
            && directory.path.join("store").exists()
    }) {
        note(format!(
            "{} is a copy, so only this directory is verified",
            home.display()
        ));
        return Ok(Vec::new());
    }
    all.retain(|directory| {
        directory.store != first.id()
            && !(is_home(directory) == Some(true) && directory.matches(first))
    });
    Ok(all)
}

fn open_further(directory: &IndexedDirectory) -> Result<RocksStore, Failure> {
    let path = directory.path.display();

    if directory.path.is_relative() && !directory.path.exists() {
        return Err(Failure::bad_input(format!(
            "the relative path {path} does not exist; run this in the node's working directory"
        )));
    }
    let store = open(&directory.path)?;
    if !directory.matches(&store) {
        return Err(Failure::bad_input(format!(
            "{path} has another store than the node left there; mount the right disk"
        )));
    }
    Ok(store)
}

/// Without an index, as after a restore or abandoning a disk, the default configuration file names the directories.
fn unindexed_directories(home: &Path) -> Vec<PathBuf> {
    let file = default_file(home);
    if home.join("shards").exists() || !file.exists() {
        return Vec::new();
    }
    let settings = Settings::read(&file)
        .inspect_err(|error| note(format!("only {} is verified: {error}", home.display())));
    let mut directories = settings.map_or_default(|it| it.directories());
    // The node creates a store at its next start.
    for empty in directories.extract_if(.., |directory| !directory.join("store").exists()) {
        note(format!(
            "{} was not verified: it has no store; mount its disk, unless it is new",
            empty.display()
        ));
    }
    directories
}

/// Covers all directories of a stopped node, if `home` is its first.
fn offline(home: &Path, args: &VerifyArgs) -> Result<Vec<DatabaseReport>, Failure> {
    let first = open(home)?;
    let others = further_directories(home, &first)?;
    let others = others
        .iter()
        .rev()
        .map(|directory| (directory.path.as_path(), open_further(directory)));
    let unindexed = unindexed_directories(home);
    let others = others
        .chain(unindexed.iter().map(|path| (path.as_path(), open(path))))
        .inspect(|(dir, _)| note(format!("also verifying {}", dir.display())));
    let mut reports = Vec::new();
    let mut unread = Vec::new();
    let mut found = BTreeSet::new();
    for (dir, store) in std::iter::once((home, Ok(first))).chain(others) {
        let listed =
            store.and_then(|store| Ok((store.databases().map_err(Failure::bad_input)?, store)));
        let (mut records, store) = match listed {
            Ok(listed) => listed,
            Err(failure) => {
                unread.push(DatabaseReport {
                    name: format!("directory {}", dir.display()),
                    result: Err(failure),
                });
                continue;
            }
        };
        records.retain(|record| {
            args.db
                .as_ref()
                .is_none_or(|name| *name == record.name || *name == record.name.base_name())
        });
        for (at, record) in records.iter().enumerate() {
            let bar = progress(record.name.as_str(), at, records.len());
            let verified = store
                .verify_reporting(&record.id, &mut bar.callback())
                .map_err(Failure::bad_input);
            reports.push(DatabaseReport {
                name: record.name.to_string(),
                result: verified.map(|found| report(&found)),
            });
            if !found.insert(record.name.clone()) {
                note(format!(
                    "{} is in two directories; the next start resolves this if a move was interrupted",
                    record.name
                ));
            }
        }
    }
    match &args.db {
        Some(name) if found.contains(name) => return Ok(reports),
        Some(name) if found.is_empty() && unread.is_empty() => {
            return Err(Failure::absent(format!("there is no database {name}")));
        }
        _ => reports.append(&mut unread),
    }
    let is_member = home.join("fleet.state").exists();
    for name in missing_partitions(&found) {
        if is_member && args.db.is_none() {
            note_not_held(name.as_str());
        } else {
            let advice = if is_member {
                "verify it on a holder"
            } else {
                "give the node's data_dir, which lists its other directories"
            };
            reports.push(DatabaseReport {
                name: name.to_string(),
                result: Err(Failure::bad_input(format!(
                    "partition {name} is not here; {advice}"
                ))),
            });
        }
    }
    Ok(reports)
}

/// Without `--db`, a member verifies its own copies.
fn note_not_held(partition: &str) {
    note(format!(
        "{partition} was not verified: this member does not hold it"
    ));
}

fn progress(name: &str, index: usize, count: usize) -> Progress {
    Progress::items(
        &format!("verifying {name} ({} of {count})", index + 1),
        "records",
    )
}

fn verify_at_server(
    database: &Database,
    peer: Option<&str>,
    progress: &Progress,
) -> Result<Verified, ClientError> {
    if !progress.is_visible() {
        return database.verify(peer);
    }
    let from = or(peer.map(|peer| format!("&from={}", encode(peer))), "");
    let response = match database.send(Method::GET, &format!("verify?progress=true{from}"), "", &[])
    {
        // Older servers do not know the parameter.
        Err(error) if error.code() == Some(Code::BadRequest) => return database.verify(peer),
        response => response?,
    };
    let mut lines = Lines::new(response.into_body().into_reader());
    while let Ok(Some(line)) = lines.next() {
        match serde_json::from_slice(line) {
            Ok(VerifyLine::Checking { records, of }) => progress.set(records, of),
            Ok(VerifyLine::End(report)) => return Ok(report),
            Ok(VerifyLine::Error(problem)) => return Err(problem.into()),
            Err(_) => {}
        }
    }
    Err(
        Problem::new(Code::Closed, "the response was interrupted; try again")
            .0
            .into(),
    )
}

fn online(args: &VerifyArgs) -> Result<Vec<DatabaseReport>, Failure> {
    let client = args.server.work_client()?;
    let names: Vec<String> = match &args.db {
        Some(name) => vec![name.to_string()],
        None => client
            .databases()?
            .iter()
            .map(|db| db.name.clone())
            .collect(),
    };
    let mut reports = Vec::new();
    for (at, name) in names.iter().enumerate() {
        let verify = |database: &Database, name: &str| {
            verify_at_server(
                database,
                args.from.as_deref(),
                &progress(name, at, names.len()),
            )
        };
        let database = client.database(&name.parse().map_err(Failure::bad_input)?);
        let mut results = vec![(name.clone(), verify(&database, name))];
        // A partitioned name is refused, because each partition has its own report.
        if results.iter().any(|(_, result)| {
            result
                .as_ref()
                .is_err_and(|error| error.code() == Some(Code::BadRequest))
        }) && let Ok(all) = database.partitions()
            && all.partition_depth.is_some()
        {
            results.clear();
            for part in all.partitions {
                let database = client.database(&part.name.parse().map_err(Failure::bad_input)?);
                results.push((part.name.clone(), verify(&database, &part.name)));
            }
        }
        let is_partitioned = results.len() > 1;
        for (name, result) in results {
            match result {
                // A fleet member holds only some of the databases.
                Err(error) if args.db.is_none() && error.code() == Some(Code::NotHeldHere) => {
                    if is_partitioned {
                        note_not_held(&name);
                    }
                }
                report => reports.push(DatabaseReport {
                    name,
                    result: report.map_err(Failure::from),
                }),
            }
        }
    }
    Ok(reports)
}
