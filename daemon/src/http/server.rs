//! The accept loop, with connection and header limits and graceful shutdown.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::HeaderMap;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use kvdb::limits::{MAX_LIST_STREAMS, MAX_WATCHERS};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::JoinHandle;

use super::App;
use super::stall::{Impatient, Patience, patience};
use crate::limits::{DRAIN_TIMEOUT, HEAD_TIMEOUT, MAX_CONNECTIONS, MAX_FORWARDED, MAX_HEAD_BYTES};

// With every watch and every listing open, here or passed on to other members, there is room for whoever wants to put or to know
// whether the node lives.
const _: () = assert!(MAX_WATCHERS + MAX_LIST_STREAMS + MAX_FORWARDED < MAX_CONNECTIONS);

/// How long a client may take nothing of an answer with these headers.
type Judge = fn(&HeaderMap) -> Patience;

/// A running HTTP interface.
pub struct Server {
    address: SocketAddr,
    stop: watch::Sender<bool>,
    accepting: JoinHandle<()>,
    app: App,
    places: Arc<Semaphore>,
}

impl Server {
    /// Starts serving on a bound listener.
    ///
    /// # Errors
    /// If the listener's local address cannot be read.
    pub fn start(listener: TcpListener, app: App) -> io::Result<Self> {
        Self::with(listener, app, patience)
    }

    fn with(listener: TcpListener, app: App, patience: Judge) -> io::Result<Self> {
        let address = listener.local_addr()?;
        let (stop, stopped) = watch::channel(false);
        let places = Arc::new(Semaphore::new(MAX_CONNECTIONS));
        let accepting = tokio::spawn(accept(
            listener,
            app.clone(),
            patience,
            Arc::clone(&places),
            stopped,
        ));
        Ok(Self {
            address,
            stop,
            accepting,
            app,
            places,
        })
    }

    /// The listening address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Stops accepting connections, waits a bounded time for requests in progress, then aborts the rest.
    pub async fn stop(self) {
        self.stop.send_replace(true);
        self.app.stop_streams();
        drop(self.accepting.await);
        let all = u32::try_from(MAX_CONNECTIONS).unwrap_or(u32::MAX);
        if tokio::time::timeout(DRAIN_TIMEOUT, self.places.acquire_many(all))
            .await
            .is_err()
        {
            let open = MAX_CONNECTIONS.saturating_sub(self.places.available_permits());
            tracing::warn!(
                open,
                "aborting requests still in progress {} s after shutdown began",
                DRAIN_TIMEOUT.as_secs()
            );
        }
    }
}

async fn accept(
    listener: TcpListener,
    app: App,
    patience: Judge,
    places: Arc<Semaphore>,
    mut stopped: watch::Receiver<bool>,
) {
    let crowded = watch::Sender::new(());
    loop {
        let accepted = tokio::select! {
            () = told(&mut stopped) => return,
            accepted = async {
                let (stream, _) = listener.accept().await?;
                Ok::<_, io::Error>((place(&places, &crowded, &app).await, stream))
            } => accepted,
        };
        match accepted {
            Ok((place, stream)) => {
                let (app, stopped, crowded) = (app.clone(), stopped.clone(), crowded.subscribe());
                tokio::spawn(async move {
                    serve(stream, app, patience, stopped, crowded).await;
                    drop(place);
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

/// A place for one more connection. When all are taken, connections without a request make room, or clients that keep theirs
/// would shut out all others.
async fn place(
    places: &Arc<Semaphore>,
    crowded: &watch::Sender<()>,
    app: &App,
) -> Option<OwnedSemaphorePermit> {
    if places.available_permits() == 0 {
        let times = app.metrics().connection_waited();
        if times.is_power_of_two() {
            tracing::warn!(
                times,
                "reached the limit of {MAX_CONNECTIONS} HTTP connections; closing idle ones and queuing new ones"
            );
        }
        crowded.send_replace(());
    }
    // Never closed, so there is always a place in the end.
    Arc::clone(places).acquire_owned().await.ok()
}

/// Returns once the server stops, or is gone.
async fn told(stopped: &mut watch::Receiver<bool>) {
    drop(stopped.wait_for(|stop| *stop).await);
}

async fn serve(
    stream: TcpStream,
    app: App,
    patience: Judge,
    mut stopped: watch::Receiver<bool>,
    mut crowded: watch::Receiver<()>,
) {
    // Answers are small and whole; waiting to fill packets only delays them.
    drop(stream.set_nodelay(true));
    let (begun, allowed) = watch::channel(patience(&HeaderMap::new()));
    let stream = Impatient::new(stream, allowed, app.places_wanted());
    let service = service_fn(move |request: hyper::Request<hyper::body::Incoming>| {
        let (app, begun) = (app.clone(), begun.clone());
        async move {
            let answer = app.answer(request.map(Body::new)).await;
            begun.send_replace(patience(answer.headers()));
            Ok::<_, Infallible>(answer)
        }
    });
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIMEOUT)
        .max_buf_size(MAX_HEAD_BYTES)
        .serve_connection(TokioIo::new(stream), service);
    let mut connection = std::pin::pin!(connection);
    let ended = tokio::select! {
        ended = connection.as_mut() => Some(ended),
        () = told(&mut stopped) => None,
        _ = crowded.changed() => None,
    };
    let ended = match ended {
        Some(ended) => ended,
        None => {
            // After the request under way, at once without one.
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = ended {
        tracing::debug!(%error, "a connection ended");
    }
}

#[cfg(test)]
mod tests {
    use kvdb::{Database, Durability, Key, Node, NodeOptions};
    use tempfile::TempDir;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpSocket;
    use tokio::time::{sleep, timeout};

    use super::*;
    use crate::config::HttpConfig;
    use crate::limits::STREAM_STALL_TIMEOUT;

    const REQUEST: &[u8] = b"GET /healthz HTTP/1.1\r\nhost: localhost\r\n\r\n";

    async fn serving(dir: &TempDir, patience: Judge) -> (Node, App, Server) {
        let node = Node::open(NodeOptions::new(dir.path())).await.unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let http = HttpConfig {
            listen: listener.local_addr().unwrap(),
            tokens: Vec::new(),
        };
        let app = App::new(node.clone(), &http, None);
        let server = Server::with(listener, app.clone(), patience).unwrap();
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
    async fn when_all_connections_are_taken_idle_ones_make_room_and_busy_ones_are_waited_for() {
        let dir = tempfile::tempdir().unwrap();
        let (node, app, server) = serving(&dir, patience).await;
        let address = server.address();
        let connect = || TcpStream::connect(address);
        // All places but one are taken by requests that go on.
        let others = u32::try_from(MAX_CONNECTIONS - 1).unwrap();
        let busy = Arc::clone(&server.places)
            .try_acquire_many_owned(others)
            .unwrap();
        let mut idle = connect().await.unwrap();
        assert!(
            ask(&mut idle).await && ask(&mut idle).await,
            "the last place, kept between requests"
        );
        let mut next = connect().await.unwrap();
        assert!(
            timeout(HEAD_TIMEOUT / 2, ask(&mut next)).await.unwrap(),
            "an idle connection makes room"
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
            "no place"
        );
        drop(half);
        assert!(
            timeout(HEAD_TIMEOUT / 2, hears(&mut late, b"HTTP/1.1 200"))
                .await
                .unwrap()
        );
        assert!(
            app.metrics().connection_waited() > 3,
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
    async fn listings_that_nobody_reads_make_room_for_one_that_is_wanted() {
        let dir = tempfile::tempdir().unwrap();
        let (node, _, server) = serving(&dir, |answer| Patience {
            usual: STREAM_STALL_TIMEOUT,
            crowded: Duration::ZERO,
            ..patience(answer)
        })
        .await;
        filled(&node).await;
        for kind in ["list?prefix=/large", "watch?prefix=/large&from=list"] {
            let mut unread = Vec::new();
            for _ in 0..MAX_LIST_STREAMS {
                unread.push(begin(&server, kind).await.expect("there is a place"));
            }
            let one_more = async { while begin(&server, kind).await.is_none() {} };
            timeout(2 * HEAD_TIMEOUT, one_more)
                .await
                .expect("a place of one that nobody reads");
        }
        server.stop().await;
        node.close().await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_watch_that_nobody_reads_gives_its_place_back_and_one_with_nothing_to_tell_keeps_it()
    {
        let dir = tempfile::tempdir().unwrap();
        let (node, _, server) = serving(&dir, |answer| Patience {
            usual: Duration::from_millis(200),
            crowded: HEAD_TIMEOUT,
            ..patience(answer)
        })
        .await;
        let database = filled(&node).await;
        let mut idle = begin(&server, "watch?prefix=/small").await.unwrap();
        let _unread = begin(&server, "watch?prefix=/large&from=list")
            .await
            .unwrap();
        let given_back = async {
            while node.status().watchers > 1
                || server.places.available_permits() < MAX_CONNECTIONS - 1
            {
                sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(HEAD_TIMEOUT, given_back)
            .await
            .expect("the places of the one that nobody reads");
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
