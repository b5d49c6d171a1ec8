//! Waits until a standalone peer has caught up with a database's group.

use std::time::{Duration, Instant};

use crate::api::Subscription;
use crate::problem::{Code, Problem};
use crate::{ClientError, Database, Document, backlog};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Lets a call with a timeout of zero succeed.
const MIN_CONFIRM_TIME: Duration = Duration::from_secs(1);
const MAX_CONFIRM_TIME: Duration = Duration::from_secs(60);
/// A writer that connects just after a reader removes most obstacles.
const OBSTACLE_GRACE: Duration = Duration::from_secs(2);

impl Database {
    /// Waits until the server, a standalone peer, has all earlier writes of this database's connected subscribers. After
    /// [`Client::subscribe`](crate::Client::subscribe), call it unless the result is [`Subscription::offline`].
    ///
    /// # Errors
    /// [`Code::NotCaughtUp`] after the timeout, or at an obstacle that a user must remove; the download continues. Another error if
    /// the database is paused, the node was removed from its group, or the client has several servers.
    pub fn wait_caught_up(&self, timeout: Duration) -> Result<Document<Subscription>, ClientError> {
        backlog::only(&self.client().servers)?;
        let began = Instant::now();
        let mut unblocked = began;
        loop {
            let status = self.subscription()?;
            check_active(&status)?;
            if status.caught_up && self.is_confirmed(timeout.saturating_sub(began.elapsed()))? {
                return Ok(status);
            }
            let name = &status.database;
            match &status.obstacle {
                None => unblocked = Instant::now(),
                Some(_) if unblocked.elapsed() < OBSTACLE_GRACE => {}
                Some(cause) => {
                    return Err(not_caught_up(format!("{name} has not caught up: {cause}")));
                }
            }
            if began.elapsed() >= timeout {
                let links = status.subscribers.iter().map(|it| it.link.as_str());
                let connected = links
                    .filter(|it| matches!(*it, "connected" | "differs"))
                    .count();
                return Err(not_caught_up(format!(
                    "{name} has not caught up yet: {} blocks to fetch, {connected} subscribers connected",
                    status.missing_blocks
                )));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Has the server ask its peers, because a write that has just returned at one may still be on its way.
    fn is_confirmed(&self, left: Duration) -> Result<bool, ClientError> {
        let limit = left.clamp(MIN_CONFIRM_TIME, MAX_CONFIRM_TIME);
        let client = self
            .client()
            .clone()
            .with_retries(Duration::ZERO)
            .with_timeouts(limit, limit);
        match client.get_json::<Subscription>(&self.url("/subscribers?confirmed=true")) {
            Ok(status) => Ok(status.caught_up),
            // Release 0.6.0 lacks the parameter.
            Err(error) if error.code() == Some(Code::BadRequest) => Ok(true),
            Err(error) if error.retry => Ok(false),
            Err(error) => Err(error),
        }
    }
}

fn not_caught_up(detail: String) -> ClientError {
    Problem::new(Code::NotCaughtUp, detail).into()
}

/// Fails if waiting cannot help.
fn check_active(status: &Subscription) -> Result<(), ClientError> {
    let name = &status.database;
    match (status.right.as_str(), status.state.as_str()) {
        ("removed", _) => {
            let detail =
                format!("this node was removed from the group of {name}; get a new ticket");
            Err(Problem::new(Code::Forbidden, detail).into())
        }
        (_, "paused" | "left") => Err(ClientError::bad_input(format!(
            "{name} is paused or unsubscribed; subscribe to it again"
        ))),
        _ => Ok(()),
    }
}
