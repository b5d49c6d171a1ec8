//! Routes a read to the local replica, a fleet call or a forwarded HTTP request.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use axum::http::HeaderValue;
use axum::response::{IntoResponse as _, Response};
use hoarder::{FleetError, PeerId, ReadDone, ReadOptions, Serving};
use kvdb::{Database, DatabaseName};
use tokio::time::timeout;

use super::super::app::{App, Call};
use super::super::keys;
use super::super::route::Route;
use super::super::terms::at;
use super::super::watch::watch_until;
use super::figures::Counted;
use super::forward::{self, HOLDERS, Passed};
use super::write::deadline;
use super::{Asker, Member, SERVED_BY, watch};
use crate::limits::{FORWARD_AGAIN, MAX_FORWARDS};
use crate::problem::{Code, Problem};

/// The header of an answer of one who was not ready just then.
const STALE: &str = "kvdb-stale";

/// Treats "no holder is ready" as an empty list of holders, since the caller may wait for one.
fn located(name: &DatabaseName, serving: Result<Serving, FleetError>) -> Result<Serving, Problem> {
    match serving {
        Err(FleetError::NotReady) => Ok(Serving::There(Vec::new())),
        Err(FleetError::NoDatabase) => Err(no_database(name)),
        serving => Ok(serving?),
    }
}

impl Member {
    /// The database, if this node serves it.
    ///
    /// # Errors
    /// When the fleet is closed.
    pub(in super::super) async fn served(
        &self,
        name: &DatabaseName,
    ) -> Result<Option<Database>, Problem> {
        Ok(self.fleet().served(name).await?)
    }
}

pub(super) fn no_database(name: &DatabaseName) -> Problem {
    let detail = format!(
        "there is no database {name} in the fleet; create it with PUT /v1/databases/{name}"
    );
    Problem::new(Code::DatabaseNotFound, detail)
}

/// The database, which must be served here.
pub(super) async fn held_here(member: &Member, name: &DatabaseName) -> Result<Database, Problem> {
    match located(name, member.fleet().serving(name).await)? {
        Serving::Here(database) => Ok(database),
        Serving::There(holders) => {
            let holders: Vec<String> = holders.iter().map(ToString::to_string).collect();
            let held = if holders.is_empty() {
                "by no member at present".to_owned()
            } else {
                format!("by {}", holders.join(", "))
            };
            Err(Problem::new(
                Code::NotHeldHere,
                format!("send this request to a holder of {name}, which is held {held}"),
            ))
        }
        Serving::Stale(..) => Err(Problem::new(
            Code::NotReady,
            format!("this node is not a ready holder of {name}; retry, or see `kvdb placement`"),
        )),
    }
}

/// A read of a database of the fleet.
pub(super) async fn read(
    app: &App,
    member: &Member,
    name: &DatabaseName,
    route: Route,
    mut call: Call,
    asker: Asker,
) -> Result<Response, Problem> {
    // It is about what this node has: passed on, it would be about what another one has.
    if matches!(route, Route::Wait(_)) && call.query.peek("peer").is_some() {
        let database = held_here(member, name).await?;
        return app.local(route, Some(database), call).await;
    }
    let confirmed = call.query.take_flag("confirmed")?;
    let stale = call.query.take_flag("stale")? && !confirmed;
    let deadline = deadline(&call.headers, &mut call.query)?.unwrap_or(member.0.deadline);
    let options = ReadOptions {
        stale,
        confirmed,
        at: None,
        deadline,
    };
    let read = Read {
        app: app.clone(),
        member: member.clone(),
        name: name.clone(),
        route,
        call,
        asker,
        options,
    };
    let response = read.answer().await?;
    Ok(if matches!(read.route, Route::Watch(_)) {
        watch::with_failover(read, response)
    } else {
        response
    })
}

/// A read request, which may be repeated.
pub(super) struct Read {
    pub(super) app: App,
    pub(super) member: Member,
    pub(super) name: DatabaseName,
    pub(super) call: Call,
    pub(super) options: ReadOptions,
    route: Route,
    asker: Asker,
}

impl Read {
    /// Serves the read here or at another holder, retrying until the deadline.
    pub(super) async fn answer(&self) -> Result<Response, Problem> {
        let Self {
            member,
            name,
            call,
            options,
            ..
        } = self;
        let end = Instant::now() + options.deadline;
        let left = || {
            Some(end.saturating_duration_since(Instant::now()))
                .filter(|left| !left.is_zero())
                .ok_or_else(|| self.late())
        };
        loop {
            let holders = match self.locate(left()?).await? {
                Serving::Here(database) => {
                    let located_at = Instant::now();
                    match self.local(database).await {
                        // Handed off in the meantime.
                        Err(problem) if problem.code == Code::Closed => {}
                        // After a pause of this process, other holders may have taken over.
                        _ if located_at.elapsed() >= member.0.dead_after
                            && member.served(name).await?.is_none() => {}
                        answered => return answered,
                    }
                    Vec::new()
                }
                Serving::Stale(database, _) if options.stale => {
                    return Ok(with(self.local(database).await?, STALE, "true"));
                }
                Serving::There(holders) | Serving::Stale(_, holders) => holders,
            };
            if self.asker == Asker::Member {
                return Ok(stale_view(name, &holders));
            }
            // A plain read at a dot is forwarded as it is: the holder responds after `wait`, whereas `Fleet::get` retries until its
            // deadline.
            let waits = call.query.peek("at").is_some() && !options.stale && !options.confirmed;
            if !waits && let Route::Key(_, _, text) = &self.route {
                return get(
                    member,
                    name,
                    text.clone(),
                    call.clone(),
                    ReadOptions {
                        deadline: left()?,
                        ..*options
                    },
                )
                .await;
            }
            if member.fleet().is_deserted().await {
                let detail = format!(
                    "cannot read {name}: no other member is reachable; try another member, or a stale read"
                );
                return Err(Problem::new(Code::NotReady, detail));
            }
            if let Some(response) = pass_on(member, holders, call, end).await? {
                return Ok(response);
            }
            tokio::time::sleep(FORWARD_AGAIN.min(left()?)).await;
        }
    }

    async fn locate(&self, deadline: Duration) -> Result<Serving, Problem> {
        let fleet = self.member.fleet();
        // A wait names the write it needs, so a quorum check adds nothing.
        let serving = if matches!(self.route, Route::Wait(_)) {
            timeout(deadline, fleet.serving(&self.name)).await
        } else {
            timeout(
                deadline,
                fleet.readable(
                    &self.name,
                    ReadOptions {
                        deadline,
                        ..self.options
                    },
                ),
            )
            .await
        };
        located(&self.name, serving.map_err(|_| self.late())?)
    }

    async fn local(&self, database: Database) -> Result<Response, Problem> {
        if matches!(self.route, Route::Watch(_)) && !self.options.stale {
            let cut_off = Box::pin(self.member.fleet().cut_off(&self.name));
            return watch_until(&self.app, database, self.call.clone(), Some(cut_off)).await;
        }
        self.app
            .local(self.route.clone(), Some(database), self.call.clone())
            .await
    }

    fn late(&self) -> Problem {
        let Self {
            name,
            options: ReadOptions {
                deadline, stale, ..
            },
            ..
        } = self;
        let advice = if *stale {
            ""
        } else {
            ", or none had a read quorum; a stale read needs no quorum"
        };
        Problem::new(
            Code::NotReady,
            format!("no ready holder of {name} was reached within {deadline:?}{advice}"),
        )
    }
}

/// One key, by a call of the fleet.
async fn get(
    member: &Member,
    name: &DatabaseName,
    text: Option<String>,
    mut call: Call,
    options: ReadOptions,
) -> Result<Response, Problem> {
    let key = keys::key(text, &mut call.query)?;
    let at = at(&mut call.query)?;
    call.query.finish()?;
    let deadline = options.deadline + at.map_or(Duration::ZERO, |(_, wait)| wait);
    let options = ReadOptions {
        at: at.map(|(dot, _)| dot),
        deadline,
        ..options
    };
    let ReadDone {
        entry,
        served_by,
        stale,
        ..
    } = match member.fleet().get(name, &key, options).await {
        Err(FleetError::NoDatabase) => return Err(no_database(name)),
        read => read?,
    };
    let response = keys::found(entry, &key, &call.headers).unwrap_or_else(Problem::into_response);
    let response = with(response, SERVED_BY, &served_by.to_string());
    Ok(if stale {
        with(response, STALE, "true")
    } else {
        response
    })
}

fn with(mut response: Response, name: &'static str, value: &str) -> Response {
    response
        .headers_mut()
        .insert(name, keys::text_header(value));
    response
}

/// Asks one holder after the other, and those whom they name. Reads may be repeated, so any failure before the answer leads on;
/// an unresponsive holder is skipped, and a slow one gets its share of the remaining time.
async fn pass_on(
    member: &Member,
    holders: Vec<PeerId>,
    call: &Call,
    end: Instant,
) -> Result<Option<Response>, Problem> {
    let mut tried = BTreeSet::from([member.0.me]);
    let known = holders.clone();
    let mut holders = std::collections::VecDeque::from(holders);
    while let Some(peer) = holders.pop_front() {
        if tried.len() > MAX_FORWARDS || !tried.insert(peer) {
            continue;
        }
        let others = u32::try_from(holders.len()).unwrap_or(u32::MAX);
        let share = end.saturating_duration_since(Instant::now()) / others.saturating_add(1)
            + forward::waits(call);
        let passed = tokio::select! {
            biased;
            passed = timeout(share, member.0.forwarder.pass_on(peer, call, member.counters())) => passed,
            () = member.fleet().failover_due(peer, &known) => {
                member.counters().count(Counted::Missed);
                continue;
            }
        };
        match passed.unwrap_or(Passed::Missed) {
            Passed::Answer(response) => return Ok(Some(response)),
            // It knows better than this node, or is about to let go.
            Passed::StaleView(named) => named
                .into_iter()
                .rev()
                .for_each(|peer| holders.push_front(peer)),
            Passed::Missed => {}
            Passed::Full(limit) => {
                let detail = format!(
                    "reached the limit of {limit} concurrent forwarded requests; retry later"
                );
                return Err(Problem::new(Code::TooManyStreams, detail).with_limit(limit));
            }
        }
    }
    Ok(None)
}

/// This node does not serve the database: who does, as it sees it.
fn stale_view(name: &DatabaseName, holders: &[PeerId]) -> Response {
    let mut response =
        Problem::new(Code::StaleView, format!("{name} is not served here")).into_response();
    let holders: Vec<String> = holders.iter().map(ToString::to_string).collect();
    let value =
        HeaderValue::from_str(&holders.join(",")).unwrap_or_else(|_| HeaderValue::from_static(""));
    response.headers_mut().insert(HOLDERS, value);
    response
}

#[cfg(test)]
mod tests {
    use axum::body::Body;
    use axum::http::{HeaderMap, Method};
    use hoarder::Fleet;
    use hoarder::controller::Options;
    use kvdb::{NetworkOptions, Node, NodeOptions};

    use super::*;
    use crate::config::FleetConfig;
    use crate::http::body::Upload;
    use crate::http::metrics::Text;
    use crate::http::route::Query;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_read_is_passed_on_to_so_many_members_and_no_further() {
        let dir = tempfile::tempdir().unwrap();
        let network = Some(NetworkOptions {
            listen: Vec::new(),
            ..NetworkOptions::default()
        });
        let node = Node::open(NodeOptions {
            network,
            ..NodeOptions::new(dir.path())
        })
        .await
        .unwrap();
        let options = Options {
            members: BTreeSet::from([node.peer_id()]),
            ..Options::default()
        };
        let fleet = Fleet::start(node.clone(), dir.path().to_owned(), options.clone())
            .await
            .unwrap();
        let config = FleetConfig {
            options,
            holders: 1,
            deadline: Duration::from_secs(1),
        };
        let member = Member::new(
            fleet,
            &node,
            &config,
            crate::config::DatabaseDefaults::Configured,
        )
        .unwrap();
        let (method, target, query) = (
            Method::GET,
            "/".parse().unwrap(),
            Query::parse(None).unwrap(),
        );
        let call = Call {
            method,
            target,
            query,
            headers: HeaderMap::new(),
            body: Upload::new(Body::empty()),
        };
        // None of them is there.
        let holders = (0..=MAX_FORWARDS).map(|_| PeerId::random()).collect();
        assert!(
            pass_on(
                &member,
                holders,
                &call,
                Instant::now() + Duration::from_secs(60)
            )
            .await
            .unwrap()
            .is_none()
        );
        let mut text = Text::default();
        member.render(&mut text).await.unwrap();
        let text = text.into_string();
        assert!(
            text.contains(&format!("{{outcome=\"missed\"}} {MAX_FORWARDS}\n")),
            "{text}"
        );
        member.fleet().close().await;
        node.close().await.unwrap();
    }
}
