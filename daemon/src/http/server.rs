//! The accept loop and graceful shutdown.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::OptionFuture;
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinHandle;

use super::app::App;
use super::connection::{Connection, ConnectionSlots, Shared, StallPolicy};
use super::stall::Timeouts;
use super::tls;
use crate::config::{DaemonConfig, TlsConfig};
use crate::limits::{DRAIN_TIMEOUT, LISTEN_BACKLOG};
use crate::rendezvous::{self, Published};
use crate::service::{Service, monitor};

/// A running HTTP interface.
pub struct Server {
    /// Dropped first, while this server still has its port.
    published: Option<Published>,
    address: SocketAddr,
    stop: watch::Sender<bool>,
    accepting: JoinHandle<()>,
    app: App,
    slots: Arc<Semaphore>,
    pub(crate) shared_slots: ConnectionSlots,
    pub(crate) tls: Option<watch::Sender<TlsConfig>>,
}

impl Server {
    /// Starts serving on a bound listener.
    ///
    /// # Errors
    /// If the listener's local address cannot be read.
    pub fn start(listener: TcpListener, app: App) -> io::Result<Self> {
        Self::start_with(listener, app, None)
    }

    pub(crate) fn start_with(
        listener: TcpListener,
        app: App,
        tls: Option<TlsConfig>,
    ) -> io::Result<Self> {
        Self::with(listener, app, tls, Timeouts::of)
    }

    fn with(
        listener: TcpListener,
        app: App,
        tls: Option<TlsConfig>,
        policy: StallPolicy,
    ) -> io::Result<Self> {
        let address = listener.local_addr()?;
        // With the default of 128, a burst loses handshakes, and clients take the second until a retransmission for a frozen server.
        drop(socket2::SockRef::from(&listener).listen(LISTEN_BACKLOG));
        // Before the first response, so that the CLI reaches a node whose probes succeed.
        let published = publish(&app.service, &local_url(&url(address, tls.is_some())));
        let (stop, stopped) = watch::channel(false);
        let slots = Arc::new(Semaphore::new(app.service.budget.connections));
        let shared = Arc::new(Shared {
            app: app.clone(),
            policy,
            slots: Arc::clone(&slots),
            crowded: watch::Sender::new(()),
        });
        let shared_slots = ConnectionSlots(Arc::clone(&shared));
        let (tls, reloaded) = tls.map(watch::channel).unzip();
        let service = Arc::clone(&app.service);
        let files = tls.clone();
        let accepting = kvdb::task::spawn(async move {
            let renew = OptionFuture::from(files.map(|files| tls::renew(files, &service)));
            tokio::select! {
                () = accept(listener, shared, reloaded, stopped) => {}
                Some(never) = renew => match never {},
                never = monitor::run(&service) => match never {},
            }
        });
        Ok(Self {
            published,
            address,
            stop,
            accepting,
            app,
            slots,
            shared_slots,
            tls,
        })
    }

    pub(crate) fn url(&self) -> String {
        url(self.address, self.tls.is_some())
    }

    /// Applies new certificates, tokens and quotas, or nothing.
    pub(crate) fn reload(&self, config: &DaemonConfig) -> Result<(), String> {
        match (&self.tls, &config.tls) {
            (Some(current), Some(new)) => {
                new.chain.check_replaces(&current.borrow().chain)?;
                current.send_replace(new.clone());
            }
            (None, None) => {}
            _ => return Err("turning TLS on or off needs a restart".to_owned()),
        }
        self.app.set_tokens(config);
        self.app.service.quotas.configure(&config.quotas);
        Ok(())
    }

    /// The listening address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Stops accepting connections, waits a bounded time for requests in progress, then aborts the rest.
    pub async fn stop(self) {
        drop(self.published);
        self.stop.send_replace(true);
        self.app.service.stop_watches();
        drop(self.accepting.await);
        let connections = self.app.service.budget.connections;
        let all = u32::try_from(connections).unwrap_or(u32::MAX);
        if tokio::time::timeout(DRAIN_TIMEOUT, self.slots.acquire_many(all))
            .await
            .is_err()
        {
            let open = connections.saturating_sub(self.slots.available_permits());
            tracing::warn!(
                open,
                "aborting requests still in progress {} s after shutdown began",
                DRAIN_TIMEOUT.as_secs()
            );
        }
    }
}

fn url(address: SocketAddr, has_tls: bool) -> String {
    let scheme = if has_tls { "https" } else { "http" };
    format!("{scheme}://{address}")
}

/// The URL at which the programs of this machine reach a server.
pub(crate) fn local_url(url: &str) -> String {
    url.replace("//0.0.0.0:", "//127.0.0.1:")
        .replace("//[::]:", "//[::1]:")
}

/// A start must work on a full disk, so a failure is only logged.
fn publish(service: &Service, url: &str) -> Option<Published> {
    let directory = service.data_dir();
    let published = rendezvous::publish(directory, url, service.tokens.keyring.user_secret());
    let logged = published.inspect_err(|error| {
        let directory = directory.display();
        tracing::error!(%error, "cannot write to {directory}, so the CLI needs `--server {url}`; free some space there, and restart the node");
    });
    logged.ok()
}

async fn accept(
    listener: TcpListener,
    shared: Arc<Shared>,
    tls: Option<watch::Receiver<TlsConfig>>,
    mut stopped: watch::Receiver<bool>,
) {
    loop {
        let accepted = tokio::select! {
            _ = stopped.wait_for(|stop| *stop) => return,
            accepted = async {
                let (stream, client) = listener.accept().await?;
                Ok::<_, io::Error>((shared.slot().await, stream, client))
            } => accepted,
        };
        kvdb::internal::note_activity();
        match accepted {
            Ok((slot, stream, client)) => {
                // Responses are written whole, so Nagle's algorithm would only delay them.
                drop(stream.set_nodelay(true));
                let mut connection = Connection::new(Arc::clone(&shared), stopped.clone());
                connection.client = Some(client);
                connection.sender = shared.app.service.sender_of(&stream);
                let tls = tls.clone();
                kvdb::task::spawn(async move {
                    match tls {
                        // Boxed, so that plain connections do not pay for its buffers.
                        Some(config) => Box::pin(tls::serve(connection, stream, config)).await,
                        None => connection.serve_http1(stream).await,
                    }
                    drop(slot);
                });
            }
            Err(error) => {
                // Out of file descriptors, most likely: waiting lets others close theirs.
                tracing::warn!(%error, "cannot accept a connection");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use kvdb::limits::MAX_LIST_STREAMS;
    use kvdb::{Database, Durability, Key, Node, NodeOptions};
    use tempfile::TempDir;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpSocket, TcpStream};
    use tokio::time::{sleep, timeout};

    use super::*;
    use crate::config::HttpConfig;
    use crate::limits::{HEAD_TIMEOUT, STOPPING_STALL_TIMEOUT, STREAM_STALL_TIMEOUT};

    const REQUEST: &[u8] = b"GET /healthz HTTP/1.1\r\nhost: localhost\r\n\r\n";

    async fn serving(dir: &TempDir, policy: StallPolicy) -> (Node, App, Server) {
        let node = Node::open(NodeOptions::new(dir.path())).await.unwrap();
        // With a small send buffer, unread streams stall after little work.
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_send_buffer_size(4_096).unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let listener = socket.listen(128).unwrap();
        let http = HttpConfig {
            listen: listener.local_addr().unwrap(),
            tokens: Vec::new(),
        };
        let app = App::new(node.clone(), &http, None);
        let server = Server::with(listener, app.clone(), None, policy).unwrap();
        (node, app, server)
    }

    /// Whether what comes next begins like this.
    async fn hears(client: &mut TcpStream, words: &[u8]) -> bool {
        let mut answer = [0; 4_096];
        client
            .read(&mut answer)
            .await
            .is_ok_and(|_| answer.starts_with(words))
    }

    async fn ask(client: &mut TcpStream) -> bool {
        client.write_all(REQUEST).await.unwrap();
        hears(client, b"HTTP/1.1 200").await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn connection_limit_closes_idle_connections_and_waits_for_busy_ones() {
        let dir = tempfile::tempdir().unwrap();
        let (node, app, server) = serving(&dir, Timeouts::of).await;
        let address = server.address();
        let connect = || TcpStream::connect(address);
        // All slots but one are taken by requests that go on.
        let others = u32::try_from(app.service.budget.connections - 1).unwrap();
        let busy = Arc::clone(&server.slots)
            .try_acquire_many_owned(others)
            .unwrap();
        let mut idle = connect().await.unwrap();
        assert!(
            ask(&mut idle).await && ask(&mut idle).await,
            "the last slot, kept between requests"
        );
        let mut next = connect().await.unwrap();
        assert!(
            timeout(HEAD_TIMEOUT / 2, ask(&mut next)).await.unwrap(),
            "an idle connection is closed"
        );
        assert!(!ask(&mut idle).await, "it is closed");
        // Half a request is one.
        let mut half = connect().await.unwrap();
        let head = b"POST /v1/peers HTTP/1.1\r\nhost: localhost\r\nexpect: 100-continue\r\ncontent-length: 9\r\n\r\n";
        half.write_all(head).await.unwrap();
        assert!(hears(&mut half, b"HTTP/1.1 100").await);
        let mut late = connect().await.unwrap();
        assert!(
            timeout(Duration::from_millis(300), ask(&mut late))
                .await
                .is_err(),
            "no slot"
        );
        drop(half);
        assert!(
            timeout(HEAD_TIMEOUT / 2, hears(&mut late, b"HTTP/1.1 200"))
                .await
                .unwrap()
        );
        assert!(
            app.service.metrics.connections_waited.get() >= 3,
            "each of the three that waited was counted"
        );
        drop((busy, late));
        server.stop().await;
        node.close().await.unwrap();
    }

    /// A database with more below `/large` than the buffers on the way to a client take.
    async fn filled(node: &Node) -> Database {
        let database = node.database(&"d".parse().unwrap()).await.unwrap();
        for n in 0..200 {
            let key = Key::parse(&format!("/large/{n}")).unwrap();
            database
                .put_with(&key, vec![b'x'; 60_000], Durability::Buffered)
                .await
                .unwrap();
        }
        database
    }

    /// A client that has read the beginning of an answer; `None` if it was refused.
    async fn begin(server: &Server, what: &str) -> Option<TcpStream> {
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_recv_buffer_size(4_096).unwrap();
        let mut client = socket.connect(server.address()).await.unwrap();
        let request = format!("GET /v1/databases/d/{what} HTTP/1.1\r\nhost: localhost\r\n\r\n");
        client.write_all(request.as_bytes()).await.unwrap();
        hears(&mut client, b"HTTP/1.1 200").await.then_some(client)
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn stalled_listing_is_closed_for_a_new_one() {
        let dir = tempfile::tempdir().unwrap();
        let (node, _, server) = serving(&dir, |answer| Timeouts {
            usual: STREAM_STALL_TIMEOUT,
            crowded: Duration::ZERO,
            ..Timeouts::of(answer)
        })
        .await;
        filled(&node).await;
        for kind in ["list?prefix=/large", "watch?prefix=/large&from=list"] {
            let mut unread = Vec::new();
            for _ in 0..MAX_LIST_STREAMS {
                unread.push(begin(&server, kind).await.expect("there is a slot"));
            }
            let one_more = async { while begin(&server, kind).await.is_none() {} };
            timeout(2 * HEAD_TIMEOUT, one_more)
                .await
                .expect("a slot of one that nobody reads");
        }
        server.stop().await;
        node.close().await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn stop_closes_stalled_clients_and_finishes_an_upload() {
        let dir = tempfile::tempdir().unwrap();
        let (node, app, server) = serving(&dir, Timeouts::of).await;
        filled(&node).await;
        let connect = || TcpStream::connect(server.address());
        let mut stalled = vec![connect().await.unwrap(), connect().await.unwrap()];
        assert!(ask(&mut stalled[1]).await);
        for client in &mut stalled {
            client.write_all(b"GET /").await.unwrap();
        }
        for kind in ["list?prefix=/large", "watch?prefix=/large&from=list"] {
            stalled.push(begin(&server, kind).await.unwrap());
        }
        let mut upload = connect().await.unwrap();
        let head = b"PUT /v1/databases/d/keys/k HTTP/1.1\r\nhost: localhost\r\nexpect: 100-continue\r\ncontent-length: 1\r\n\r\n";
        upload.write_all(head).await.unwrap();
        assert!(hears(&mut upload, b"HTTP/1.1 100").await);
        let slots = Arc::clone(&server.slots);
        let finish = async {
            sleep(2 * STOPPING_STALL_TIMEOUT).await;
            upload.write_all(b"v").await.unwrap();
            assert!(hears(&mut upload, b"HTTP/1.1 200").await);
        };
        let stop = timeout(DRAIN_TIMEOUT.min(HEAD_TIMEOUT) * 3 / 4, server.stop());
        tokio::join!(stop, finish).0.expect("no timeout is needed");
        assert_eq!(slots.available_permits(), app.service.budget.connections);
        node.close().await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn stalled_watch_is_closed_and_idle_watch_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let (node, _, server) = serving(&dir, |answer| Timeouts {
            usual: Duration::from_millis(200),
            crowded: HEAD_TIMEOUT,
            ..Timeouts::of(answer)
        })
        .await;
        let database = filled(&node).await;
        let mut idle = begin(&server, "watch?prefix=/small").await.unwrap();
        let _unread = begin(&server, "watch?prefix=/large&from=list")
            .await
            .unwrap();
        let given_back = async {
            while node.status().watchers > 1
                || server.slots.available_permits() < server.app.service.budget.connections - 1
            {
                sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(HEAD_TIMEOUT, given_back)
            .await
            .expect("the slots of the one that nobody reads");
        database
            .put(&Key::parse("/small/1").unwrap(), "x")
            .await
            .unwrap();
        let mut told = String::new();
        while !told.contains("/small/1") {
            let mut part = [0; 4_096];
            let read = idle.read(&mut part).await.unwrap();
            assert!(read > 0, "it was cut off");
            told.push_str(&String::from_utf8_lossy(&part[..read]));
        }
        server.stop().await;
        node.close().await.unwrap();
    }
}
