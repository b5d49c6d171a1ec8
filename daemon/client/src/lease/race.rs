//! Sends a renewal to several members, as Happy Eyeballs (RFC 8305) does with connections.
//!
//! **The rule.** A renewal also goes to the next server once the one before has failed, or has had a tenth of the term. Each server
//! gets attempts with the same request id until one of them has a result, and the client stays with that server.
//!
//! A frozen server thus costs a share of the term, whereas health probes need a fixed time. A slow server loses no attempt,
//! so attempts have no deadline of their own.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use super::tenure::{RETRY, Reply, Write};
use crate::client::read_json;
use crate::problem::Code;
use crate::retry::Timing;
use crate::{ClientError, Database};

/// The timing of one renewal.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Race {
    /// How long a server has before the next one is asked too.
    pub(crate) head_start: Duration,
    /// How long the lease lasts without the renewal.
    pub(crate) limit: Duration,
}

impl Race {
    /// Whether a reply ends the race. Only the first server can refuse the renewal, since another may just not know the token.
    pub(crate) fn is_result(reply: &Reply, is_first: bool) -> bool {
        let is_final = |error: &ClientError| {
            error.code() == Some(Code::ConditionFailed) || (is_first && !error.retry)
        };
        reply.as_ref().err().is_none_or(is_final)
    }

    /// The reply once the limit has passed.
    pub(crate) fn timed_out() -> Reply {
        Err(ClientError::retry("no server confirmed the renewal"))
    }

    /// Runs the race on one thread for each server.
    pub(super) fn run(self, database: &Database, touch: &Write) -> Reply {
        let client = database.client();
        let began = Instant::now();
        let first = client.current_server();
        let count = client.servers.len();
        let (sender, replies) = mpsc::channel();
        let mut started = 0;
        let mut due = began;
        let is_over = Arc::new(AtomicBool::new(false));
        let reply = loop {
            if started < count && Instant::now() >= due {
                let database = database.clone();
                let touch = touch.clone();
                let sender = sender.clone();
                let is_over = Arc::clone(&is_over);
                let place = started;
                let attempts = move || {
                    let mut backoff = RETRY;
                    let mut since = (place > 0).then_some(began);
                    while !is_over.load(Relaxed) {
                        let reply = attempt(&database, (first + place) % count, since, &touch);
                        let is_result = Self::is_result(&reply, place == 0);
                        if sender.send((place, is_result.then_some(reply))).is_err() || is_result {
                            return;
                        }
                        since = Some(began);
                        std::thread::sleep(backoff.next_delay());
                    }
                };
                // Without a thread, this server is left out.
                drop(std::thread::Builder::new().spawn(attempts));
                started += 1;
                due = Instant::now() + self.head_start;
            }
            let end = began + self.limit;
            let wake = if started < count { due.min(end) } else { end };
            match replies.recv_timeout(wake.saturating_duration_since(Instant::now())) {
                Ok((place, Some(reply))) => {
                    client.settle(first, (first + place) % count);
                    break reply;
                }
                _ if Instant::now() >= end => break Self::timed_out(),
                Ok((place, None)) if place + 1 == started => due = Instant::now(),
                Ok((_, None)) | Err(_) => {}
            }
        };
        is_over.store(true, Relaxed);
        reply
    }
}

fn attempt(database: &Database, at: usize, began: Option<Instant>, touch: &Write) -> Reply {
    let path = database.write_path(&touch.key, &touch.options);
    let header = touch.options.header();
    let timing = Timing {
        began,
        deadline: None,
    };
    read_json(
        database
            .client()
            .patch_once(at, timing, &path, header.as_ref())?,
        false,
    )
}
