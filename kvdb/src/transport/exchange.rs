//! Protocols with one request and one response per stream. The sender ends each message by closing its direction of the stream.

use std::time::Duration;

use bytes::Bytes;
use futures::{AsyncReadExt as _, AsyncWriteExt as _, StreamExt as _};
use libp2p::{PeerId, Stream};
use tokio::time::timeout;

use super::{OpenError, Streams};

/// A protocol and its limits.
#[derive(Debug, Clone, Copy)]
pub struct Exchange {
    /// The protocol's name.
    pub protocol: &'static str,
    /// The maximum size of a request.
    pub request_bytes: u64,
    /// The maximum size of a response.
    pub response_bytes: u64,
    /// The timeout for a whole exchange.
    pub timeout: Duration,
}

impl Exchange {
    /// Sends a request to a connected peer and returns its response, which is empty if the peer refuses the request.
    ///
    /// # Errors
    /// The peer lacks the protocol, or does not respond.
    pub async fn ask(
        self,
        streams: &Streams,
        peer: PeerId,
        request: &[u8],
    ) -> Result<Bytes, OpenError> {
        let exchange = async {
            let stream = streams
                .negotiate_within(peer, self.protocol, self.timeout)
                .await?;
            let response = self.send(stream, request).await;
            response.ok_or(OpenError::Unreachable)
        };
        timeout(self.timeout, exchange)
            .await
            .unwrap_or(Err(OpenError::Unreachable))
    }

    /// Asks a connected peer. `None` if it does not respond.
    pub async fn try_call(self, streams: &Streams, peer: PeerId, request: &[u8]) -> Option<Bytes> {
        self.ask(streams, peer, request).await.ok()
    }

    /// Sends a request, after waiting for a dial if the peer is not connected. `None` if it does not respond.
    pub async fn call(self, mut streams: Streams, peer: PeerId, request: &[u8]) -> Option<Bytes> {
        let exchange = async {
            let stream = streams.open_passive(peer, self.protocol).await.ok()?;
            self.send(stream, request).await
        };
        timeout(self.timeout, exchange).await.ok()?
    }

    async fn send(self, mut stream: Stream, request: &[u8]) -> Option<Bytes> {
        write(&mut stream, request).await?;
        read(&mut stream, self.response_bytes).await
    }

    /// Serves one stream. The handler refuses the request with `None`.
    pub async fn respond<F: Future<Output = Option<Bytes>>>(
        self,
        peer: PeerId,
        mut stream: Stream,
        handler: impl FnOnce(PeerId, Bytes) -> F,
    ) {
        let respond = async {
            let request = read(&mut stream, self.request_bytes).await?;
            write(&mut stream, &handler(peer, request).await?).await
        };
        if timeout(self.timeout, respond).await != Ok(Some(())) {
            tracing::debug!(%peer, self.protocol, "dropping an invalid, refused or interrupted request");
        }
    }

    /// Registers the protocol and returns the future that serves it.
    pub(crate) fn serve<F: Future<Output = Option<Bytes>>, H: Fn(PeerId, Bytes) -> F>(
        self,
        streams: &Streams,
        concurrency: usize,
        handler: H,
    ) -> impl Future<Output = ()> + use<F, H> {
        let incoming = streams.accept_queued(self.protocol);
        async move {
            let Some(incoming) = incoming else { return };
            let serve = |(peer, stream)| self.respond(peer, stream, &handler);
            incoming.for_each_concurrent(concurrency, serve).await;
        }
    }
}

async fn read(stream: &mut Stream, limit: u64) -> Option<Bytes> {
    let mut bytes = Vec::new();
    stream.take(limit).read_to_end(&mut bytes).await.ok()?;
    Some(bytes.into())
}

async fn write(stream: &mut Stream, bytes: &[u8]) -> Option<()> {
    stream.write_all(bytes).await.ok()?;
    stream.close().await.ok()
}
