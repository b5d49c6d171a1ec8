//! Reads a response body whole or by line, with bounded memory.

use std::io::{self, BufRead as _, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use futures::StreamExt as _;
use futures::stream::{self, BoxStream};
use http_body_util::BodyExt as _;
use hyper::HeaderMap;
use hyper::body::Incoming;

use super::server::{Connection, Server, io_error};
use crate::limits::MAX_LINE_BYTES;

/// A response in progress. Its connection returns to the pool only if it is read to the end.
pub(super) struct Response {
    pub(super) server: Arc<Server>,
    message: hyper::Response<Incoming>,
    connection: Option<Connection>,
}

impl Response {
    pub(super) fn new(
        message: hyper::Response<Incoming>,
        connection: Connection,
        server: Arc<Server>,
    ) -> Self {
        Self {
            server,
            message,
            connection: Some(connection),
        }
    }

    async fn chunk(&mut self, idle: Duration) -> io::Result<Option<Bytes>> {
        if let Some(frame) = self.server.guard(idle, 0, self.message.frame()).await? {
            return Ok(Some(
                frame.map_err(io_error)?.into_data().unwrap_or_default(),
            ));
        }
        if let Some(connection) = self.connection.take() {
            self.server.release(connection);
        }
        Ok(None)
    }

    pub(super) async fn collect(mut self) -> io::Result<(HeaderMap, Vec<u8>)> {
        let mut body = Vec::new();
        let idle = self.server.timeouts.idle.min(self.server.timeouts.response);
        while let Some(chunk) = self.chunk(idle).await? {
            body.extend_from_slice(&chunk);
            check_length(&body)?;
        }
        Ok((self.message.into_parts().0.headers, body))
    }

    pub(super) fn lines(self, idle: Duration) -> Lines {
        let chunks = stream::try_unfold(self, move |mut response| async move {
            Ok(response.chunk(idle).await?.map(|chunk| (chunk, response)))
        });
        Lines {
            chunks: chunks.fuse().boxed(),
            chunk: Bytes::new(),
            line: Vec::new(),
        }
    }
}

pub(super) struct Lines {
    chunks: BoxStream<'static, io::Result<Bytes>>,
    chunk: Bytes,
    line: Vec<u8>,
}

impl Lines {
    /// The next complete line, without its terminator. Cancel safe.
    pub(super) async fn next(&mut self) -> io::Result<Option<&[u8]>> {
        if self.line.ends_with(b"\n") {
            self.line.clear();
        }
        loop {
            (&mut self.chunk)
                .reader()
                .read_until(b'\n', &mut self.line)?;
            check_length(&self.line)?;
            if self.line.ends_with(b"\n") {
                return Ok(self.line.strip_suffix(b"\n"));
            }
            match self.chunks.next().await {
                Some(chunk) => self.chunk = chunk?,
                None => return Ok(None),
            }
        }
    }
}

fn check_length(buffer: &[u8]) -> io::Result<()> {
    if buffer.len() <= MAX_LINE_BYTES {
        return Ok(());
    }
    let message = format!("a document in the response exceeds the limit of {MAX_LINE_BYTES} bytes");
    Err(io::Error::new(ErrorKind::InvalidData, message))
}
