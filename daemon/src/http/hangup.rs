//! Detects clients that disconnect from an idle stream, a waiting read or a running deletion.
//!
//! A client may close its sending side and still expect a response, so the server does not abort on end of input. A full close
//! looks the same until a write fails. A stream, which can be resumed, therefore ends once the input has ended and nothing was sent
//! for a while. A waiting read sends the first bytes of its status line early, and ends if that fails or another client needs its
//! slot. A deletion ends at once, unless its client may be one that half-closes.

use std::io::{self, ErrorKind};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};

use crate::limits::HALF_CLOSED_IDLE_TIMEOUT;

/// Every response begins with these bytes.
const STATUS_LINE: &[u8] = b"HTTP/1.";

#[derive(Default)]
pub(super) struct HangupDetector {
    /// The first byte of the next request, if probing consumed it.
    pub(super) peeked: Option<u8>,
    /// Runs from the end of input or the last write after it.
    idle: Option<BoxFuture<'static, ()>>,
    /// The bytes of the next response that were sent early.
    sent_early: usize,
    next_byte: Option<Pin<Box<Sleep>>>,
}

impl HangupDetector {
    pub(super) fn wrote(&mut self) {
        self.idle = None;
    }

    /// The number of bytes at the start of a write that were sent already.
    pub(super) fn skip(&mut self, available: usize) -> usize {
        let skipped = self.sent_early.min(available);
        self.sent_early -= skipped;
        skipped
    }

    /// After the end of input, sends one byte of the response at a time. A closed socket resets the connection at the first, so the
    /// second fails.
    pub(super) fn send_early(
        &mut self,
        mut output: Pin<&mut impl AsyncWrite>,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        while let Some(byte) = STATUS_LINE
            .get(self.sent_early)
            .filter(|_| self.idle.is_some())
        {
            let timer = || Box::pin(sleep(HALF_CLOSED_IDLE_TIMEOUT / 2));
            ready!(
                self.next_byte
                    .get_or_insert_with(timer)
                    .as_mut()
                    .poll(context)
            );
            self.sent_early += ready!(output.as_mut().poll_write(context, &[*byte]))?;
            self.next_byte = None;
        }
        Poll::Ready(Ok(()))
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
