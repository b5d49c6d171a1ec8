//! Keeps ports mapped on the router. libp2p's behaviour searches only once, so a new one is started for each renewal, which also
//! covers a router that has restarted or has a new public address.

use std::future::poll_fn;
use std::time::Duration;

use libp2p::core::transport::ListenerId;
use libp2p::swarm::{ExpiredListenAddr, FromSwarm, NetworkBehaviour as _, NewListenAddr, ToSwarm};
use libp2p::{Multiaddr, upnp};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

const RENEWAL: Duration = Duration::from_secs(60);
/// The timeout for one mapping attempt. It exceeds the 10 s for which libp2p searches for a gateway.
const TIMEOUT: Duration = Duration::from_secs(12);
/// The time allowed for removing a mapping, since libp2p does not report when a removal has ended.
const REMOVAL: Duration = Duration::from_millis(500);
const REFUSED: &str = "the router refuses. If it still forwards the port to this host's previous address, delete that mapping there, \
    or wait up to an hour; if another host has the port, choose another in p2p.listen";

/// The result of the last attempt.
#[derive(Default, PartialEq, Eq)]
pub(super) struct Mapped {
    /// The public addresses that the router forwards.
    pub(super) public: Vec<Multiaddr>,
    pub(super) failure: Option<&'static str>,
}

/// Mappings that the router has granted. Only the behaviour that asked for them can remove them.
struct Lease {
    behaviour: upnp::tokio::Behaviour,
    local: Vec<Multiaddr>,
}

impl Lease {
    async fn release(mut self) {
        for addr in &self.local {
            let listener_id = ListenerId::next();
            self.behaviour
                .on_swarm_event(FromSwarm::ExpiredListenAddr(ExpiredListenAddr {
                    listener_id,
                    addr,
                }));
            while timeout(REMOVAL, poll_fn(|cx| self.behaviour.poll(cx)))
                .await
                .is_ok()
            {}
        }
    }
}

/// Maps the current listen addresses, until their sender is dropped.
pub(super) async fn run(
    mut listeners: watch::Receiver<Vec<Multiaddr>>,
    mapped: watch::Sender<Mapped>,
) {
    let mut lease = None;
    loop {
        let local = listeners.borrow_and_update().clone();
        tokio::select! {
            () = renew(&local, &mut lease, &mapped), if !local.is_empty() => {}
            changed = listeners.changed() => if changed.is_err() { return },
        }
        mapped.send_replace(Mapped::default());
    }
}

async fn renew(local: &[Multiaddr], lease: &mut Option<Lease>, mapped: &watch::Sender<Mapped>) {
    loop {
        let mut result = Mapped::default();
        let outcome = timeout(TIMEOUT, map(local, &mut result.public)).await;
        // The mapping to this host's previous address may hold the port.
        if let Some(stale) = lease.take_if(|lease| outcome.is_err() && lease.local != local) {
            stale.release().await;
            continue;
        }
        match outcome.unwrap_or(Err(REFUSED)) {
            Ok(granted) => *lease = Some(granted),
            Err(cause) => result.failure = Some(cause),
        }
        result.public.sort();
        if *mapped.borrow() != result {
            if result.failure.is_none() {
                tracing::info!(addresses = ?result.public, "the router forwards this node's ports");
            }
            mapped.send_replace(result);
        }
        sleep(RENEWAL).await;
    }
}

async fn map(local: &[Multiaddr], public: &mut Vec<Multiaddr>) -> Result<Lease, &'static str> {
    let mut behaviour = upnp::tokio::Behaviour::default();
    for addr in local {
        let listener_id = ListenerId::next();
        behaviour.on_swarm_event(FromSwarm::NewListenAddr(NewListenAddr {
            listener_id,
            addr,
        }));
    }
    while public.len() < local.len() {
        match poll_fn(|cx| behaviour.poll(cx)).await {
            ToSwarm::ExternalAddrConfirmed(address) => public.push(address),
            ToSwarm::GenerateEvent(upnp::Event::GatewayNotFound) => {
                return Err("no router responds; enable UPnP there, or use a relay");
            }
            ToSwarm::GenerateEvent(upnp::Event::NonRoutableGateway) => {
                return Err("the router has no public address; use a relay");
            }
            _ => {}
        }
    }
    Ok(Lease {
        behaviour,
        local: local.to_vec(),
    })
}
