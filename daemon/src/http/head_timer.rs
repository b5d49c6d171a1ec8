//! One timer for the header timeouts of all requests on a connection.
//!
//! Deadlines only move later, so the timer is registered again when it fires, and not for each request.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use hyper::rt::{Sleep, Timer};
use parking_lot::Mutex;

type PinnedSleep = Pin<Box<tokio::time::Sleep>>;

#[derive(Clone, Default)]
pub(super) struct HeadTimer(Arc<Mutex<Option<PinnedSleep>>>);

struct Deadline {
    timer: HeadTimer,
    at: tokio::time::Instant,
}

impl Timer for HeadTimer {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Sleep>> {
        self.sleep_until(self.now() + duration)
    }

    fn sleep_until(&self, deadline: Instant) -> Pin<Box<dyn Sleep>> {
        Box::pin(Deadline {
            timer: self.clone(),
            at: deadline.into(),
        })
    }

    fn now(&self) -> Instant {
        tokio::time::Instant::now().into()
    }
}

impl Sleep for Deadline {}

impl Future for Deadline {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let mut timer = self.timer.0.lock();
        let timer = timer.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(self.at)));
        loop {
            ready!(timer.as_mut().poll(cx));
            if timer.deadline() >= self.at {
                return Poll::Ready(());
            }
            timer.as_mut().reset(self.at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn earlier_request_does_not_shorten_a_timeout() {
        let timer = HeadTimer::default();
        timer.sleep(Duration::from_millis(1)).await;
        let deadline = timer.now() + Duration::from_millis(50);
        timer.sleep_until(deadline).await;
        assert!(timer.now() >= deadline);
    }
}
