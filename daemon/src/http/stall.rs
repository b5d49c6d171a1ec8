//! Write timeouts for clients that stop reading, which TCP would otherwise keep connected indefinitely.

use std::io::{self, ErrorKind, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::http::{HeaderMap, HeaderValue, header};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::limits::{
    ANSWER_STALL_TIMEOUT, CROWDED_STREAM_STALL_TIMEOUT, CROWDED_WATCH_STALL_TIMEOUT,
    STREAM_STALL_TIMEOUT, WATCH_STALL_TIMEOUT,
};

/// What only so many clients have at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Place {
    Listing,
    Watch,
}

/// How long a client may take nothing of its answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Patience {
    /// In any case.
    pub(super) usual: Duration,
    /// While others want its place.
    pub(super) crowded: Duration,
    pub(super) place: Option<Place>,
}

/// How long a client may take nothing of an answer with these headers.
pub(super) fn patience(headers: &HeaderMap) -> Patience {
    let (usual, crowded, place) = match headers.get(header::CONTENT_TYPE).map(HeaderValue::as_bytes)
    {
        Some(b"application/x-ndjson") => (
            STREAM_STALL_TIMEOUT,
            CROWDED_STREAM_STALL_TIMEOUT,
            Some(Place::Listing),
        ),
        Some(b"text/event-stream") => (
            WATCH_STALL_TIMEOUT,
            CROWDED_WATCH_STALL_TIMEOUT,
            Some(Place::Watch),
        ),
        _ => (ANSWER_STALL_TIMEOUT, ANSWER_STALL_TIMEOUT, None),
    };
    Patience {
        usual,
        crowded,
        place,
    }
}

/// Returns once a client that takes nothing from now on is to be cut off. Whoever wants a place says so by `wanted`.
async fn given_up(patience: Patience, mut wanted: watch::Receiver<Option<Place>>) {
    let place_wanted = async {
        sleep(patience.crowded).await;
        wanted.mark_unchanged();
        while wanted.changed().await.is_ok() && *wanted.borrow_and_update() != patience.place {}
    };
    tokio::select! {
        () = sleep(patience.usual) => {}
        () = place_wanted => {}
    }
}

/// A connection whose writes fail once the client has taken nothing for too long. While nothing waits to be taken, no time runs.
pub(super) struct Impatient<S> {
    stream: S,
    /// By the answer that was begun last.
    patience: watch::Receiver<Patience>,
    wanted: watch::Receiver<Option<Place>>,
    /// Ends when the client has taken nothing for too long since it was made.
    stalled: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
}

impl<S> Impatient<S> {
    pub(super) fn new(
        stream: S,
        patience: watch::Receiver<Patience>,
        wanted: watch::Receiver<Option<Place>>,
    ) -> Self {
        Self {
            stream,
            patience,
            wanted,
            stalled: None,
        }
    }

    /// What came of a write, or that the client was waited for long enough.
    fn judge(
        &mut self,
        context: &mut Context<'_>,
        written: Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        if written.is_ready() {
            self.stalled = None;
            return written;
        }
        let stalled = self.stalled.get_or_insert_with(|| {
            Box::pin(given_up(*self.patience.borrow(), self.wanted.clone()))
        });
        ready!(stalled.as_mut().poll(context));
        tracing::info!(patience = ?*self.patience.borrow(), "closing connection: the client stopped reading the response");
        Poll::Ready(Err(ErrorKind::TimedOut.into()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Impatient<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Impatient<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.judge(context, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(context, parts);
        self.judge(context, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};
    use tokio::time::timeout;

    use super::*;

    const EVER: Duration = Duration::from_secs(3_600);

    /// A server's and a client's end, with room for 16 bytes between.
    fn connection(usual: Duration) -> (Impatient<DuplexStream>, DuplexStream) {
        let (near, far) = duplex(16);
        let patience = Patience {
            usual,
            crowded: EVER,
            place: None,
        };
        (
            Impatient::new(near, watch::channel(patience).1, watch::channel(None).1),
            far,
        )
    }

    #[tokio::test]
    async fn a_client_is_cut_off_when_it_takes_nothing_and_not_when_it_is_slow_or_has_nothing_to_take()
     {
        let (mut server, client) = connection(Duration::from_millis(50));
        server.write_all(&[0; 16]).await.unwrap();
        assert_eq!(
            server.write_all(&[0; 1]).await.unwrap_err().kind(),
            ErrorKind::TimedOut
        );
        drop(client);
        let (mut server, mut client) = connection(Duration::from_millis(200));
        // Pauses of half of what is allowed, which together are longer. The client comes first whenever both could go on.
        let slow = async {
            for _ in 0..5 {
                sleep(Duration::from_millis(100)).await;
                client.read_exact(&mut [0; 16]).await.unwrap();
            }
        };
        let ((), written) = join(slow, server.write_all(&[0; 5 * 16])).await;
        written.unwrap();
        // Nothing waits to be taken, for longer than is allowed.
        sleep(Duration::from_millis(300)).await;
        let mut taken = [0; 32];
        let (read, written) = join(client.read_exact(&mut taken), server.write_all(&[0; 32])).await;
        assert!(read.is_ok() && written.is_ok());
    }

    #[tokio::test]
    async fn a_client_that_takes_nothing_is_cut_off_earlier_when_its_place_is_wanted() {
        let (listing, watched) = (Some(Place::Listing), Some(Place::Watch));
        for (crowded, place, cut) in [
            (EVER, watched, false),
            (Duration::ZERO, watched, true),
            (Duration::ZERO, listing, false),
        ] {
            let (near, _far) = duplex(16);
            let (wanted, rung) = watch::channel(None);
            let mut server = Impatient::new(
                near,
                watch::channel(Patience {
                    usual: EVER,
                    crowded,
                    place,
                })
                .1,
                rung,
            );
            let mut write = std::pin::pin!(server.write_all(&[0; 17]));
            assert!(
                timeout(Duration::from_millis(50), write.as_mut())
                    .await
                    .is_err(),
                "nobody wants it"
            );
            wanted.send_replace(watched);
            let written =
                timeout(Duration::from_millis(if cut { 60_000 } else { 50 }), write).await;
            assert_eq!(
                written.ok().map(|written| written.unwrap_err().kind()),
                cut.then_some(ErrorKind::TimedOut)
            );
        }
    }

    #[test]
    fn a_listing_may_be_left_unread_for_longest_and_a_watch_longer_than_any_other_answer() {
        let of = |kind: &'static str| {
            patience(&HeaderMap::from_iter([(
                header::CONTENT_TYPE,
                HeaderValue::from_static(kind),
            )]))
        };
        let (listing, watch, other) = (
            of("application/x-ndjson"),
            of("text/event-stream"),
            of("application/json"),
        );
        assert!(listing.usual > watch.usual && watch.usual > other.usual);
        assert!(
            listing.crowded > watch.crowded && listing.crowded > Duration::from_secs(300),
            "one key a second for five minutes"
        );
        assert_eq!(other, patience(&HeaderMap::new()));
    }
}
