//! One iroh-docs peer with persistent stores, behind the part of kvdb's HTTP API that the benchmark uses.
//!
//! It has no relay and no address lookup. A peer's identity follows from its port, so a port is all that another peer needs.

use std::collections::HashSet;
use std::fmt::Write as _;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;

use anyhow::Result;
use axum::extract::{Path, RawQuery, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::serve::ListenerExt as _;
use bytes::Bytes;
use futures_util::{Stream, TryStreamExt as _};
use iroh::endpoint::presets;
use iroh::protocol::Router;
use iroh::{Endpoint, EndpointAddr, RelayMode, SecretKey};
use iroh_blobs::store::fs::FsStore;
use iroh_blobs::{BlobsProtocol, Hash};
use iroh_docs::api::Doc;
use iroh_docs::engine::LiveEvent;
use iroh_docs::protocol::Docs;
use iroh_docs::store::Query;
use iroh_docs::{AuthorId, Capability, ContentStatus, NamespaceSecret};
use iroh_gossip::net::Gossip;
use serde_json::json;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::Mutex;

use crate::peer::DATABASE;

#[derive(clap::Args)]
pub struct Args {
    data: PathBuf,
    http: u16,
    port: u16,
    /// The ports of other peers.
    seeds: Vec<u16>,
}

struct Server {
    endpoint: Endpoint,
    blobs: FsStore,
    doc: Doc,
    author: AuthorId,
    /// The values that have arrived. Counting them in the store would charge each poll to iroh-docs.
    values: Mutex<HashSet<Hash>>,
}

struct Failure(anyhow::Error);

impl<E: Into<anyhow::Error>> From<E> for Failure {
    fn from(error: E) -> Self {
        Self(error.into())
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        (StatusCode::INTERNAL_SERVER_ERROR, format!("{:#}", self.0)).into_response()
    }
}

type Shared = State<Arc<Server>>;

fn identity(port: u16) -> SecretKey {
    SecretKey::from_bytes(Hash::new(port.to_le_bytes()).as_bytes())
}

fn address(port: u16) -> EndpointAddr {
    EndpointAddr::new(identity(port).public()).with_ip_addr((Ipv4Addr::LOCALHOST, port).into())
}

#[tokio::main]
pub async fn run(args: &Args) -> Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let endpoint = Endpoint::builder(presets::Minimal)
        .relay_mode(RelayMode::Disabled)
        .secret_key(identity(args.port))
        .clear_ip_transports()
        .bind_addr(SocketAddr::from((Ipv4Addr::LOCALHOST, args.port)))?
        .bind()
        .await?;
    std::fs::create_dir_all(&args.data)?;
    let blobs = FsStore::load(args.data.join("blobs")).await?;
    let gossip = Gossip::builder().spawn(endpoint.clone());
    let docs = Docs::persistent(args.data.clone())
        .spawn(endpoint.clone(), (*blobs).clone(), gossip.clone())
        .await?;
    let capability = Capability::Write(NamespaceSecret::from_bytes(&[1; 32]));
    let server = Arc::new(Server {
        doc: docs.import_namespace(capability).await?,
        author: docs.author_default().await?,
        values: Mutex::new(blobs.list().hashes().await?.into_iter().collect()),
        endpoint: endpoint.clone(),
        blobs: blobs.clone(),
    });
    let protocols = Router::builder(endpoint)
        .accept(iroh_blobs::ALPN, BlobsProtocol::new(&blobs, None))
        .accept(iroh_gossip::ALPN, gossip)
        .accept(iroh_docs::ALPN, docs)
        .spawn();
    let events = server.doc.subscribe().await?;
    let seeds = args.seeds.iter().copied().map(address).collect();
    server.doc.start_sync(seeds).await?;

    let routes = axum::Router::new()
        .route(DATABASE, get(stats))
        .route(&format!("{DATABASE}/keys/{{*key}}"), get(read).put(write))
        .route(&format!("{DATABASE}/list"), get(list))
        .route(&format!("{DATABASE}/repair"), post(repair))
        .with_state(Arc::clone(&server));
    let listener = TcpListener::bind((Ipv6Addr::LOCALHOST, args.http)).await?;
    let listener = listener.tap_io(|socket| drop(socket.set_nodelay(true)));
    tokio::select! {
        result = axum::serve(listener, routes).into_future() => result?,
        result = note_values(&server, events) => result?,
        _ = terminate.recv() => {}
    }
    Ok(protocols.shutdown().await?)
}

async fn note_values(server: &Server, events: impl Stream<Item = Result<LiveEvent>>) -> Result<()> {
    let mut events = pin!(events);
    while let Some(event) = events.try_next().await? {
        let hash = match event {
            LiveEvent::InsertLocal { entry }
            | LiveEvent::InsertRemote {
                entry,
                content_status: ContentStatus::Complete,
                ..
            } => entry.content_hash(),
            LiveEvent::ContentReady { hash } => hash,
            _ => continue,
        };
        server.values.lock().await.insert(hash);
    }
    Ok(())
}

/// All values differ, so they are as many as the keys until one is overwritten.
async fn stats(State(server): Shared) -> String {
    json!({ "keys": server.values.lock().await.len() }).to_string()
}

async fn write(
    State(server): Shared,
    Path(key): Path<String>,
    value: Bytes,
) -> Result<(), Failure> {
    let key = format!("/{key}");
    server.doc.set_bytes(server.author, key, value).await?;
    Ok(())
}

async fn read(State(server): Shared, Path(key): Path<String>) -> Result<Response, Failure> {
    let query = Query::single_latest_per_key().key_exact(format!("/{key}"));
    let value = match server.doc.get_one(query).await? {
        // A value arrives after its entry.
        Some(entry) => server.blobs.get_bytes(entry.content_hash()).await.ok(),
        None => None,
    };
    Ok(value.ok_or(StatusCode::NOT_FOUND).into_response())
}

async fn list(State(server): Shared, RawQuery(query): RawQuery) -> Result<String, Failure> {
    let query = query.unwrap_or_default();
    let query = Query::single_latest_per_key().key_prefix(query.trim_start_matches("prefix="));
    let mut entries = pin!(server.doc.get_many(query).await?);
    let mut lines = String::new();
    while let Some(entry) = entries.try_next().await? {
        let value = server.blobs.get_bytes(entry.content_hash()).await?;
        let key = str::from_utf8(entry.key())?;
        let value = str::from_utf8(&value)?;
        writeln!(lines, "{}", json!({ "key": key, "value": value }))?;
    }
    Ok(lines)
}

/// Downloads the missing values from the peers whose ports are in the body, and starts a sync with them.
async fn repair(State(server): Shared, body: Bytes) -> Result<(), Failure> {
    let ports: Vec<u16> = serde_json::from_slice(&body)?;
    let peers: Vec<_> = ports.into_iter().map(address).collect();
    let ids: Vec<_> = peers.iter().map(|peer| peer.id).collect();
    let downloader = server.blobs.downloader(&server.endpoint);
    let entries = server.doc.get_many(Query::all()).await?;
    for entry in entries.try_collect::<Vec<_>>().await? {
        let hash = entry.content_hash();
        let is_present = server.values.lock().await.contains(&hash);
        if !is_present && downloader.download(hash, ids.clone()).await.is_ok() {
            server.values.lock().await.insert(hash);
        }
    }
    Ok(server.doc.start_sync(peers).await?)
}
