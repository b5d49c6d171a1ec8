//! Detects clients that disconnect from an idle stream, a waiting read or a running deletion.
//!
//! A client may close its sending side and still expect a response, so the server does not abort on
//! end of input. A full close looks the same until a write fails, which would let an idle watch keep
//! its slot. A stream therefore ends once the input has ended and nothing was sent for a while. A read that has
//! yet to respond cannot be resumed, so it ends only if another client also needs its slot. A deletion ends at once, unless
//! its client may be one that half-closes.

use std::io::{self, ErrorKind};
use std::pin::Pin;
use std::task::{Context, Poll};

use futures::future::BoxFuture;
use tokio::io::{AsyncRead, ReadBuf};

#[derive(Default)]
pub(super) struct HangupDetector {
    /// The first byte of the next request, if probing consumed it.
    pub(super) peeked: Option<u8>,
    /// Runs from the end of input or the last write after it.
    idle: Option<BoxFuture<'static, ()>>,
}

impl HangupDetector {
    pub(super) fn wrote(&mut self) {
        self.idle = None;
    }

    /// Fails once the input has ended and `timeout` has passed; otherwise arranges a wakeup for when that may change.
    pub(super) fn probe(
        &mut self,
        input: Pin<&mut impl AsyncRead>,
        context: &mut Context<'_>,
        timeout: impl FnOnce() -> BoxFuture<'static, ()>,
    ) -> io::Result<()> {
        let mut byte = [0];
        let mut byte = ReadBuf::new(&mut byte);
        if self.peeked.is_some() || input.poll_read(context, &mut byte)?.is_pending() {
            return Ok(());
        }
        self.peeked = byte.filled().first().copied();
        if self.peeked.is_some() {
            // The server may already be waiting for this byte.
            context.waker().wake_by_ref();
            return Ok(());
        }
        match self.idle.get_or_insert_with(timeout).as_mut().poll(context) {
            Poll::Ready(()) => Err(ErrorKind::ConnectionAborted.into()),
            Poll::Pending => Ok(()),
        }
    }
}
