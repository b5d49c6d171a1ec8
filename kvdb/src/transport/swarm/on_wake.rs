//! Skips needless polls of an expensive stream that shares its task with busier sources.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures::task::AtomicWaker;
use futures::{Stream, StreamExt as _};

/// Polls a pending stream again only after it was woken or borrowed mutably. The borrow counts
/// because a swarm queues work without waking itself.
pub(super) struct OnWake<S> {
    stream: S,
    signal: Arc<Signal>,
}

#[derive(Default)]
struct Signal {
    idle: AtomicBool,
    task: AtomicWaker,
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.idle.store(false, Ordering::SeqCst);
        self.task.wake();
    }
}

impl<S: Stream + Unpin> OnWake<S> {
    pub(super) fn new(stream: S) -> Self {
        let signal = Arc::default();
        Self { stream, signal }
    }

    /// The next item of a stream that never ends.
    pub(super) fn poll_item(&mut self, cx: &mut Context<'_>) -> Poll<S::Item> {
        self.signal.task.register(cx.waker());
        if self.signal.idle.swap(true, Ordering::SeqCst) {
            return Poll::Pending;
        }
        let waker = Waker::from(Arc::clone(&self.signal));
        let cx = &mut Context::from_waker(&waker);
        let Poll::Ready(Some(item)) = self.stream.poll_next_unpin(cx) else {
            return Poll::Pending;
        };
        self.signal.idle.store(false, Ordering::SeqCst);
        Poll::Ready(item)
    }
}

impl<S> Deref for OnWake<S> {
    type Target = S;

    fn deref(&self) -> &S {
        &self.stream
    }
}

impl<S> DerefMut for OnWake<S> {
    fn deref_mut(&mut self) -> &mut S {
        self.signal.idle.store(false, Ordering::SeqCst);
        &mut self.stream
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn stream_is_polled_only_after_a_wakeup_an_item_or_a_change() {
        let (sender, mut receiver) = futures::channel::mpsc::unbounded();
        let polls = Cell::new(0);
        let mut stream = OnWake::new(futures::stream::poll_fn(|cx| {
            polls.set(polls.get() + 1);
            receiver.poll_next_unpin(cx)
        }));
        let cx = &mut Context::from_waker(Waker::noop());
        for _ in 0..3 {
            assert_eq!((stream.poll_item(cx), polls.get()), (Poll::Pending, 1));
        }
        let _ = &mut *stream;
        assert_eq!((stream.poll_item(cx), polls.get()), (Poll::Pending, 2));
        sender.unbounded_send(1).unwrap();
        sender.unbounded_send(2).unwrap();
        assert_eq!(stream.poll_item(cx), Poll::Ready(1));
        assert_eq!(stream.poll_item(cx), Poll::Ready(2));
    }
}
