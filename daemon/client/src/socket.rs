//! A blocking TCP connection with optional TLS.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, Stream};

use crate::local::OwnNode;

/// Where and how to connect.
#[derive(Debug)]
pub(crate) struct Endpoint {
    pub(crate) address: SocketAddr,
    pub(crate) tls: Option<TlsTarget>,
    /// Set if only this node may be at the address.
    pub(crate) own: Option<Arc<OwnNode>>,
}

/// The TLS configuration, and the name that the server's certificate must have.
#[derive(Debug, Clone)]
pub(crate) struct TlsTarget {
    pub(crate) config: Arc<ClientConfig>,
    pub(crate) name: ServerName<'static>,
}

impl Endpoint {
    /// Connects and completes the handshake. `timeout` applies to each step, and to later reads and writes.
    pub(crate) fn connect(&self, timeout: Duration) -> io::Result<Socket> {
        let connect = || TcpStream::connect_timeout(&self.address, timeout);
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        let mut tcp = match &self.own {
            Some(own) => own.connect(&format!("{scheme}://{}", self.address), connect)?,
            None => connect()?,
        };
        tcp.set_nodelay(true)?;
        tcp.set_read_timeout(Some(timeout))?;
        tcp.set_write_timeout(Some(timeout))?;
        let Some(TlsTarget { config, name }) = self.tls.clone() else {
            return Ok(Socket { tcp, tls: None });
        };
        let mut tls = ClientConnection::new(config, name).map_err(io::Error::other)?;
        while tls.is_handshaking() {
            tls.complete_io(&mut tcp).map_err(explain_handshake)?;
        }
        let tls = Some(Box::new(tls));
        Ok(Socket { tcp, tls })
    }
}

#[derive(Debug, thiserror::Error)]
#[error("the server does not use TLS; use http://, or set its http.tls_cert")]
pub(crate) struct NotTls;

pub(crate) fn explain_handshake(error: io::Error) -> io::Error {
    match error.get_ref().and_then(|cause| cause.downcast_ref()) {
        Some(rustls::Error::InvalidMessage(_)) => io::Error::other(NotTls),
        _ if matches!(
            error.kind(),
            io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut
        ) =>
        {
            io::Error::new(io::ErrorKind::TimedOut, "the TLS handshake timed out")
        }
        _ => error,
    }
}

#[derive(Debug)]
pub(crate) struct Socket {
    pub(crate) tcp: TcpStream,
    tls: Option<Box<ClientConnection>>,
}

impl Socket {
    pub(crate) fn is_tls(&self) -> bool {
        self.tls.is_some()
    }

    /// Whether the connection can be reused: it has nothing to read, not even the end of the stream.
    pub(crate) fn is_idle(&mut self) -> bool {
        self.tcp.set_nonblocking(true).is_ok()
            && self
                .read(&mut [0])
                .is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
            && self.tcp.set_nonblocking(false).is_ok()
    }
}

impl Read for Socket {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self.tls.as_deref_mut() {
            Some(tls) => Stream::new(tls, &mut self.tcp).read(buffer),
            None => self.tcp.read(buffer),
        }
    }
}

impl Write for Socket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // A full TLS buffer would accept zero bytes, which looks like a closed connection.
        self.flush()?;
        match &mut self.tls {
            Some(tls) => tls.writer().write(bytes),
            None => self.tcp.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        while let Some(tls) = self.tls.as_mut().filter(|tls| tls.wants_write()) {
            if tls.write_tls(&mut self.tcp)? == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
        }
        Ok(())
    }
}
