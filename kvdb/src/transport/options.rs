//! Network options.

use std::collections::BTreeSet;
use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use kvdb_proto::discovery::DiscoveryOptions;
use kvdb_proto::discovery::address::{ip, is_dialable, is_quic, is_relayed, is_websocket};
use kvdb_proto::discovery::limits::MAX_DIRECT_ADDRESSES;
use kvdb_proto::internal::RelayAddress;
use kvdb_proto::replication::access::Allow;
use kvdb_proto::replication::limits::{MAX_CONFIGURED_ADDRESSES, REBROADCAST_INTERVAL};
use libp2p::multiaddr::Protocol;
use libp2p::{Multiaddr, PeerId};
use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use socket2::{Domain, Socket, Type};
use thiserror::Error;

use super::endpoint::Endpoint;
use super::proxy::Proxy;

/// A pre-shared key that only the nodes of one network have. Covers TCP; with a key QUIC is off.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct NetworkKey([u8; 32]);

impl NetworkKey {
    /// Creates a key from these bytes, which should be random.
    #[must_use]
    pub fn new(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    /// Reads 64 hex digits.
    ///
    /// # Errors
    /// When the text is anything else.
    pub fn from_hex(text: &str) -> Result<Self, NetworkError> {
        hex::FromHex::from_hex(text)
            .map(Self)
            .map_err(|_| NetworkError::NetworkKey)
    }

    /// Reads the contents of a key file: 64 hex digits, alone or in libp2p's `swarm.key` format.
    ///
    /// # Errors
    /// When the text is anything else.
    pub fn from_key_file(text: &str) -> Result<Self, NetworkError> {
        let words = text.trim_start_matches('\u{feff}').split_whitespace();
        match words.take(4).collect::<Vec<_>>()[..] {
            [key] | ["/key/swarm/psk/1.0.0/", "/base16/", key] => Self::from_hex(key),
            _ => Err(NetworkError::NetworkKey),
        }
    }

    pub(super) fn bytes(&self) -> [u8; 32] {
        self.0
    }
}

impl fmt::Debug for NetworkKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("NetworkKey(..)")
    }
}

/// Network options.
#[derive(Debug, Clone)]
pub struct NetworkOptions {
    /// Listen addresses; if empty, the node only dials. Default: TCP and QUIC on every interface, with ephemeral ports.
    pub listen: Vec<Multiaddr>,
    /// Peers to dial at startup and redial indefinitely. The `/p2p/…` suffix is optional.
    pub bootstrap: Vec<Multiaddr>,
    /// The pre-shared key, identical on all nodes. Only nodes that have it can connect. Default: none.
    pub network_key: Option<NetworkKey>,
    /// The peers that need no ticket or invitation. Default: those with the network key, or without a key none.
    pub allow: Option<BTreeSet<PeerId>>,
    /// Enables mDNS on the interfaces that the node listens on. Any host on the local network can then trigger a dial; access control still
    /// applies. Default: off.
    pub mdns: bool,
    /// Interval between a database's announcements after a change, with 30 % jitter; it backs off while idle. 100 ms to 1 h,
    /// default 10 s. A shorter interval detects lost messages sooner, at one small message per database per interval.
    pub rebroadcast_interval: Duration,
}

impl Default for NetworkOptions {
    fn default() -> Self {
        let any = |address: &str| address.parse::<Multiaddr>();
        Self {
            listen: [any("/ip4/0.0.0.0/tcp/0"), any("/ip4/0.0.0.0/udp/0/quic-v1")]
                .into_iter()
                .flatten()
                .collect(),
            bootstrap: Vec::new(),
            network_key: None,
            allow: None,
            mdns: false,
            rebroadcast_interval: Duration::from_secs(10),
        }
    }
}

/// How a node reaches its peers from a network that allows only outbound HTTPS.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct DialOptions {
    /// The proxy for outgoing connections. Default: none.
    pub proxy: Option<Proxy>,
    pub(super) roots: RootCertStore,
}

impl Default for DialOptions {
    fn default() -> Self {
        Self {
            proxy: None,
            roots: RootCertStore::empty(),
        }
    }
}

impl DialOptions {
    /// Trusts the certificate authorities in a PEM file for `/tls/ws` addresses, besides those of the system.
    ///
    /// # Errors
    /// When the text has no certificate, or an invalid one. Nothing is changed then.
    pub fn trust(&mut self, pem: &[u8]) -> Result<(), NetworkError> {
        let invalid = |cause: String| NetworkError::Authorities { cause };
        let mut roots = RootCertStore::empty();
        for certificate in CertificateDer::pem_slice_iter(&normalized(pem)) {
            let certificate = certificate.map_err(|error| invalid(error.to_string()))?;
            let added = roots.add(certificate);
            added.map_err(|error| invalid(error.to_string()))?;
        }
        if roots.is_empty() {
            return Err(invalid("found none".to_owned()));
        }
        self.roots.extend(roots.roots);
        Ok(())
    }

    /// The options of a dial's first attempt.
    pub(super) fn first_choice(&self) -> Self {
        let mut first = self.clone();
        first.proxy.take_if(|it| it.is_last_resort);
        first
    }

    pub(super) fn proxy_for(&self, target: &Endpoint) -> Option<&Proxy> {
        self.proxy.as_ref().filter(|proxy| proxy.covers(target))
    }

    /// Whether a connection to the address begins with HTTP. Its host name must then stay unresolved.
    pub(super) fn tunnels(&self, address: &Multiaddr) -> bool {
        is_websocket(address)
            || Endpoint::of(address).is_some_and(|target| self.proxy_for(&target).is_some())
    }

    /// As [`Self::trust`], for a bundle that other programs share: skips invalid certificates, and returns the number of valid ones.
    #[doc(hidden, alias = "internal")]
    pub fn trust_bundle(&mut self, pem: &[u8]) -> usize {
        let pem = normalized(pem);
        let certificates = CertificateDer::pem_slice_iter(&pem).flatten();
        self.roots.add_parsable_certificates(certificates).0
    }
}

/// Removes byte order marks and indentation, either of which would make the PEM parser skip a section.
fn normalized(pem: &[u8]) -> Vec<u8> {
    let text = String::from_utf8_lossy(pem).replace('\u{feff}', "");
    let lines: Vec<_> = text.lines().map(str::trim).collect();
    lines.join("\n").into_bytes()
}

fn advertising_advice(address: &Multiaddr) -> String {
    if is_dialable(address) && !is_relayed(address) {
        return format!("give at most {MAX_DIRECT_ADDRESSES} addresses");
    }
    "give one host with /tcp/PORT, /tcp/PORT/tls/ws or /udp/PORT/quic-v1, such as /dns4/kv1.example.com/tcp/7071".to_owned()
}

/// Why the network did not start.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum NetworkError {
    /// Not a network key.
    #[error("a network key must be 64 hex digits, alone or in a /base16/ swarm.key file")]
    NetworkKey,
    /// An interval out of bounds.
    #[error("rebroadcast_interval is {given:?}, but must be from {:?} to {:?}", REBROADCAST_INTERVAL.0, REBROADCAST_INTERVAL.1)]
    RebroadcastInterval {
        /// The interval given.
        given: Duration,
    },
    /// A list that is too long.
    #[error("{what} has {len} entries, the limit is {MAX_CONFIGURED_ADDRESSES}")]
    TooMany {
        /// The option.
        what: &'static str,
        /// Its length.
        len: usize,
    },
    /// The identity cannot be used: blocks and announcements are signed with ed25519.
    #[error("the node's identity is not an ed25519 key")]
    Identity,
    /// The transports or protocols could not be set up.
    #[error("the network cannot be set up: {cause}")]
    Setup {
        /// The failure.
        cause: String,
    },
    /// Another program listens on a TCP port.
    #[error(
        "cannot listen on {address}: the port is in use by another program; stop it or choose another port"
    )]
    PortTaken {
        /// The address.
        address: Multiaddr,
    },
    /// An address cannot be listened on.
    #[error("cannot listen on {address}: {cause}")]
    Listen {
        /// The address.
        address: Multiaddr,
        /// The failure.
        cause: String,
    },
    /// An advertised address is unusable, or there are too many.
    #[error(
        "cannot advertise {address}: {}", advertising_advice(.address)
    )]
    Advertise {
        /// The address.
        address: Multiaddr,
    },
    /// Not the URL of an HTTP proxy.
    #[error(
        "invalid proxy URL ({cause}); use http://HOST:PORT, or http://USER:PASSWORD@HOST:PORT with percent-encoded credentials"
    )]
    #[non_exhaustive]
    Proxy {
        /// The defect, without the URL.
        cause: String,
    },
    /// Not a list of certificates.
    #[error("expected the PEM certificates of authorities ({cause})")]
    #[non_exhaustive]
    Authorities {
        /// The defect.
        cause: String,
    },
}

impl NetworkOptions {
    /// The peers that need no ticket or invitation.
    pub(crate) fn allowed(&self) -> Allow {
        Allow::new(self.allow.clone(), self.network_key.is_some())
    }

    /// The addresses to listen on.
    pub(crate) fn listeners(&self) -> impl Iterator<Item = &Multiaddr> {
        self.listen
            .iter()
            .filter(|address| self.reason_to_skip(address).is_none())
    }

    /// Why the node does not listen on a configured address, if it does not.
    pub(super) fn reason_to_skip(&self, address: &Multiaddr) -> Option<&'static str> {
        if !is_quic(address) {
            return None;
        }
        if self.network_key.is_some() {
            return Some("the network key protects TCP only");
        }
        let has_tcp = !self.listen.iter().all(is_quic);
        (has_tcp && !kvdb_platform::net::supports_quic())
            .then_some("this system lacks the socket options for it, so peers use TCP")
    }

    /// # Errors
    /// When a value is out of its bounds, or another program has a TCP port.
    pub(crate) fn check(&self) -> Result<(), NetworkError> {
        let given = self.rebroadcast_interval;
        if !(REBROADCAST_INTERVAL.0..=REBROADCAST_INTERVAL.1).contains(&given) {
            return Err(NetworkError::RebroadcastInterval { given });
        }
        let allowed = self.allow.as_ref().map_or(0, BTreeSet::len);
        for (what, len) in [
            ("listen", self.listen.len()),
            ("bootstrap", self.bootstrap.len()),
            ("allow", allowed),
        ] {
            if len > MAX_CONFIGURED_ADDRESSES {
                return Err(NetworkError::TooMany { what, len });
            }
        }
        self.listen.iter().try_for_each(check_port)
    }
}

/// Checks that peers could dial each advertised address.
pub(crate) fn check_advertised(addresses: &[Multiaddr]) -> Result<(), NetworkError> {
    for (index, address) in addresses.iter().enumerate() {
        if index >= MAX_DIRECT_ADDRESSES || !is_dialable(address) || is_relayed(address) {
            let address = address.clone();
            return Err(NetworkError::Advertise { address });
        }
    }
    Ok(())
}

/// Checks that the node can use its dedicated relay, and that the allow list would not give the relay access to the databases.
pub(crate) fn check_relay(
    network: &NetworkOptions,
    discovery: &DiscoveryOptions,
) -> Result<(), NetworkError> {
    let cause = match discovery.relay_address.as_ref().map(RelayAddress::of) {
        Some(None) => "the relay's address must be the whole line that `kvdb relay` prints",
        Some(_) if !discovery.relay => {
            "a relay's address is set, but p2p.relay is off; remove one of them"
        }
        Some(_) if network.network_key.is_some() || !discovery.is_standalone => {
            "only a standalone peer without a network key can use `kvdb relay`; remove the relay's address, since any reachable peer or member relays"
        }
        Some(Some(relay)) if network.allow.iter().any(|it| it.contains(&relay.id)) => {
            "the relay is in p2p.allow, which would give it this node's databases; remove it there"
        }
        _ => return Ok(()),
    };
    Err(NetworkError::Setup {
        cause: cause.to_owned(),
    })
}

/// Fails if another program listens on the address's TCP port. libp2p sets `SO_REUSEPORT`, so two nodes could silently share a port and
/// split its connections. A test bind without that option detects the conflict.
fn check_port(address: &Multiaddr) -> Result<(), NetworkError> {
    let (Some(ip), Some(Protocol::Tcp(port))) = (ip(address), address.iter().nth(1)) else {
        return Ok(());
    };
    let local = SocketAddr::new(ip, port);
    let bound = Socket::new(Domain::for_address(local), Type::STREAM, None).and_then(|socket| {
        if ip.is_ipv6() {
            // Like the real listener, leave the IPv4 port alone.
            socket.set_only_v6(true)?;
        }
        kvdb_platform::net::allow_rebind(&socket)?;
        socket.bind(&local.into())
    });
    match bound {
        Err(error) if kvdb_platform::errors::is_port_taken(&error) => {
            Err(NetworkError::PortTaken {
                address: address.clone(),
            })
        }
        // The real listener reports any other error.
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn absurd_intervals_are_refused_with_the_limits() {
        for (millis, good) in [
            (0, false),
            (99, false),
            (100, true),
            (3_600_000, true),
            (3_600_001, false),
        ] {
            let options = NetworkOptions {
                rebroadcast_interval: Duration::from_millis(millis),
                ..NetworkOptions::default()
            };
            assert_eq!(options.check().is_ok(), good, "{millis}");
        }
        let options = NetworkOptions {
            rebroadcast_interval: Duration::ZERO,
            ..NetworkOptions::default()
        };
        let message = options.check().unwrap_err().to_string();
        assert!(
            message.contains("100ms") && message.contains("3600s"),
            "{message}"
        );
    }

    #[test]
    fn lists_of_addresses_at_the_limit_and_above() {
        let addresses =
            |len: usize| vec!["/ip4/127.0.0.1/tcp/0".parse::<Multiaddr>().unwrap(); len];
        let peers = |len: usize| {
            Some(
                (0..len)
                    .map(|_| libp2p::PeerId::random())
                    .collect::<BTreeSet<_>>(),
            )
        };
        let with = |what: &str, len: usize| match what {
            "listen" => NetworkOptions {
                listen: addresses(len),
                ..NetworkOptions::default()
            },
            "bootstrap" => NetworkOptions {
                bootstrap: addresses(len),
                ..NetworkOptions::default()
            },
            _ => NetworkOptions {
                allow: peers(len),
                ..NetworkOptions::default()
            },
        };
        for what in ["listen", "bootstrap", "allow"] {
            with(what, MAX_CONFIGURED_ADDRESSES).check().unwrap();
            let message = with(what, MAX_CONFIGURED_ADDRESSES + 1)
                .check()
                .unwrap_err()
                .to_string();
            assert_eq!(
                message,
                format!("{what} has 1025 entries, the limit is 1024")
            );
        }
    }

    #[test]
    fn key_file_may_be_plain_or_a_swarm_key() {
        let swarm = libp2p::pnet::PreSharedKey::new([0x0f; 32]).to_string();
        let windows = format!("\u{feff}{}", swarm.replace('\n', "\r\n"));
        for text in [&swarm, &windows, &"0f".repeat(32)] {
            assert_eq!(NetworkKey::from_key_file(text).unwrap().bytes(), [0x0f; 32]);
        }
        for bad in [swarm.replace("base16", "base64"), swarm.repeat(2)] {
            assert!(NetworkKey::from_key_file(&bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_network_key_is_64_hex_digits_and_never_shown() {
        let key = NetworkKey::from_hex(&"0f".repeat(32)).unwrap();
        assert_eq!(key.bytes(), [0x0f; 32]);
        assert_eq!(format!("{key:?}"), "NetworkKey(..)");
        for bad in ["", "0f", &"0g".repeat(32), &"0f".repeat(33)] {
            assert!(NetworkKey::from_hex(bad).is_err(), "{bad}");
        }
    }
}
