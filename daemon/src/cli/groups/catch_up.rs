//! Waits until a standalone peer has caught up with a database's group, and says what it is waiting for. `kvdb wait` then also waits
//! until the group has this peer's writes.

use std::time::{Duration, Instant};

use hoarder::internal::OBSTACLE_GRACE;
use kvdb::DatabaseName;
use kvdb_client::api::{DatabaseStats, Subscription, Waited};
use kvdb_client::{Client, ClientError, Document};

use super::{labels, others};
use crate::cli::failure::Failure;
use crate::cli::output::{is_terminal, note, print};
use crate::cli::progress::Progress;
use crate::cli::shell::quote;
use crate::cli::table::Count;
use crate::cli::transfers::{self, LOG_INTERVAL};
use crate::cli::wait::{WaitArgs, default_database, in_steps};
use crate::problem::Code;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Every subscription begins without a connected subscriber, so an obstacle is worth a note only if it lasts this long.
const SETTLING: Duration = Duration::from_secs(3);

/// `kvdb wait` without a dot, on a node that is not an edge replica.
pub(in crate::cli) fn wait(args: &WaitArgs, timeout: Duration) -> Result<(), Failure> {
    let client = super::client(&args.server)?;
    let began = Instant::now();
    let left = || timeout.saturating_sub(began.elapsed());
    let mut names = match &args.db {
        Some(name) => vec![name.clone()],
        None => in_steps(timeout, |_| shared_databases(&client))?,
    };
    if names.is_empty() {
        names.push(default_database()?);
    }
    for name in &names {
        wait_for_database(&client, name, left())?;
    }
    // The node may have left the database of a salvage file.
    match args.db {
        Some(_) => Ok(()),
        None => check_none_set_aside(&client, None, left()),
    }
}

fn is_shared(status: &Subscription) -> bool {
    let has_peers = others(status).next().is_some() || status.state == "paused";
    status.state != "left" && (status.has_tickets || has_peers)
}

/// The databases that this node shares by ticket, or with any peer that it knows.
fn shared_databases(client: &Client) -> Result<Vec<DatabaseName>, ClientError> {
    let mut shared = Vec::new();
    let all = client.databases()?;
    for name in all.iter().filter_map(|it| it.name.parse().ok()) {
        match client.database(&name).subscription() {
            Ok(status) if is_shared(&status) => shared.push(name),
            Ok(_) => {}
            // A partitioned database has no subscription.
            Err(error) if error.code() == Some(Code::BadRequest) => {}
            // This node shares none, and the wait for the default database says why.
            Err(error) if matches!(error.code(), Some(Code::NoNetwork | Code::RouteNotFound)) => {
                break;
            }
            Err(error) => return Err(error),
        }
    }
    Ok(shared)
}

fn wait_for_database(
    client: &Client,
    name: &DatabaseName,
    timeout: Duration,
) -> Result<(), Failure> {
    let began = Instant::now();
    let status = match in_steps(timeout, |_| client.database(name).subscription()) {
        Err(error) if matches!(error.code(), Some(Code::NoNetwork | Code::RouteNotFound)) => {
            return Err(without_group(client, error.code()));
        }
        status => status?,
    };
    let left = || timeout.saturating_sub(began.elapsed());
    // If the node loses its right meanwhile, the wait for its writes fails, and says where they are.
    let had_unsent = status.right == "write" && status.unsent_blocks > 0;
    let status = follow(client, name, status, Some(left()))?;
    check_none_set_aside(client, Some(name), left())?;
    // A node that was admitted, but has never joined, refuses this one.
    let is_alone = status.has_tickets && others(&status).all(|it| it.link == "refuses");
    if is_alone && status.unsent_blocks > 0 {
        return Err(Failure::retry(format!(
            "no other node subscribes to {name}, so only this node has its writes; invite one with `kvdb share {name}`"
        )));
    }
    let has_sent = (had_unsent || status.right == "write") && wait_sent(client, name, left())?;
    if is_alone {
        note(format!(
            "no other node subscribes to {name}, so there was nothing to wait for"
        ));
    }
    if is_terminal() {
        let sent = if has_sent && others(&status).next().is_some() {
            ", and has sent its writes"
        } else {
            ""
        };
        print(format!("OK (this node has caught up with {name}{sent})"))?;
    }
    Ok(())
}

/// Fails while a salvage file has values that this node has removed from the database, or from any, such as the writes that its group has refused.
fn check_none_set_aside(
    client: &Client,
    name: Option<&DatabaseName>,
    timeout: Duration,
) -> Result<(), Failure> {
    let all = in_steps(timeout, |_| client.salvage_files())?;
    let Some(file) = all
        .files
        .iter()
        .find(|file| name.is_none_or(|name| file.database == name.as_str()))
    else {
        return Ok(());
    };
    Err(Failure::retry(format!(
        "the group of {} may lack the writes that this node has set aside in {}; import that file on a node that may write, or do without them, and then run `kvdb salvage --dismiss {}`",
        file.database,
        file.path,
        quote(&file.name)
    )))
}

/// Why a node cannot wait for a whole database.
fn without_group(client: &Client, code: Option<Code>) -> Failure {
    let is_member = client.status().map(|status| status.fleet.is_some());
    Failure::bad_input(match (is_member, code) {
        (Ok(true), _) => {
            "this node is a fleet member, not an edge replica or a peer; give a dot or --peer"
        }
        (Ok(false), Some(Code::NoNetwork)) => {
            "this node has no network, so it has no peer to wait for; start it with `kvdb peer`, and leave p2p.enabled on"
        }
        _ => "this node cannot wait for a whole database; give a dot or --peer",
    })
}

/// Waits until another writer has this node's writes or, with none connected, the connected readers have. Returns `false` if the node
/// cannot tell.
fn wait_sent(client: &Client, name: &DatabaseName, timeout: Duration) -> Result<bool, Failure> {
    let _progress = Progress::status("sending this node's writes");
    let sent = in_steps(timeout, |time| {
        let time = time.as_millis();
        client.get_json::<Waited>(&format!(
            "/v1/databases/{name}/wait?sent=true&readers=true&timeout_ms={time}"
        ))
    });
    match sent {
        Ok(_) => Ok(true),
        // Releases up to 0.7.0 lack the parameter.
        Err(error) if error.code() == Some(Code::BadRequest) => {
            note(
                "this node's release does not report whether it has sent its writes; upgrade it, or use --peer",
            );
            Ok(false)
        }
        Err(error) if error.code() == Some(Code::NotHeld) => Err(Failure::from(error)
            .and("; the node keeps sending, so repeat the command with a longer --wait")),
        Err(error) => Err(error.into()),
    }
}

/// Polls the subscription until it has caught up.
pub(super) fn follow(
    client: &Client,
    name: &DatabaseName,
    mut status: Document<Subscription>,
    timeout: Option<Duration>,
) -> Result<Document<Subscription>, Failure> {
    let began = Instant::now();
    let progress = Progress::status("catching up");
    let mut unblocked = began;
    let mut noted = None;
    let mut reported = began;
    let mut possible = began;
    loop {
        check_active(&status)?;
        if status.caught_up && is_confirmed(client, name)? {
            return Ok(status);
        }
        match &status.obstacle {
            None => possible = Instant::now(),
            Some(_) if possible.elapsed() < OBSTACLE_GRACE => {}
            Some(cause) => {
                return Err(Failure::retry(format!("{name} has not caught up: {cause}")));
            }
        }
        let obstacle = status.obstacle.clone().or_else(|| obstacle(&status));
        let transfer = transfer(&status).filter(|_| obstacle.is_none());
        let state = obstacle.as_ref().or(transfer.as_ref());
        let state = state.cloned().unwrap_or_else(|| download(&status));
        if timeout.is_some_and(|it| began.elapsed() >= it) {
            let advice = if status.has_tickets || others(&status).next().is_some() {
                format!("the node keeps trying, and `kvdb wait --db {name}` waits again")
            } else {
                "connect such a peer, or wait for another database with `kvdb wait --db NAME`"
                    .to_owned()
            };
            let state = lookup_failure(client, name).unwrap_or(state);
            return Err(Failure::retry(format!(
                "{name} has not caught up yet: {state}; {advice}"
            )));
        }
        if obstacle.is_none() {
            unblocked = Instant::now();
        } else if timeout.is_none() && unblocked.elapsed() >= SETTLING && noted != obstacle {
            // With a timeout, the error says it.
            progress.note(&format!("{state}; still waiting"));
            noted = obstacle;
        }
        if transfer.is_some() {
            progress.set_status(&state);
            if !progress.is_visible() && reported.elapsed() >= LOG_INTERVAL {
                progress.note(&state);
                reported = Instant::now();
            }
        } else if progress.is_visible() {
            let copy = client.get_json::<DatabaseStats>(&format!("/v1/databases/{name}"));
            let keys = Count(copy.map_or(0, |it| it.keys));
            progress.set_status(&format!("{name}: {keys} keys; {state}"));
        }
        std::thread::sleep(POLL_INTERVAL);
        let left = timeout.unwrap_or_default().saturating_sub(began.elapsed());
        status = in_steps(left, |_| client.database(name).subscription())?;
    }
}

/// The reason why no subscriber is connected, if that is a host name.
fn lookup_failure(client: &Client, name: &DatabaseName) -> Option<String> {
    let status = client.full_status().ok()?;
    let group = status
        .offline
        .iter()
        .find(|it| it.database == name.as_str())?;
    let cause = group.lookup_failure.as_ref()?;
    Some(format!(
        "{cause}; check this host's network and name server"
    ))
}

/// A write that has just returned at another peer may still be on its way.
fn is_confirmed(client: &Client, name: &DatabaseName) -> Result<bool, Failure> {
    match client
        .get_json::<Subscription>(&format!("/v1/databases/{name}/subscribers?confirmed=true"))
    {
        Ok(status) => Ok(status.caught_up),
        // Release 0.6.0 lacks the parameter.
        Err(error) if error.code() == Some(Code::BadRequest) => Ok(true),
        Err(error) if error.retry => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Fails if waiting cannot help.
fn check_active(status: &Subscription) -> Result<(), Failure> {
    let name = &status.database;
    let problem = match (status.right.as_str(), status.state.as_str()) {
        ("removed", _) => status.obstacle.clone().unwrap_or_else(|| {
            format!(
                "this node was removed from the group of {name}; subscribe again with a new ticket, or see `kvdb share --new-group`"
            )
        }),
        (_, "paused") => format!("{name} is paused; resume it with `kvdb subscribe {name}`"),
        (_, "left") => {
            format!("this node has unsubscribed from {name}; return with `kvdb subscribe {name}`")
        }
        _ => return Ok(()),
    };
    Err(Failure::bad_input(problem))
}

/// Why no subscriber can send data now.
fn obstacle(status: &Subscription) -> Option<String> {
    let connected = || others(status).filter(|it| it.link != "offline");
    Some(if others(status).next().is_none() {
        "this node knows no peer that has the database".to_owned()
    } else if connected().next().is_none() {
        let all = labels(others(status));
        format!(
            "no subscriber is reachable; start one of {all}, or see `kvdb share --new-group` if they are gone"
        )
    } else if connected().all(|it| it.link == "refuses") {
        "every connected subscriber refuses this node; get a new ticket for their group, and use it with `--leave-group` if they have a new group; or see `kvdb share --new-group`".to_owned()
    } else if connected().all(|it| it.state == "unavailable") {
        format!(
            "no connected subscriber can open its copy; run `kvdb status` on {}",
            labels(connected())
        )
    } else if connected()
        .all(|subscriber| subscriber.state == "paused" || subscriber.link == "refuses")
    {
        let paused = labels(connected().filter(|it| it.state == "paused"));
        format!("no connected subscriber replicates the database; resume it on one of {paused}")
    } else {
        return None;
    })
}

/// The progress of a copy that is catching up by rows.
fn transfer(status: &Subscription) -> Option<String> {
    let mut transfer = status.transfers.first()?.clone();
    let sender =
        others(status).find(|subscriber| transfer.peer_id.as_ref() == Some(&subscriber.peer_id));
    transfer.peer_name = sender.map(|sender| labels(std::iter::once(sender)));
    Some(transfers::line(&transfer))
}

fn download(status: &Subscription) -> String {
    let sources = others(status).filter(|it| it.state == "active");
    let sources =
        labels(sources.filter(|source| !matches!(source.link.as_str(), "offline" | "refuses")));
    let absent = labels(others(status).filter(|it| it.link == "offline"));
    match status.missing_blocks {
        _ if status.refused_blocks > 0 => format!(
            "setting aside {} refused write(s)",
            Count(status.refused_blocks)
        ),
        0 if !status.has_tickets => format!(
            "waiting for {sources}; if the database is paused or missing there, run `kvdb subscribe {}` on that node",
            status.database
        ),
        0 => format!("waiting for {sources}"),
        blocks if !absent.is_empty() => format!(
            "{} blocks to fetch from {sources}, or from {absent} (offline)",
            Count(blocks)
        ),
        blocks => format!("{} blocks to fetch from {sources}", Count(blocks)),
    }
}
