//! kvdb over plain HTTP/1.1: one request per call, and one keep-alive connection per caller.

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::{Method, Request};
use hyper_util::rt::TokioIo;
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

    async fn send(&self, method: Method, target: &str, body: Bytes) -> Result<Bytes> {
        let request = Request::builder()
            .method(method)
            .uri(format!("/v1/databases/{DATABASE}/keys{target}"))
            .header("host", &self.address)
            .body(Full::new(body))?;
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
        Box::pin(async move { self.send(Method::PUT, &key, value).await.map(drop) })
    }

    fn get(&self, key: String, level: Consistency) -> Reply<'_, Option<Bytes>> {
        let target = key + &read_options(level).query().replacen('&', "?", 1);
        Box::pin(async move {
            self.send(Method::GET, &target, Bytes::new())
                .await
                .map(Some)
        })
    }

    fn watch(&self) -> Reply<'_, Values> {
        self.library.watch()
    }

    fn is_leader(&self) -> Reply<'_, bool> {
        self.library.is_leader()
    }
}
