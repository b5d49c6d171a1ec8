//! Sends the queued frames of all streams of a connection in one write.
//!
//! Yamux flushes after each frame, and reads only when it has no more to send. Deferring the flush to that read delays nothing.
//!
//! A large frame starts a new write, because Noise releases nothing of a message until all of it has arrived. At 64 kbit/s, a full
//! message would hide the beginning of a large block for 8 s, and an edge replica would take its source for dead.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures::{AsyncRead, AsyncWrite};
use libp2p::core::upgrade::{InboundConnectionUpgrade, OutboundConnectionUpgrade, UpgradeInfo};
use libp2p::yamux;

use super::rtt_probes::{HEADER_BYTES, RttProbes};

/// Yamux writes the body of a frame at once, and splits data into frames of 16 KiB.
const LARGE_FRAME_BYTES: usize = 8 << 10;

/// Yamux over a [`Coalescing`] socket.
#[derive(Clone)]
pub(super) struct Yamux(pub(super) yamux::Config);

pub(super) struct Coalescing<S> {
    socket: S,
    owes_flush: bool,
    probes: RttProbes,
}

impl<S> From<S> for Coalescing<S> {
    fn from(socket: S) -> Self {
        Self {
            socket,
            owes_flush: false,
            probes: RttProbes::default(),
        }
    }
}

impl UpgradeInfo for Yamux {
    type Info = &'static str;
    type InfoIter = std::iter::Once<Self::Info>;

    fn protocol_info(&self) -> Self::InfoIter {
        self.0.protocol_info()
    }
}

impl<S: AsyncRead + AsyncWrite + Send + Unpin + 'static> InboundConnectionUpgrade<S> for Yamux {
    type Output = yamux::Muxer<Coalescing<S>>;
    type Error = io::Error;
    type Future = futures::future::Ready<io::Result<Self::Output>>;

    fn upgrade_inbound(self, socket: S, info: Self::Info) -> Self::Future {
        self.0.upgrade_inbound(Coalescing::from(socket), info)
    }
}

impl<S: AsyncRead + AsyncWrite + Send + Unpin + 'static> OutboundConnectionUpgrade<S> for Yamux {
    type Output = yamux::Muxer<Coalescing<S>>;
    type Error = io::Error;
    type Future = futures::future::Ready<io::Result<Self::Output>>;

    fn upgrade_outbound(self, socket: S, info: Self::Info) -> Self::Future {
        self.0.upgrade_outbound(Coalescing::from(socket), info)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for Coalescing<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        if self.owes_flush {
            // Do not wait for the flush: two peers that both write would deadlock if neither read.
            self.owes_flush = Pin::new(&mut self.socket).poll_flush(cx)?.is_pending();
        }
        Pin::new(&mut self.socket).poll_read(cx, bytes)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Coalescing<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.probes.is_surplus(bytes) {
            return Poll::Ready(Ok(HEADER_BYTES));
        }
        if self.owes_flush && bytes.len() >= LARGE_FRAME_BYTES {
            ready!(Pin::new(&mut self.socket).poll_flush(cx))?;
        }
        self.owes_flush = true;
        let count = ready!(Pin::new(&mut self.socket).poll_write(cx, bytes))?;
        self.probes.written(bytes, count);
        Poll::Ready(Ok(count))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.socket).poll_flush(cx))?;
        Pin::new(&mut self.socket).poll_close(cx)
    }
}

#[cfg(test)]
mod tests {
    use futures::AsyncWriteExt as _;
    use futures::io::BufWriter;

    use super::*;

    #[tokio::test]
    async fn small_frames_do_not_wait_for_a_large_one() {
        let mut socket = Coalescing::from(BufWriter::with_capacity(64 << 10, Vec::<u8>::new()));
        for (len, sent) in [(4, 0), (12, 0), (LARGE_FRAME_BYTES, 16)] {
            socket.write_all(&vec![7; len]).await.unwrap();
            assert_eq!(socket.socket.get_ref().len(), sent);
        }
    }
}
