//! Waits until a standalone peer has caught up with a database's group, and says what it is waiting for. `kvdb wait` then also waits
//! until the group has this peer's writes.

use std::time::{Duration, Instant};

use hoarder::internal::OBSTACLE_GRACE;
use kvdb::DatabaseName;
use kvdb_client::api::{DatabaseStats, Subscription, Waited};
use kvdb_client::{Client, Document};

use super::{labels, others};
use crate::cli::failure::Failure;
use crate::cli::output::{is_terminal, note, print};
use crate::cli::progress::Progress;
use crate::cli::table::Count;
use crate::cli::transfers::{self, LOG_INTERVAL};
use crate::cli::wait::{WaitArgs, in_steps};
use crate::problem::Code;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Every subscription begins without a connected subscriber, so an obstacle is worth a note only if it lasts this long.
const SETTLING: Duration = Duration::from_secs(3);

/// `kvdb wait` without a dot, on a node that is not an edge replica.
pub(in crate::cli) fn wait(args: &WaitArgs, timeout: Duration) -> Result<(), Failure> {
    let client = super::client(&args.client.server)?;
    let name = &args.client.db;
    let began = Instant::now();
    let status = match in_steps(timeout, |_| client.database(name).subscription()) {
        Err(error) if matches!(error.code(), Some(Code::NoNetwork | Code::RouteNotFound)) => {
            return Err(without_group(&client, error.code()));
        }
        status => status?,
    };
    let left = || timeout.saturating_sub(began.elapsed());
    if status.refused_blocks > 0 {
        note(format!(
            "the group has refused {} write(s) in this copy, so they are not sent; the node undoes them, and saves their values in `salvage/` of its data directory",
            status.refused_blocks
        ));
    }
    // If the node loses its right meanwhile, the wait for its writes fails, and says where they are.
    let had_unsent = status.right == "write" && status.unsent_blocks > 0;
    let status = follow(&client, name, status, Some(left()))?;
    let has_sent = (had_unsent || status.right == "write") && wait_sent(&client, name, left())?;
    if status.has_tickets && others(&status).next().is_none() {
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
