//! Seed addresses and their resolution.

use std::net::{IpAddr, SocketAddr};

use kvdb_proto::discovery::address::is_websocket;
use multiaddr::{Multiaddr, Protocol};
use thiserror::Error;

const DEFAULT_PORT: u16 = 7071;

/// Where to look for other nodes: `host`, `host:port` or a multiaddr. A DNS name stands for all its addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Seed(pub Multiaddr);

/// Text is not a [`Seed`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("expected HOST, HOST:PORT or a multiaddr")]
pub struct InvalidSeed;

impl std::str::FromStr for Seed {
    type Err = InvalidSeed;

    fn from_str(text: &str) -> Result<Self, InvalidSeed> {
        if text.starts_with('/') {
            return text.parse().map(Self).map_err(|_| InvalidSeed);
        }
        let (host, port) = if let Ok(socket) = text.parse::<SocketAddr>() {
            (socket.ip().into(), socket.port())
        } else if let Ok(ip) = text.parse::<IpAddr>() {
            (ip.into(), DEFAULT_PORT)
        } else {
            let (name, port) = match text.split_once(':') {
                Some((name, port)) => (name, port.parse().map_err(|_| InvalidSeed)?),
                None => (text, DEFAULT_PORT),
            };
            let is_valid = |c: char| c.is_ascii_alphanumeric() || ".-_".contains(c);
            if name.is_empty() || !name.chars().all(is_valid) {
                return Err(InvalidSeed);
            }
            (Protocol::Dns(name.into()), port)
        };
        Ok(Self(Multiaddr::from(host).with(Protocol::Tcp(port))))
    }
}

impl Seed {
    /// Uses one IP family, IPv4 if possible, so that a dual-stack node counts once. An unresolved name also counts once.
    pub(super) async fn resolve(&self) -> Vec<Multiaddr> {
        // A WebSocket address stays unresolved, because TLS and a reverse proxy need the host name.
        let (name, ipv4) = match self.0.iter().next().filter(|_| !is_websocket(&self.0)) {
            Some(Protocol::Dns(name)) => (name, None),
            Some(Protocol::Dns4(name)) => (name, Some(true)),
            Some(Protocol::Dns6(name)) => (name, Some(false)),
            _ => return vec![self.0.clone()],
        };
        // The dial of an unresolved name reports the failure.
        let lookup = kvdb::internal::lookup(name.into_owned());
        let mut found = lookup.await.unwrap_or_default();
        let ipv4 = ipv4.unwrap_or_else(|| found.iter().any(IpAddr::is_ipv4));
        found.retain(|ip| ip.is_ipv4() == ipv4);
        if found.is_empty() {
            return vec![self.0.clone()];
        }
        let address = |ip: IpAddr| self.0.replace(0, |_| Some(ip.into()));
        found.into_iter().filter_map(address).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_are_hosts_sockets_or_multiaddrs() {
        for (text, address) in [
            ("kv-1.example", "/dns/kv-1.example/tcp/7071"),
            ("kv:9", "/dns/kv/tcp/9"),
            ("10.0.0.1", "/ip4/10.0.0.1/tcp/7071"),
            ("::1", "/ip6/::1/tcp/7071"),
            ("[::1]:9", "/ip6/::1/tcp/9"),
            ("/dns6/kv/udp/9/quic-v1", "/dns6/kv/udp/9/quic-v1"),
        ] {
            assert_eq!(text.parse(), Ok(Seed(address.parse().unwrap())));
        }
        for text in ["", ":9", "kv:", "kv:70000", "a b", "http://kv", "/kv"] {
            assert_eq!(text.parse::<Seed>(), Err(InvalidSeed), "{text}");
        }
    }
}
