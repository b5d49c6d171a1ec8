//! A connection's socket and buffers.

use std::io;

use bytes::BytesMut;
use futures::FutureExt as _;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::time::{Instant, sleep_until, timeout};

use super::limits::{BUFFER_BYTES, MAX_BACKLOG_BYTES, MAX_COMMAND_BYTES};
use super::reply::{Protocol, Reply};
use crate::limits::{ANSWER_STALL_TIMEOUT, DISCARD_TIMEOUT, REVOKED_STALL_TIMEOUT};
use crate::service::Caller;
use crate::service::budget::{Charge, Resource};

pub(super) struct Wire {
    reader: Box<dyn AsyncRead + Send + Unpin>,
    writer: Box<dyn AsyncWrite + Send + Unpin>,
    pub(super) input: BytesMut,
    /// Input arrived during a write, since the last [`Self::receive`].
    read_ahead: bool,
    output: BytesMut,
    pub(super) protocol: Protocol,
    /// For input that arrives while replies wait. Without it, nothing is read meanwhile.
    backlog: Option<Charge>,
    caller: Option<Caller>,
    /// When blocked writes fail, once the caller's token has ended.
    cutoff: Option<Instant>,
}

impl Wire {
    pub(super) fn new(stream: impl AsyncRead + AsyncWrite + Send + 'static) -> Self {
        let (reader, writer) = tokio::io::split(stream);
        Self {
            reader: Box::new(reader),
            writer: Box::new(writer),
            input: BytesMut::new(),
            read_ahead: false,
            output: BytesMut::new(),
            protocol: Protocol::Resp2,
            backlog: None,
            caller: None,
            cutoff: None,
        }
    }

    /// Charges the backlog to a caller, and stops waiting for the client to read once that caller's token has ended.
    pub(super) fn set_caller(&mut self, caller: Option<&Caller>) {
        self.backlog = caller.map(|caller| caller.charge(Resource::Bytes));
        self.cutoff = self
            .cutoff
            .filter(|_| caller.is_some_and(|caller| caller.check_valid().is_err()));
        self.caller = caller.cloned();
    }

    /// Reads more input. Returns `false` at its end. Cancel safe.
    pub(super) async fn receive(&mut self) -> io::Result<bool> {
        if std::mem::take(&mut self.read_ahead) {
            return Ok(true);
        }
        if self.input.len() < BUFFER_BYTES && self.input.try_reclaim(4 * BUFFER_BYTES) {
            // Frees the buffer of a large command or a backlog.
            self.input = BytesMut::from(&self.input[..]);
            drop(self.backlog.as_mut().map(|memory| memory.try_set(0)));
        }
        self.input.reserve(BUFFER_BYTES);
        Ok(self.reader.read_buf(&mut self.input).await? > 0)
    }

    /// Reads input that has already arrived, and returns whether there was any.
    pub(super) fn receive_ready(&mut self) -> io::Result<bool> {
        tokio::task::unconstrained(self.receive())
            .now_or_never()
            .unwrap_or(Ok(false))
    }

    /// Encodes a reply piece by piece, so that a large one is not copied.
    pub(super) async fn send(&mut self, reply: &Reply) -> io::Result<()> {
        let mut items = std::slice::from_ref(reply).iter();
        let mut parents = Vec::new();
        loop {
            let Some(item) = items.next() else {
                let Some(parent) = parents.pop() else {
                    return Ok(());
                };
                items = parent;
                continue;
            };
            item.write_header(self.protocol, &mut self.output);
            match item {
                Reply::Bulk(bytes) | Reply::Encoded(bytes, _) => {
                    if bytes.len() > BUFFER_BYTES {
                        self.write(bytes).await?;
                    } else {
                        self.output.extend_from_slice(bytes);
                    }
                    if matches!(item, Reply::Bulk(_)) {
                        self.output.extend_from_slice(b"\r\n");
                    }
                }
                Reply::Array(inner) | Reply::Map(inner) | Reply::Push(inner) => {
                    parents.push(std::mem::replace(&mut items, inner.iter()));
                }
                _ => {}
            }
            if self.output.len() > BUFFER_BYTES {
                self.flush().await?;
            }
        }
    }

    pub(super) async fn flush(&mut self) -> io::Result<()> {
        if self.output.is_empty() {
            return Ok(());
        }
        self.write(&[]).await
    }

    /// Writes the output and then `more`. Keeps reading meanwhile, since many clients send a whole pipeline before they read.
    async fn write(&mut self, more: &[u8]) -> io::Result<()> {
        let write = async {
            self.writer.write_all(&self.output).await?;
            self.writer.write_all(more).await?;
            self.writer.flush().await
        };
        let read = async {
            while let Some(memory) = &mut self.backlog
                && self.input.len() < MAX_BACKLOG_BYTES
                && memory.set(2 * self.input.len()).await.is_ok()
            {
                self.input.reserve(BUFFER_BYTES);
                if !matches!(self.reader.read_buf(&mut self.input).await, Ok(1..)) {
                    break;
                }
                self.read_ahead = true;
            }
            std::future::pending::<()>().await;
        };
        let revoked = async {
            let problem = self.caller.as_ref()?.ended().await;
            let cutoff = self
                .cutoff
                .get_or_insert_with(|| Instant::now() + REVOKED_STALL_TIMEOUT);
            sleep_until(*cutoff).await;
            Some(problem)
        };
        tokio::select! {
            biased;
            written = timeout(ANSWER_STALL_TIMEOUT, write) => written??,
            Some(problem) = revoked => return Err(io::Error::other(problem.0.detail)),
            () = read => {}
        }
        self.output.clear();
        Ok(())
    }

    /// Sends a last reply. Closing with unread input would reset the connection before the client has read it.
    pub(super) async fn close(mut self, last: &Reply) -> io::Result<()> {
        let close = async {
            self.send(last).await?;
            self.flush().await?;
            self.writer.shutdown().await?;
            tokio::io::copy(
                &mut self.reader.take(4 * MAX_COMMAND_BYTES as u64),
                &mut tokio::io::sink(),
            )
            .await
        };
        timeout(DISCARD_TIMEOUT, close).await?.map(drop)
    }
}
