//! libp2p's WebSocket transport: the byte stream travels in binary messages, optionally inside TLS.
//!
//! This uses tungstenite in place of `libp2p-websocket`. That crate enables a second rustls provider, which makes
//! `ClientConfig::builder` panic in applications, and it lets a dialled peer send frames of 256 MiB.

use std::future::ready;
use std::io;
use std::sync::{Arc, LazyLock};

use futures::{SinkExt as _, TryStreamExt as _};
use libp2p::Multiaddr;
use libp2p::multiaddr::Protocol;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{CertificateError, ClientConfig, RootCertStore};
use rw_stream_sink::RwStreamSink;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_tungstenite::tungstenite::protocol::WebSocketConfig;
use tokio_tungstenite::tungstenite::{Error, Message};
use tokio_tungstenite::{WebSocketStream, accept_async_with_config, client_async_with_config};

use super::endpoint::{Endpoint, Host};

/// Longest accepted message.
const MAX_MESSAGE_BYTES: usize = 256 << 10;
/// Longest sent message, and the initial size of each connection's buffers.
const BUFFER_BYTES: usize = 16 << 10;
/// Where Debian, Red Hat, SUSE, and macOS and the BSDs keep their trusted certificates.
const SYSTEM_BUNDLES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

static SYSTEM_ROOTS: LazyLock<RootCertStore> = LazyLock::new(|| {
    let mut bundles = SYSTEM_BUNDLES.iter().map(std::fs::read);
    let pem = bundles.find_map(Result::ok).unwrap_or_default();
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(CertificateDer::pem_slice_iter(&pem).flatten());
    roots
});

pub(super) trait Duplex: futures::AsyncRead + futures::AsyncWrite + Send + Unpin {}
impl<T: futures::AsyncRead + futures::AsyncWrite + Send + Unpin> Duplex for T {}

/// A byte stream to a peer, before libp2p's handshake.
pub(super) type Socket = Box<dyn Duplex>;

/// The WebSocket part of an address.
pub(super) struct WebSocket {
    tls: bool,
    path: String,
}

impl WebSocket {
    pub(super) fn of(address: &Multiaddr) -> Option<Self> {
        let mut rest = address.iter().skip(2);
        let (tls, path) = match (rest.next()?, rest.next()) {
            (Protocol::Ws(path), _) => (false, path),
            (Protocol::Wss(path), _) | (Protocol::Tls, Some(Protocol::Ws(path))) => (true, path),
            _ => return None,
        };
        let path = format!("/{}", path.trim_start_matches('/'));
        Some(Self { tls, path })
    }

    /// Runs the client's handshakes. `private` is trusted besides the system's authorities.
    pub(super) async fn connect(
        &self,
        socket: TcpStream,
        server: &Endpoint,
        private: &RootCertStore,
    ) -> io::Result<Socket> {
        if !self.tls {
            return upgrade(format!("ws://{server}{}", self.path), socket).await;
        }
        let name = match &server.host {
            Host::Ip(ip) => ServerName::from(*ip),
            Host::Name(name) => ServerName::try_from(name.clone()).map_err(io::Error::other)?,
        };
        let socket = connector(private)?.connect(name, socket).await;
        let socket = socket.map_err(explain_tls)?;
        upgrade(format!("wss://{server}{}", self.path), socket).await
    }
}

/// Runs the server's handshake, for any path.
pub(super) async fn accept(socket: TcpStream) -> io::Result<Socket> {
    let accepted = accept_async_with_config(socket, Some(limits())).await;
    accepted.map(byte_stream).map_err(io::Error::other)
}

async fn upgrade<S>(url: String, socket: S) -> io::Result<Socket>
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    match client_async_with_config(&url, socket, Some(limits())).await {
        Ok((messages, _)) => Ok(byte_stream(messages)),
        Err(Error::Http(response)) => Err(io::Error::other(format!(
            "{url} returned {}; check that the peer runs and that the reverse proxy forwards WebSocket upgrades to its /ws port",
            response.status()
        ))),
        Err(error) => Err(io::Error::other(error)),
    }
}

fn limits() -> WebSocketConfig {
    WebSocketConfig::default()
        .read_buffer_size(BUFFER_BYTES)
        .write_buffer_size(BUFFER_BYTES)
        .max_write_buffer_size(2 * MAX_MESSAGE_BYTES)
        .max_frame_size(Some(MAX_MESSAGE_BYTES))
        .max_message_size(Some(MAX_MESSAGE_BYTES))
}

fn byte_stream<S>(messages: WebSocketStream<S>) -> Socket
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let chunks = messages
        .try_filter(|message| ready(message.is_binary()))
        .map_ok(|message| Vec::from(message.into_data()))
        .map_err(io::Error::other)
        .sink_map_err(io::Error::other)
        .with_flat_map(|written: Vec<u8>| {
            // Noise writes several frames at once.
            let parts = written.chunks(BUFFER_BYTES);
            let parts = parts.map(|part| Ok(Message::binary(part.to_vec())));
            futures::stream::iter(parts.collect::<Vec<_>>())
        });
    Box::new(RwStreamSink::new(chunks))
}

fn connector(private: &RootCertStore) -> io::Result<TlsConnector> {
    let mut roots = SYSTEM_ROOTS.clone();
    roots.extend(private.roots.iter().cloned());
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(io::Error::other)?
        .with_root_certificates(roots)
        .with_no_client_auth();
    Ok(Arc::new(config).into())
}

fn explain_tls(error: io::Error) -> io::Error {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)) => {
            io::Error::other(
                "the server's certificate has an unknown issuer; trust its authority (option `ca_file`)",
            )
        }
        _ => error,
    }
}

#[cfg(test)]
mod tests {
    use futures::{AsyncReadExt as _, AsyncWriteExt as _, StreamExt as _};

    use super::*;

    /// A dialler's byte stream, and the server's end without limits.
    async fn pair() -> (Socket, WebSocketStream<tokio::io::DuplexStream>) {
        let (near, far) = tokio::io::duplex(4 * MAX_MESSAGE_BYTES);
        let client = upgrade("ws://peer.test/".into(), near);
        let (client, server) = tokio::join!(client, tokio_tungstenite::accept_async(far));
        (client.unwrap(), server.unwrap())
    }

    #[tokio::test]
    async fn only_binary_messages_carry_the_stream() {
        let (mut client, mut server) = pair().await;
        client.write_all(b"out").await.unwrap();
        client.flush().await.unwrap();
        let sent = server.next().await.unwrap().unwrap();
        assert_eq!(sent, Message::binary("out"));
        let ping = Message::Ping("?".into());
        for message in [Message::binary("a"), ping, Message::binary("b")] {
            server.send(message).await.unwrap();
        }
        let mut received = [0; 2];
        client.read_exact(&mut received).await.unwrap();
        assert_eq!(&received, b"ab");
    }

    #[tokio::test]
    async fn large_write_is_split_into_acceptable_messages() {
        let (mut client, mut server) = pair().await;
        let sent: Vec<u8> = (0..=250).cycle().take(2 * MAX_MESSAGE_BYTES).collect();
        client.write_all(&sent).await.unwrap();
        client.flush().await.unwrap();
        let mut received = Vec::new();
        while received.len() < sent.len() {
            let message = server.next().await.unwrap().unwrap().into_data();
            assert!(message.len() <= MAX_MESSAGE_BYTES);
            received.extend(message);
        }
        assert!(received == sent);
    }

    #[tokio::test]
    async fn oversized_message_fails_the_connection() {
        let (mut client, mut server) = pair().await;
        for len in [MAX_MESSAGE_BYTES, MAX_MESSAGE_BYTES + 1] {
            server.send(Message::binary(vec![0; len])).await.unwrap();
            let read = client.read_exact(&mut vec![0; len]).await;
            assert_eq!(read.is_ok(), len == MAX_MESSAGE_BYTES);
        }
    }
}
