//! Detects clients that disconnect from an idle stream.
//!
//! A client may close its sending side and still expect a response, so the server does not abort on
//! end of input. A full close looks the same until a write fails, which would let an idle watch keep
//! its slot. A stream therefore ends once the input has ended and nothing was sent for a while.

use std::io::{self, ErrorKind};
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, ReadBuf};
use tokio::time::{Sleep, sleep};

use crate::limits::HALF_CLOSED_IDLE_TIMEOUT;

#[derive(Default)]
pub(super) struct HangupDetector {
    /// The first byte of the next request, if probing consumed it.
    pub(super) peeked: Option<u8>,
    /// Runs from the end of input or the last write after it.
    idle: Option<Pin<Box<Sleep>>>,
}

impl HangupDetector {
    pub(super) fn wrote(&mut self) {
        self.idle = None;
    }

    /// Fails if the client is gone; otherwise arranges a wakeup for when that may change.
    pub(super) fn probe(
        &mut self,
        input: Pin<&mut impl AsyncRead>,
        context: &mut Context<'_>,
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
        let idle = self
            .idle
            .get_or_insert_with(|| Box::pin(sleep(HALF_CLOSED_IDLE_TIMEOUT)));
        match idle.as_mut().poll(context) {
            Poll::Ready(()) => Err(ErrorKind::ConnectionAborted.into()),
            Poll::Pending => Ok(()),
        }
    }
}
