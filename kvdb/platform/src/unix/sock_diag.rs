//! Asks Linux which user has the other end of a TCP connection on this machine; see `sock_diag(7)`.

use std::io;
use std::net::{IpAddr, SocketAddr};

use netlink_sys::Socket;
use tokio::net::TcpStream;

use crate::net::LocalUser;

const NETLINK_SOCK_DIAG: i32 = 4;
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLM_F_REQUEST: u16 = 1;
const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;
const IPPROTO_TCP: u8 = 6;
/// `TCP_ESTABLISHED`, and `TCP_FIN_WAIT1` and `TCP_FIN_WAIT2` for a client that has finished sending. If no connection matches, the
/// kernel reports a listener on the client's port instead.
const CONNECTED_STATES: [u8; 3] = [1, 4, 5];
/// `nlmsghdr` and `inet_diag_req_v2`.
const REQUEST_BYTES: u32 = 72;
/// Offsets in a response, which is `nlmsghdr` and `inet_diag_msg`.
const TYPE_AT: usize = 4;
const SEQUENCE_AT: usize = 8;
const STATE_AT: usize = 17;
const UID_AT: usize = 80;
const INODE_AT: usize = 84;
const DEFAULT_OVERFLOW_UID: u32 = 65_534;

pub(crate) struct UserLookup {
    socket: Socket,
    sequence: u32,
    own_uid: u32,
    /// The id that stands for every user who has none in this process's user namespace.
    ambiguous_uid: Option<u32>,
}

impl UserLookup {
    pub(crate) fn open() -> io::Result<Self> {
        let socket = Socket::new(NETLINK_SOCK_DIAG)?;
        // The kernel responds before the request's `send` returns.
        socket.set_nonblocking(true)?;
        // A connected socket receives only from the kernel.
        socket.connect(&netlink_sys::SocketAddr::new(0, 0))?;
        Ok(Self {
            socket,
            sequence: 0,
            own_uid: rustix::process::geteuid().as_raw(),
            ambiguous_uid: ambiguous_uid(),
        })
    }

    pub(crate) fn user_of(&mut self, connection: &TcpStream) -> Option<LocalUser> {
        let uid = self.uid_of(connection.peer_addr().ok()?, connection.local_addr().ok()?)?;
        // After a reset, the addresses may belong to a later connection of another user. This call then fails.
        connection.peer_addr().ok()?;
        if uid != 0 && uid != self.own_uid {
            return Some(LocalUser::Other);
        }
        (Some(uid) != self.ambiguous_uid).then_some(LocalUser::OwnOrRoot)
    }

    /// The user of the open socket that is connected from `client` to `server`.
    fn uid_of(&mut self, client: SocketAddr, server: SocketAddr) -> Option<u32> {
        self.sequence = self.sequence.wrapping_add(1);
        let request = request(self.sequence, client, server);
        self.socket.send(&request, 0).ok()?;
        let mut buffer = [0; 512];
        loop {
            let length = self.socket.recv(&mut buffer, 0).ok()?;
            let response = buffer.get(..length)?;
            if field(response, SEQUENCE_AT).map(u32::from_ne_bytes) == Some(self.sequence) {
                return connected_uid(response);
            }
        }
    }
}

fn request(sequence: u32, client: SocketAddr, server: SocketAddr) -> Vec<u8> {
    // Either end may be an IPv6 socket with an IPv4-mapped address. The kernel finds both kinds by the IPv4 address.
    let addresses = [client, server].map(|address| address.ip().to_canonical());
    let is_ipv4 = addresses.iter().all(IpAddr::is_ipv4);
    let family = if is_ipv4 { AF_INET } else { AF_INET6 };
    let [source, destination] = addresses.map(|address| match address {
        IpAddr::V4(address) => (u128::from(address.to_bits()) << 96).to_be_bytes(),
        IpAddr::V6(address) => address.octets(),
    });
    let port_id = [0; 4];
    let all_states = [0xff; 4];
    let any_interface = [0; 4];
    let no_cookie = [0xff; 8];
    [
        &REQUEST_BYTES.to_ne_bytes()[..],
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &NLM_F_REQUEST.to_ne_bytes(),
        &sequence.to_ne_bytes(),
        &port_id,
        &[family, IPPROTO_TCP, 0, 0],
        &all_states,
        &client.port().to_be_bytes(),
        &server.port().to_be_bytes(),
        &source,
        &destination,
        &any_interface,
        &no_cookie,
    ]
    .concat()
}

fn connected_uid(response: &[u8]) -> Option<u32> {
    let is_socket = u16::from_ne_bytes(field(response, TYPE_AT)?) == SOCK_DIAG_BY_FAMILY;
    let is_connected = CONNECTED_STATES.contains(response.get(STATE_AT)?);
    // A socket that its process has closed has no inode, and may report the id of root.
    let is_open = u32::from_ne_bytes(field(response, INODE_AT)?) != 0;
    let uid = u32::from_ne_bytes(field(response, UID_AT)?);
    (is_socket && is_connected && is_open).then_some(uid)
}

fn field<const N: usize>(response: &[u8], offset: usize) -> Option<[u8; N]> {
    response.get(offset..)?.first_chunk().copied()
}

/// The overflow id, unless this process's user namespace maps all ids.
fn ambiguous_uid() -> Option<u32> {
    let map = std::fs::read_to_string("/proc/self/uid_map").unwrap_or_default();
    if map.split_whitespace().eq(["0", "0", "4294967295"]) {
        return None;
    }
    let setting = std::fs::read_to_string("/proc/sys/kernel/overflowuid").unwrap_or_default();
    Some(setting.trim().parse().unwrap_or(DEFAULT_OVERFLOW_UID))
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;
    use std::net::{Shutdown, TcpListener, TcpStream};

    use super::*;

    /// The client's and the server's end.
    fn connection(listen: &str, dial: &str) -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind((listen, 0)).unwrap();
        let port = listener.local_addr().unwrap().port();
        let client = TcpStream::connect((dial, port)).unwrap();
        (client, listener.accept().unwrap().0)
    }

    fn client_uid(server: &TcpStream) -> Option<u32> {
        let mut lookup = UserLookup::open().unwrap();
        lookup.uid_of(server.peer_addr().unwrap(), server.local_addr().unwrap())
    }

    #[test]
    fn client_is_found_in_each_address_family_until_it_closes_its_socket() {
        let own = Some(rustix::process::geteuid().as_raw());
        for (listen, dial) in [
            ("127.0.0.1", "127.0.0.1"),
            ("127.0.0.2", "127.0.0.2"),
            ("::1", "::1"),
            ("127.0.0.1", "::ffff:127.0.0.1"),
            ("::ffff:127.0.0.1", "127.0.0.1"),
        ] {
            let (client, mut server) = connection(listen, dial);
            assert_eq!(client_uid(&server), own, "{dial} to {listen}");
            client.shutdown(Shutdown::Write).unwrap();
            assert_eq!(server.read(&mut [0]).unwrap(), 0);
            assert_eq!(client_uid(&server), own, "{dial} to {listen}");
            drop(client);
            // A child that another test is starting has the socket until it calls `exec`.
            let is_gone = (0..1_000).any(|_| {
                std::thread::sleep(std::time::Duration::from_millis(1));
                client_uid(&server).is_none()
            });
            assert!(is_gone, "{dial} to {listen}");
        }
    }

    #[test]
    fn listener_on_the_port_of_a_client_is_not_taken_for_that_client() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let server = "127.0.0.1:1".parse().unwrap();
        assert_eq!(UserLookup::open().unwrap().uid_of(address, server), None);
    }
}
