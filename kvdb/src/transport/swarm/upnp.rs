//! Keeps ports mapped on the router while the node runs.
//!
//! **The rule.** A granted mapping counts until its lease ends, the router refuses to renew it, or the listen addresses change. Each renewal
//! repeats the whole request, which also covers a router that has restarted or has a new public address. A router that refuses a timed
//! lease is asked for a permanent one, which the node renews in the same way, and always removes when it stops.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use igd_next::aio::tokio::{Tokio, search_gateway};
use igd_next::{
    AddPortError, GetExternalIpError, PortMappingProtocol, RequestError, SearchOptions,
};
use kvdb_proto::discovery::address::{ip, is_quic};
use kvdb_proto::internal::is_public;
use libp2p::Multiaddr;
use libp2p::multiaddr::Protocol;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::transport::race::first_success;

/// Also how long a mapping outlives a node that has crashed.
const LEASE_SECONDS: u32 = 600;
/// The duration of a lease that never ends.
const PERMANENT: u32 = 0;
/// The error with which some routers refuse a timed lease, instead of 725.
const INVALID_ARGUMENTS: u16 = 402;
const RENEWAL: Duration = Duration::from_secs(60);
/// A search is one multicast packet, which may be lost, so several are sent at this interval.
const SEARCH_GAP: Duration = Duration::from_secs(1);
const SEARCHES: usize = 3;
/// The timeout for a search, which a router may answer after 3 s, and for each request.
const TIMEOUT: Duration = Duration::from_secs(6);

type Gateway = igd_next::aio::Gateway<Tokio>;

/// Why the ports are not mapped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Failure {
    Silent,
    NotPublic,
    Refused,
}

impl Failure {
    fn message(self) -> &'static str {
        match self {
            Self::Silent => {
                "no router responds; enable UPnP there, and let this host's firewall admit UDP packets from the router"
            }
            Self::NotPublic => "the router has no public address; use a relay",
            Self::Refused => {
                "the router refuses. If it still forwards the port to this host's previous address, delete that mapping there, \
                 or wait up to 10 minutes; if another host has the port, choose another in p2p.listen"
            }
        }
    }
}

/// The state of the mappings.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(in crate::transport) struct Mapped {
    /// The public addresses that the router forwards.
    pub(super) public: Vec<Multiaddr>,
    failure: Option<&'static str>,
}

/// What a user needs to know about the mappings.
#[derive(Debug, Default)]
pub(in crate::transport) struct UpnpStatus {
    failure: Option<&'static str>,
    /// The latest public address, also while the mappings are gone.
    public: Option<Multiaddr>,
    /// No peer has connected since that address replaced another.
    is_new: bool,
}

impl UpnpStatus {
    pub(in crate::transport) fn update(&mut self, mapped: &Mapped) {
        self.failure = mapped.failure;
        if let Some(public) = mapped.public.iter().min_by_key(|it| is_quic(it)) {
            let before = self.public.replace(public.clone());
            self.is_new |= before.is_some_and(|it| ip(&it) != ip(public));
        }
    }

    pub(in crate::transport) fn peer_connected(&mut self) {
        self.is_new = false;
    }

    /// `is_cut_off` says that the node misses its peers, and has no other way to tell them its address.
    pub(in crate::transport) fn problem(&self, is_cut_off: bool) -> Option<String> {
        if let Some(cause) = self.failure {
            return Some(format!("cannot map a port by UPnP: {cause}"));
        }
        let address = self.public.as_ref().filter(|_| self.is_new && is_cut_off)?;
        Some(format!(
            "the router has a new public address, which no peer knows yet; on one that does not reconnect, run \
             `kvdb peers --dial {address}`. To avoid this, start another peer with --upnp too"
        ))
    }
}

/// A listen address, which is mapped to the same port of the router.
#[derive(Clone, PartialEq)]
struct Port {
    address: Multiaddr,
    protocol: PortMappingProtocol,
    socket: SocketAddr,
}

impl Port {
    fn of(address: &Multiaddr) -> Option<Self> {
        let (protocol, number) = match address.iter().nth(1)? {
            Protocol::Tcp(number) => (PortMappingProtocol::TCP, number),
            Protocol::Udp(number) => (PortMappingProtocol::UDP, number),
            _ => return None,
        };
        Some(Self {
            address: address.clone(),
            protocol,
            socket: SocketAddr::new(ip(address)?, number),
        })
    }

    fn has_public_port_of(&self, other: &Self) -> bool {
        self.protocol == other.protocol && self.socket.port() == other.socket.port()
    }
}

/// A mapping that the router has granted.
struct Lease {
    port: Port,
    /// From this time, the node no longer relies on the mapping.
    ends: Instant,
    /// The router keeps the mapping after that time.
    is_permanent: bool,
}

impl Lease {
    /// Whether the router may still have the mapping. Otherwise its port may belong to another host.
    fn may_exist(&self) -> bool {
        self.is_permanent || Instant::now() < self.ends
    }
}

/// A router, and this node's mappings there.
struct Router {
    gateway: Gateway,
    public: IpAddr,
    leases: Vec<Lease>,
}

impl Router {
    async fn map(&mut self, port: &Port) -> Result<(), Failure> {
        let mut outcome = self.request(port).await;
        let is_replaced = |lease: &mut Lease| lease.port.has_public_port_of(port);
        if matches!(outcome, Err(Failure::Silent)) {
            return Err(Failure::Silent);
        }
        let old = self.leases.extract_if(.., is_replaced).next();
        // The mapping to this host's previous address may hold the port.
        if let Some(old) = old.filter(|old| outcome.is_err() && old.port != *port) {
            self.remove(&old.port).await;
            outcome = self.request(port).await;
        }
        self.leases.push(outcome?);
        Ok(())
    }

    async fn request(&self, port: &Port) -> Result<Lease, Failure> {
        let mut response = self.add_port(port, LEASE_SECONDS).await?;
        let is_permanent = response.as_ref().is_err_and(refuses_timed_lease);
        if is_permanent {
            response = self.add_port(port, PERMANENT).await?;
        }
        if let Err(error) = response {
            tracing::info!(address = %port.address, ?error, "the router refuses a port mapping");
            return Err(Failure::Refused);
        }
        Ok(Lease {
            port: port.clone(),
            ends: Instant::now() + Duration::from_secs(LEASE_SECONDS.into()),
            is_permanent,
        })
    }

    /// Returns the router's response.
    async fn add_port(
        &self,
        port: &Port,
        seconds: u32,
    ) -> Result<Result<(), AddPortError>, Failure> {
        let Port {
            protocol, socket, ..
        } = *port;
        let gateway = &self.gateway;
        let request = gateway.add_port(protocol, socket.port(), socket, seconds, "kvdb");
        match timeout(TIMEOUT, request).await {
            Ok(Err(AddPortError::RequestError(error))) if !is_response(&error) => {
                Err(Failure::Silent)
            }
            Ok(response) => Ok(response),
            Err(_) => Err(Failure::Silent),
        }
    }

    async fn remove(&self, port: &Port) {
        let request = self.gateway.remove_port(port.protocol, port.socket.port());
        if let Ok(Err(error)) = timeout(TIMEOUT, request).await {
            tracing::debug!(address = %port.address, %error, "cannot remove a port mapping");
        }
    }

    /// The public addresses of those ports whose leases have not ended.
    fn forwarded(&self, ports: &[Port]) -> Vec<Multiaddr> {
        let leases = self.leases.iter();
        let valid =
            leases.filter(|lease| ports.contains(&lease.port) && Instant::now() < lease.ends);
        let public =
            valid.filter_map(|lease| lease.port.address.replace(0, |_| Some(self.public.into())));
        let mut public: Vec<_> = public.collect();
        public.sort();
        public
    }
}

fn refuses_timed_lease(error: &AddPortError) -> bool {
    matches!(
        error,
        AddPortError::OnlyPermanentLeasesSupported
            | AddPortError::RequestError(RequestError::ErrorCode(INVALID_ARGUMENTS, _))
    )
}

fn is_response(error: &RequestError) -> bool {
    matches!(error, RequestError::ErrorCode(..))
}

/// Maps the current listen addresses until their sender is dropped, and then removes the mappings.
pub(super) async fn run(
    mut listeners: watch::Receiver<Vec<Multiaddr>>,
    mapped: watch::Sender<Mapped>,
) {
    let mut router = None;
    loop {
        let ports: Vec<_> = (listeners.borrow_and_update().iter())
            .filter_map(Port::of)
            .collect();
        tokio::select! {
            () = keep_mapped(&ports, &mut router, &mapped), if !ports.is_empty() => {}
            changed = listeners.changed() => if changed.is_err() { break },
        }
        mapped.send_replace(Mapped::default());
    }
    if let Some(router) = router {
        for lease in router.leases.iter().filter(|it| it.may_exist()) {
            router.remove(&lease.port).await;
        }
    }
}

async fn keep_mapped(ports: &[Port], router: &mut Option<Router>, mapped: &watch::Sender<Mapped>) {
    loop {
        let failure = renew(ports, router).await.err();
        let public = router.as_ref().map(|it| it.forwarded(ports));
        let public = public.unwrap_or_default();
        let failure = failure.filter(|_| public.len() < ports.len());
        let result = Mapped {
            public,
            failure: failure.map(Failure::message),
        };
        if *mapped.borrow() != result {
            if result.failure.is_none() {
                tracing::info!(addresses = ?result.public, "the router forwards this node's ports");
            }
            mapped.send_replace(result);
        }
        sleep(RENEWAL).await;
    }
}

async fn renew(ports: &[Port], router: &mut Option<Router>) -> Result<(), Failure> {
    let known = router.as_ref().map(|it| it.gateway.clone());
    let (gateway, public) = find(ports, known).await?;
    // Routers in different homes often have the same private address, so compare the public one too.
    router.take_if(|old| old.gateway.addr.ip() != gateway.addr.ip() || Some(old.public) != public);
    let router = router.get_or_insert(Router {
        gateway: gateway.clone(),
        public: public.ok_or(Failure::NotPublic)?,
        leases: Vec::new(),
    });
    router.gateway = gateway;
    router.leases.retain(Lease::may_exist);
    let mut outcome = Ok(());
    for port in ports {
        outcome = outcome.and(router.map(port).await);
    }
    outcome
}

/// The known gateway if it responds, or else one that a search finds, with its public address if it has one.
async fn find(
    ports: &[Port],
    known: Option<Gateway>,
) -> Result<(Gateway, Option<IpAddr>), Failure> {
    let local = ports.first().ok_or(Failure::Silent)?.socket.ip();
    let attempt = |known: Option<Gateway>| async move {
        let mut options = SearchOptions::default();
        options.bind_addr = SocketAddr::new(local, 0);
        options.timeout = Some(TIMEOUT);
        let gateway = match known {
            Some(gateway) => gateway,
            None => search_gateway(options).await.map_err(drop)?,
        };
        let public = match timeout(TIMEOUT, gateway.get_external_ip())
            .await
            .map_err(drop)?
        {
            Err(GetExternalIpError::RequestError(error)) if !is_response(&error) => return Err(()),
            response => response.ok(),
        };
        let is_usable = |ip: &IpAddr| !ip.is_unspecified() && is_public(&(*ip).into());
        Ok((gateway, public.filter(is_usable)))
    };
    let candidates = known
        .map(Some)
        .into_iter()
        .chain([const { None }; SEARCHES]);
    let found = first_success(candidates.map(attempt).collect(), SEARCH_GAP).await;
    found.map_err(|_| Failure::Silent)
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::net::TcpListener;

    use super::*;

    /// A router that refuses timed leases with this error.
    fn router_with_permanent_leases(code: u16) -> Router {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let addr = listener.local_addr().unwrap();
        std::thread::spawn(move || {
            for stream in listener.incoming().take(2) {
                let mut stream = stream.unwrap();
                let mut request = String::new();
                while !request.contains("</s:Envelope>") {
                    let mut piece = [0; 1_024];
                    let len = stream.read(&mut piece).unwrap();
                    assert!(len > 0, "{request}");
                    request.push_str(str::from_utf8(&piece[..len]).unwrap());
                }
                let body = if request.contains("<NewLeaseDuration>0<") {
                    "<AddPortMappingResponse/>".to_owned()
                } else {
                    format!(
                        "<Fault><detail><UPnPError><errorCode>{code}</errorCode>\
                         <errorDescription>no</errorDescription></UPnPError></detail></Fault>"
                    )
                };
                let body = format!("<Envelope><Body>{body}</Body></Envelope>");
                let len = body.len();
                let head = format!("HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {len}");
                write!(stream, "{head}\r\n\r\n{body}").unwrap();
            }
        });
        let arguments = vec!["NewLeaseDuration".to_owned()];
        let gateway = Gateway {
            addr,
            root_url: String::new(),
            control_url: "/control".to_owned(),
            control_schema_url: String::new(),
            control_schema: [("AddPortMapping".to_owned(), arguments)].into(),
            service_type: "urn:schemas-upnp-org:service:WANIPConnection:1".to_owned(),
            provider: Tokio,
        };
        Router {
            gateway,
            public: [203, 0, 113, 7].into(),
            leases: Vec::new(),
        }
    }

    #[tokio::test]
    async fn router_that_refuses_timed_leases_gets_a_permanent_one() {
        let port = Port::of(&"/ip4/10.0.0.2/tcp/7071".parse().unwrap()).unwrap();
        for code in [725, INVALID_ARGUMENTS] {
            let mut router = router_with_permanent_leases(code);
            assert_eq!(router.map(&port).await, Ok(()));
            assert_eq!(router.forwarded(std::slice::from_ref(&port)).len(), 1);
            router.leases[0].ends = Instant::now();
            assert!(router.leases[0].may_exist());
        }
        let mut router = router_with_permanent_leases(718);
        assert_eq!(router.map(&port).await, Err(Failure::Refused));
    }
}
