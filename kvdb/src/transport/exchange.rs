//! Protocols with one request and one response per stream. Each ends with its direction of the stream.

use std::time::Duration;

use bytes::Bytes;
use futures::{AsyncReadExt as _, AsyncWriteExt as _, StreamExt as _};
use libp2p::{PeerId, Stream};
use tokio::time::timeout;

use super::{OpenError, Streams};

/// A protocol and its limits.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Exchange {
    pub(crate) protocol: &'static str,
    pub(crate) request_bytes: u64,
    pub(crate) response_bytes: u64,
    pub(crate) concurrency: usize,
    pub(crate) timeout: Duration,
}

impl Exchange {
    /// The response is empty if the peer refuses the request.
    pub(crate) async fn ask(
        self,
        streams: &Streams,
        peer: PeerId,
        request: &[u8],
    ) -> Result<Bytes, OpenError> {
        let exchange = async {
            let mut stream = streams.negotiate(peer, self.protocol).await?;
            write(&mut stream, request)
                .await
                .ok_or(OpenError::Unreachable)?;
            read(&mut stream, self.response_bytes)
                .await
                .ok_or(OpenError::Unreachable)
        };
        timeout(self.timeout, exchange)
            .await
            .unwrap_or(Err(OpenError::Unreachable))
    }

    /// Registers the protocol and returns the future that serves it. The handler refuses a request with `None`.
    pub(crate) fn serve<F: Future<Output = Option<Bytes>>, H: Fn(PeerId, Bytes) -> F>(
        self,
        streams: &Streams,
        handler: H,
    ) -> impl Future<Output = ()> + use<F, H> {
        let incoming = streams.accept_queued(self.protocol);
        async move {
            let Some(incoming) = incoming else { return };
            let handler = &handler;
            let serve = |(peer, mut stream)| async move {
                let respond = async {
                    let request = read(&mut stream, self.request_bytes).await?;
                    write(&mut stream, &handler(peer, request).await?).await
                };
                if timeout(self.timeout, respond).await != Ok(Some(())) {
                    tracing::debug!(%peer, self.protocol, "dropping an invalid, refused or interrupted request");
                }
            };
            incoming.for_each_concurrent(self.concurrency, serve).await;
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
