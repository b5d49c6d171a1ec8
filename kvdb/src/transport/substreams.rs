//! Ends a connection's streams when this node closes it. Yamux would leave their readers and writers waiting forever.

use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use futures::task::AtomicWaker;
use futures::{AsyncRead, AsyncWrite};
use libp2p::core::muxing::SubstreamBox;

/// The streams of one connection. Once it is dropped, their calls fail instead of waiting.
#[derive(Default)]
pub(super) struct Substreams(Vec<Weak<Signal>>);

impl Substreams {
    pub(super) fn track(&mut self, inner: SubstreamBox) -> Substream {
        if self.0.len() == self.0.capacity() {
            self.0.retain(|it| it.strong_count() > 0);
        }
        let signal = Arc::default();
        self.0.push(Arc::downgrade(&signal));
        Substream { inner, signal }
    }
}

impl Drop for Substreams {
    fn drop(&mut self) {
        for signal in self.0.iter().filter_map(Weak::upgrade) {
            signal.is_closed.store(true, Ordering::SeqCst);
            signal.reader.wake();
            signal.writer.wake();
        }
    }
}

#[derive(Default)]
struct Signal {
    is_closed: AtomicBool,
    reader: AtomicWaker,
    writer: AtomicWaker,
}

pub(super) struct Substream {
    inner: SubstreamBox,
    signal: Arc<Signal>,
}

impl Substream {
    fn or_closed<T>(
        &self,
        poll: Poll<io::Result<T>>,
        waker: &AtomicWaker,
        cx: &Context<'_>,
    ) -> Poll<io::Result<T>> {
        if poll.is_pending() {
            waker.register(cx.waker());
            if self.signal.is_closed.load(Ordering::SeqCst) {
                return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
            }
        }
        poll
    }
}

impl AsyncRead for Substream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let poll = Pin::new(&mut self.inner).poll_read(cx, buffer);
        self.or_closed(poll, &self.signal.reader, cx)
    }
}

impl AsyncWrite for Substream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let poll = Pin::new(&mut self.inner).poll_write(cx, bytes);
        self.or_closed(poll, &self.signal.writer, cx)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let poll = Pin::new(&mut self.inner).poll_flush(cx);
        self.or_closed(poll, &self.signal.writer, cx)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let poll = Pin::new(&mut self.inner).poll_close(cx);
        self.or_closed(poll, &self.signal.writer, cx)
    }
}
