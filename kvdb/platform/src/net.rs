//! Socket options, the users of local connections, notice of network changes, and the system's certificate authorities.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Mutex;
use std::time::Duration;

use rustls::pki_types::CertificateDer;
use socket2::{Domain, SockRef, Socket, TcpKeepalive, Type};
use tokio::net::TcpStream;

use crate::log_once;
use crate::system::net as system;
#[cfg(target_os = "linux")]
pub use crate::system::net::NetworkChanges;
#[cfg(target_os = "linux")]
use crate::system::sock_diag::UserLookup;

/// Whether the socket of [`bind_multicast`] also receives unicast packets, which may come from any network.
pub const MULTICAST_SOCKET_GETS_UNICAST: bool = cfg!(windows);

/// Notifications of changes to the host's links, addresses and routes. Only Linux sends them.
#[cfg(not(target_os = "linux"))]
pub struct NetworkChanges(());

#[cfg(not(target_os = "linux"))]
impl NetworkChanges {
    /// Returns `None`: the caller must poll instead.
    pub fn subscribe() -> Option<Self> {
        None
    }

    /// Waits for a notification.
    pub async fn next(&self) {
        std::future::pending::<()>().await;
    }
}

/// The user at the other end of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LocalUser {
    /// The user of this process, or root.
    OwnOrRoot,
    /// Any other user.
    Other,
}

/// Asks the system which user has opened a loopback connection. Only Linux is asked.
pub struct LocalUsers(Option<Mutex<UserLookup>>);

impl LocalUsers {
    /// Takes its file descriptor now, so that lookups still work when none is left.
    pub fn open() -> Self {
        let opened = UserLookup::open().inspect_err(|error| {
            log_once!(info, %error, "cannot ask the system which user has opened a connection; every client will need a token");
        });
        Self(opened.ok().map(Mutex::new))
    }

    /// The user at the other end of an accepted connection; `None` if the system gives no certain answer. Does not block.
    pub fn of(&self, connection: &TcpStream) -> Option<LocalUser> {
        let client = connection.peer_addr().ok()?.ip().to_canonical();
        let lookup = self.0.as_ref().filter(|_| client.is_loopback())?;
        lookup.lock().ok()?.user_of(connection)
    }
}

#[cfg(not(target_os = "linux"))]
enum UserLookup {}

#[cfg(not(target_os = "linux"))]
impl UserLookup {
    fn open() -> io::Result<Self> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn user_of(&mut self, _connection: &TcpStream) -> Option<LocalUser> {
        match *self {}
    }
}

/// Probes a connection once it has been idle for `idle`, and then at each `interval`.
pub fn set_keepalive(socket: &TcpStream, idle: Duration, interval: Duration) {
    let keepalive = TcpKeepalive::new().with_time(idle).with_interval(interval);
    if let Err(error) = SockRef::from(socket).set_tcp_keepalive(&keepalive) {
        log_once!(info, %error, "cannot set the TCP keep-alive; only pings will detect a vanished peer on an idle connection");
    }
}

/// Ends a connection whose data stays unacknowledged for `timeout`.
pub fn set_unacknowledged_timeout(socket: &TcpStream, timeout: Duration) {
    if let Err(error) = system::set_unacknowledged_timeout(socket, timeout) {
        log_once!(info, %error, "cannot limit how long TCP retransmits; it will take longer to detect a vanished peer");
    }
}

/// Whether UDP sockets have the options that QUIC needs. Those of Wine do not.
pub fn supports_quic() -> bool {
    #[cfg(windows)]
    return system::supports_quic();
    #[cfg(unix)]
    true
}

/// Lets a TCP socket bind to a port that has only closed connections, but not to one with a listener.
pub fn allow_rebind(socket: &Socket) -> io::Result<()> {
    // Windows does that by default. There, the option would let the socket take a listener's port.
    socket.set_reuse_address(cfg!(unix))
}

/// Binds a non-blocking UDP socket to an address that other programs may use too.
pub fn bind_shared(address: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, None)?;
    socket.set_nonblocking(true)?;
    socket.set_reuse_address(true)?;
    #[cfg(unix)]
    socket.set_reuse_port(true)?;
    socket.bind(&address.into())?;
    Ok(socket)
}

/// As [`bind_shared`], for receiving a multicast group's packets on the interfaces on which the socket then joins it.
pub fn bind_multicast(group: SocketAddr) -> io::Result<Socket> {
    // Windows refuses to bind to a multicast address.
    let socket = bind_shared(match group {
        _ if cfg!(unix) => group,
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, group.port()).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, group.port()).into(),
    })?;
    #[cfg(target_os = "linux")]
    if group.is_ipv4() {
        socket.set_multicast_all_v4(false)?;
    }
    Ok(socket)
}

/// Whether a failed receive on a UDP socket concerns only one packet. Windows reports oversized packets and ICMP errors that way.
pub fn is_packet_error(error: &io::Error) -> bool {
    const WSAEMSGSIZE: i32 = 10040;
    cfg!(windows)
        && (error.kind() == io::ErrorKind::ConnectionReset
            || error.raw_os_error() == Some(WSAEMSGSIZE))
}

/// The certificate authorities that the system trusts. Blocks on disk I/O.
pub fn certificate_authorities() -> Vec<CertificateDer<'static>> {
    #[cfg(target_os = "linux")]
    return system::certificate_authorities();
    #[cfg(not(target_os = "linux"))]
    {
        let loaded = rustls_native_certs::load_native_certs();
        for error in loaded.errors {
            tracing::warn!(%error, "cannot read some of the system's certificate authorities");
        }
        loaded.certs
    }
}
