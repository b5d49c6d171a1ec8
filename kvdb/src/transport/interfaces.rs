//! Reads the host's interfaces and routes. Nothing here sends a packet.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::time::Duration;

use kvdb_proto::internal::{HostNetwork, Interface};
use tokio::sync::watch;

/// libp2p reports neither links nor routes, and polling works on every system.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Documentation addresses, which only a default route covers.
const ELSEWHERE: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(203, 0, 113, 254)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 1)),
];

/// Whether this host can listen on IPv6.
pub fn has_ipv6() -> bool {
    UdpSocket::bind((Ipv6Addr::LOCALHOST, 0)).is_ok()
}

/// The local address of the route to a host.
pub(super) fn source_for(remote: IpAddr) -> Option<IpAddr> {
    let any: IpAddr = match remote {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect((remote, 9)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

pub(super) fn read() -> Option<HostNetwork> {
    let all = if_addrs::get_if_addrs().ok()?.into_iter();
    let addresses = all.filter(|it| !it.is_loopback()).map(|it| {
        (
            it.ip(),
            Interface {
                index: it.index.unwrap_or(0),
                is_up: it.is_oper_up(),
                name: it.name,
            },
        )
    });
    Some(HostNetwork {
        addresses: addresses.collect(),
        defaults: ELSEWHERE.into_iter().filter_map(source_for).collect(),
    })
}

/// Publishes each change, until the receivers are gone.
pub(super) async fn follow(host: watch::Sender<HostNetwork>) {
    while !host.is_closed() {
        tokio::time::sleep(POLL_INTERVAL).await;
        if let Ok(Some(now)) = crate::task::spawn_blocking(read).await
            && now != *host.borrow()
        {
            host.send_replace(now);
        }
    }
}
