//! The accept loop: connection limits, TLS and shutdown.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};
use tokio::time::sleep;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::client::Client;
use super::connection;
use super::limits::{AUTHENTICATION_GRACE, KEEPALIVE};
use super::order::Router;
use super::reply::{Error, Reply};
use super::scan::Cursors;
use super::script::{cache::Scripts, doubts::Doubts, log::StopLog};
use super::shared::Shared;
use super::wire::Wire;
use crate::config::{RedisConfig, TlsConfig};
use crate::http::ConnectionSlots;
use crate::http::tls::trusts;
use crate::limits::HEAD_TIMEOUT;

/// Connections that have yet to authenticate may take one in so many of the node's connections.
const UNAUTHENTICATED_DIVISOR: usize = 16;
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The first byte of a TLS connection.
const HANDSHAKE_RECORD: u8 = 22;

/// A bound address that is not served yet.
pub(crate) struct Listener {
    socket: TcpListener,
    config: RedisConfig,
}

/// When this is dropped, connections close after their current commands.
pub(crate) struct Server {
    pub(crate) address: SocketAddr,
    _stop: DropGuard,
}

impl Listener {
    pub(crate) async fn bind(mut config: RedisConfig) -> io::Result<Self> {
        let socket = TcpListener::bind(config.listen).await?;
        config.listen = socket.local_addr()?;
        Ok(Self { socket, config })
    }

    /// Each connection takes one of `slots`, which the front ends share.
    pub(crate) fn serve(
        self,
        router: Arc<Router>,
        slots: ConnectionSlots,
        tls: Option<watch::Receiver<TlsConfig>>,
    ) -> Server {
        let address = self.config.listen;
        let stop = CancellationToken::new();
        let shared = Shared {
            service: Arc::clone(&router.service),
            config: self.config,
            cursors: Cursors::default(),
            scripts: Scripts::default(),
            doubts: Doubts::default(),
            stops: StopLog::default(),
            router,
        };
        let accepting = accept(self.socket, shared.into(), slots, tls, stop.clone());
        kvdb::task::spawn(stop.clone().run_until_cancelled_owned(accepting));
        Server {
            address,
            _stop: stop.drop_guard(),
        }
    }
}

async fn accept(
    listener: TcpListener,
    shared: Arc<Shared>,
    slots: ConnectionSlots,
    tls: Option<watch::Receiver<TlsConfig>>,
    stop: CancellationToken,
) {
    let lobby = Arc::new(Semaphore::new(
        shared
            .service
            .budget
            .connections
            .div_ceil(UNAUTHENTICATED_DIVISOR),
    ));
    for id in 1..=u64::MAX {
        let (stream, address) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "cannot accept a Redis connection");
                sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };
        kvdb::internal::note_activity();
        // The semaphores are never closed.
        let seat = Arc::clone(&lobby).acquire_owned().await;
        let slot = slots.acquire().await;
        drop(stream.set_nodelay(true));
        drop(SockRef::from(&stream).set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE)));
        let sender = shared.service.sender_of(&stream);
        let client = Client::new(Arc::clone(&shared), id, address, sender);
        let admitted = client.admitted.clone();
        let lobby = Arc::clone(&lobby);
        let tls = tls.clone();
        let stop = stop.child_token();
        kvdb::task::spawn(async move {
            let displaced = async {
                if admitted
                    .run_until_cancelled(overdue(&lobby, &stop))
                    .await
                    .is_none()
                {
                    drop(seat);
                    std::future::pending::<()>().await;
                }
            };
            tokio::select! {
                biased;
                () = displaced => {}
                served = serve(client, stream, tls, &stop) => tracing::debug!(error = ?served.err(), "a Redis connection ended"),
            }
            drop(slot);
        });
    }
}

/// Resolves when a client has had its time to authenticate, which is short if others are waiting.
async fn overdue(lobby: &Semaphore, stop: &CancellationToken) {
    let accepted = Instant::now();
    while stop
        .run_until_cancelled(sleep(AUTHENTICATION_GRACE))
        .await
        .is_some()
        && lobby.available_permits() > 0
        && accepted.elapsed() < HEAD_TIMEOUT
    {}
}

async fn serve(
    client: Client,
    stream: TcpStream,
    tls: Option<watch::Receiver<TlsConfig>>,
    stop: &CancellationToken,
) -> io::Result<()> {
    let Some(mut config) = tls else {
        return connection::serve(client, Wire::new(stream), stop).await;
    };
    let mut first = [HANDSHAKE_RECORD];
    stream.peek(&mut first).await?;
    if first != [HANDSHAKE_RECORD] {
        let error = Error::new("ERR this port requires TLS; use rediss:// or redis-cli --tls");
        return Wire::new(stream).close(&Reply::Error(error)).await;
    }
    let acceptor = TlsAcceptor::from(config.borrow_and_update().server.clone());
    let stream = Box::pin(acceptor.accept(stream)).await?;
    let chain = stream
        .get_ref()
        .1
        .peer_certificates()
        .unwrap_or_default()
        .to_vec();
    let distrusted = async {
        config
            .wait_for(|config| !trusts(config, &chain))
            .await
            .is_ok()
    };
    tokio::select! {
        biased;
        true = distrusted => Err(io::Error::other("the client has no trusted certificate any more")),
        served = Box::pin(connection::serve(client, Wire::new(stream), stop)) => served,
    }
}
