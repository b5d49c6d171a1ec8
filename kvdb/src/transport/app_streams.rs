//! Application protocol streams over the node's connections.

use std::time::Duration;

use futures::stream::{BoxStream, poll_fn};
use libp2p::{PeerId, Stream, StreamProtocol};
use tokio::sync::{mpsc, oneshot};

use super::handle::Command;
use super::links::{Links, OpenError};

/// The longest wait for a connection.
const DIAL_TIMEOUT: Duration = Duration::from_secs(30);

/// Opens and accepts streams of protocols that this crate does not know.
#[derive(Clone)]
pub struct Streams(libp2p_stream::Control, mpsc::WeakSender<Command>, Links);

// Earlier releases made this type unwind safe, so it must stay so. A panic cannot leave the shared handles half updated.
impl std::panic::UnwindSafe for Streams {}
impl std::panic::RefUnwindSafe for Streams {}

impl std::fmt::Debug for Streams {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Streams")
    }
}

impl Streams {
    pub(super) fn new(
        control: libp2p_stream::Control,
        commands: mpsc::WeakSender<Command>,
        links: Links,
    ) -> Self {
        Self(control, commands, links)
    }

    /// Accepts inbound streams for a protocol; `None` if it is already registered. Streams not consumed in time are refused.
    pub fn accept(&mut self, protocol: &'static str) -> Option<libp2p_stream::IncomingStreams> {
        if self.2.protocols().contains(&protocol) {
            return None;
        }
        self.0.accept(StreamProtocol::new(protocol)).ok()
    }

    /// As [`Self::accept`], but queues a burst of streams instead of refusing it.
    pub fn accept_queued(
        &self,
        protocol: &'static str,
    ) -> Option<BoxStream<'static, (PeerId, Stream)>> {
        let mut incoming = self.2.listen(protocol)?;
        Some(Box::pin(poll_fn(move |context| {
            incoming.poll_recv(context)
        })))
    }

    /// Opens a stream without waiting for the negotiation of earlier ones. `None` if the peer is not connected or refuses it.
    pub async fn open_concurrently(&self, peer: PeerId, protocol: &'static str) -> Option<Stream> {
        self.negotiate(peer, protocol).await.ok()
    }

    /// Opens a stream to a peer, connecting to it first if an address is known.
    ///
    /// # Errors
    /// When the peer is not reached or does not speak the protocol.
    pub async fn open(&mut self, peer: PeerId, protocol: &'static str) -> Result<Stream, String> {
        if let Some(commands) = self.1.upgrade() {
            let (reply, dialling) = oneshot::channel();
            // Both calls fail only if the network has stopped, which `open_passive` reports.
            let _ = commands.send(Command::Connect(peer, reply)).await;
            let _ = dialling.await;
        }
        self.open_passive(peer, protocol).await
    }

    /// As [`Self::open`], but leaves dialling and its backoff to discovery. For callers that retry often.
    ///
    /// # Errors
    /// The peer is unreachable or does not support the protocol.
    pub async fn open_passive(
        &mut self,
        peer: PeerId,
        protocol: &'static str,
    ) -> Result<Stream, String> {
        let link = tokio::time::timeout(DIAL_TIMEOUT, self.2.connect(peer)).await;
        let link = link.map_err(|_| OpenError::Unreachable.to_string())??;
        link.open(protocol).await.map_err(|error| error.to_string())
    }

    /// As [`Self::open_concurrently`], with the cause of a failure.
    pub(crate) async fn negotiate(
        &self,
        peer: PeerId,
        protocol: &'static str,
    ) -> Result<Stream, OpenError> {
        self.2.open(peer, protocol).await
    }

    /// As [`Self::negotiate`], with the caller's timeout.
    pub(super) async fn negotiate_within(
        &self,
        peer: PeerId,
        protocol: &'static str,
        timeout: Duration,
    ) -> Result<Stream, OpenError> {
        let link = self.2.newest(peer).ok_or(OpenError::Unreachable)?;
        link.open_within(protocol, timeout).await
    }

    /// Whether a peer responds that it does not speak the protocol. False if it is unreachable.
    #[doc(hidden, alias = "internal")]
    pub async fn lacks_protocol(&mut self, peer: PeerId, protocol: &'static str) -> bool {
        matches!(
            self.negotiate(peer, protocol).await,
            Err(OpenError::Unsupported(_))
        )
    }

    /// Whether a connected peer has identified itself as a release before 0.5.0.
    #[doc(hidden, alias = "internal")]
    pub fn predates_0_5(&self, peer: PeerId) -> bool {
        self.2
            .newest(peer)
            .is_some_and(|link| link.predates_0_5.get() == Some(&true))
    }

    /// Whether a peer is connected and runs release 0.5.0 or later. `protocol` must be new in that release: if the peer has not identified
    /// itself, which can fail, its support for `protocol` decides.
    #[doc(hidden, alias = "internal")]
    pub async fn runs_0_5_or_later(&self, peer: PeerId, protocol: &'static str) -> bool {
        let Some(link) = self.2.newest(peer) else {
            return false;
        };
        if link.predates_0_5.get().is_none() && link.open(protocol).await.is_ok() {
            link.predates_0_5.get_or_init(|| false);
        }
        link.predates_0_5.get() == Some(&false)
    }
}
