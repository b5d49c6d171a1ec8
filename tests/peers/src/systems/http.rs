//! kvdb over plain HTTP/1.1: one request per call, and one keep-alive connection per caller.

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::http::request::Builder;
use hyper::{Method, Request};
use hyper_util::rt::TokioIo;
use kvdb_client::api::BatchOp;
use kvdb_client::encoding::Encoding;
use tokio::net::TcpStream;
use tokio::sync::Mutex;

use super::kvdb::{Kvdb, read_options};
use super::{Client, Consistency, DATABASE, Reply, Values};

pub struct Http {
    address: String,
    idle: Mutex<Vec<SendRequest<Full<Bytes>>>>,
    /// For watches, which are plain server-sent events in every client.
    library: Kvdb,
}

impl Http {
    pub fn new(url: &str, library: Kvdb) -> Result<Self> {
        let address = url.trim_end_matches('/').strip_prefix("http://");
        Ok(Self {
            address: address.context("expected an http:// URL")?.to_owned(),
            idle: Mutex::default(),
            library,
        })
    }

    async fn connection(&self) -> Result<SendRequest<Full<Bytes>>> {
        let idle = self.idle.lock().await.pop();
        if let Some(mut connection) = idle
            && connection.ready().await.is_ok()
        {
            return Ok(connection);
        }
        let socket = TcpStream::connect(&self.address).await?;
        socket.set_nodelay(true)?;
        let (connection, driver) = handshake(TokioIo::new(socket)).await?;
        tokio::spawn(driver);
        Ok(connection)
    }

    fn request(&self, method: Method, target: &str) -> Builder {
        Request::builder()
            .method(method)
            .uri(format!("/v1/databases/{DATABASE}{target}"))
            .header("host", &self.address)
    }

    async fn send(&self, request: Builder, body: Bytes) -> Result<Bytes> {
        let request = request.body(Full::new(body))?;
        let mut connection = self.connection().await?;
        let (head, body) = connection.send_request(request).await?.into_parts();
        let body = body.collect().await?.to_bytes();
        self.idle.lock().await.push(connection);
        ensure!(head.status.is_success(), "{}: {body:?}", head.status);
        Ok(body)
    }
}

impl Client for Http {
    fn put(&self, key: String, value: Bytes) -> Reply<'_, ()> {
        let request = self.request(Method::PUT, &format!("/keys{key}"));
        Box::pin(async move { self.send(request, value).await.map(drop) })
    }

    fn create(&self, key: String, value: Bytes) -> Reply<'_, ()> {
        let request = self
            .request(Method::PUT, &format!("/keys{key}"))
            .header("if-none-match", "*");
        Box::pin(async move { self.send(request, value).await.map(drop) })
    }

    fn batch(&self, entries: Vec<(String, Bytes)>) -> Reply<'_, ()> {
        let request = self
            .request(Method::POST, "/batch")
            .header("content-type", "application/x-ndjson");
        Box::pin(async move {
            let mut body = Vec::new();
            for (key, value) in entries {
                let (encoding, value) = Encoding::encode(&value);
                let op = BatchOp {
                    put: Some(key),
                    encoding: Some(encoding),
                    value: Some(value),
                    ..BatchOp::default()
                };
                serde_json::to_writer(&mut body, &op)?;
                body.push(b'\n');
            }
            self.send(request, body.into()).await.map(drop)
        })
    }

    fn get(&self, key: String, level: Consistency) -> Reply<'_, Option<Bytes>> {
        let query = read_options(level).query().replacen('&', "?", 1);
        let request = self.request(Method::GET, &format!("/keys{key}{query}"));
        Box::pin(async move { self.send(request, Bytes::new()).await.map(Some) })
    }

    fn watch(&self) -> Reply<'_, Values> {
        self.library.watch()
    }

    fn is_leader(&self) -> Reply<'_, bool> {
        self.library.is_leader()
    }

    fn blocks(&self) -> Option<u64> {
        self.library.blocks()
    }
}
