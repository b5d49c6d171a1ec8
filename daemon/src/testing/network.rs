//! The links between a test cluster's nodes, which can be cut without privileges.
//!
//! Each node dials through an HTTP proxy of its own. The proxy therefore knows both ends of every connection, however the node
//! has learned the address. Clients and nodes outside the cluster connect directly.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use kvdb::Proxy;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio::sync::watch;

use super::{POLL_INTERVAL, Result, runtime};

/// The longest head of a CONNECT request.
const MAX_REQUEST_BYTES: usize = 1024;

pub(super) struct Network {
    proxies: Vec<Proxy>,
    topology: watch::Sender<Topology>,
    _runtime: Runtime,
}

#[derive(Default)]
struct Topology {
    /// The node of each peer port.
    ports: BTreeMap<u16, usize>,
    /// Has both directions of each link.
    cuts: BTreeSet<(usize, usize)>,
}

impl Topology {
    /// An unknown port may belong to any node, since a node listens before it is registered.
    fn blocks(&self, source: usize, port: u16) -> bool {
        let target = self.ports.get(&port);
        let mut cuts = self.cuts.iter();
        cuts.any(|(from, to)| *from == source && target.is_none_or(|target| target == to))
    }
}

impl Network {
    pub(super) fn start(size: usize) -> Result<Self> {
        let runtime = runtime()?;
        let topology = watch::Sender::new(Topology::default());
        let start_proxy = |source| {
            let listener = runtime.block_on(TcpListener::bind((Ipv4Addr::LOCALHOST, 0)))?;
            let mut proxy = Proxy::from_url(&listener.local_addr()?.to_string())?;
            proxy.cover_local_addresses();
            runtime.spawn(serve(listener, source, topology.subscribe()));
            Ok(proxy)
        };
        Ok(Self {
            proxies: (0..size).map(start_proxy).collect::<Result<_>>()?,
            topology,
            _runtime: runtime,
        })
    }

    pub(super) fn proxy(&self, node: usize) -> Option<Proxy> {
        self.proxies.get(node).cloned()
    }

    pub(super) fn register(&self, node: usize, port: u16) {
        self.topology
            .send_modify(|it| _ = it.ports.insert(port, node));
    }

    pub(super) fn cut(&self, side: &[usize], other: &[usize]) {
        let links = side
            .iter()
            .flat_map(|&a| other.iter().flat_map(move |&b| [(a, b), (b, a)]));
        self.topology.send_modify(|it| it.cuts.extend(links));
    }

    pub(super) fn heal(&self) {
        self.topology.send_modify(|it| it.cuts.clear());
    }

    pub(super) fn is_cut(&self, a: usize, b: usize) -> bool {
        self.topology.borrow().cuts.contains(&(a, b))
    }

    pub(super) fn has_cuts(&self) -> bool {
        !self.topology.borrow().cuts.is_empty()
    }
}

async fn serve(listener: TcpListener, source: usize, topology: watch::Receiver<Topology>) {
    loop {
        match listener.accept().await {
            Ok((socket, _)) => drop(kvdb::task::spawn(tunnel(socket, source, topology.clone()))),
            // The process may be out of files for a moment.
            Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}

/// Serves one CONNECT request, until an end closes or the link is cut.
async fn tunnel(
    mut socket: TcpStream,
    source: usize,
    mut topology: watch::Receiver<Topology>,
) -> io::Result<()> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") && head.len() < MAX_REQUEST_BYTES {
        head.push(socket.read_u8().await?);
    }
    let head = String::from_utf8_lossy(&head);
    let target = head.split(' ').nth(1).and_then(|word| word.parse().ok());
    let Some(target) = target.filter(|address: &SocketAddr| address.ip().is_loopback()) else {
        return socket.write_all(b"HTTP/1.1 403 Forbidden\r\n\r\n").await;
    };
    let cut = async {
        drop(
            topology
                .wait_for(|topology| topology.blocks(source, target.port()))
                .await,
        );
    };
    let forward = async {
        let mut upstream = TcpStream::connect(target).await?;
        upstream.set_nodelay(true)?;
        socket.set_nodelay(true)?;
        socket.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await?;
        copy_bidirectional(&mut socket, &mut upstream).await
    };
    tokio::select! {
        biased;
        () = cut => Ok(()),
        copied = forward => copied.map(drop),
    }
}
