//! Keeps ports mapped on the router. libp2p's behaviour searches only once, so a new one is started for each renewal, which also
//! covers a router that has restarted or has a new public address.

use std::future::poll_fn;
use std::time::Duration;

use libp2p::core::transport::ListenerId;
use libp2p::swarm::{FromSwarm, NetworkBehaviour as _, NewListenAddr, ToSwarm};
use libp2p::{Multiaddr, upnp};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

const RENEWAL: Duration = Duration::from_secs(60);
/// Exceeds the 10 s for which libp2p searches.
const TIMEOUT: Duration = Duration::from_secs(12);

/// Publishes the public addresses that lead to these listen addresses.
pub(super) async fn run(local: Vec<Multiaddr>, mapped: watch::Sender<Vec<Multiaddr>>) {
    let mut last = None;
    loop {
        let mut public = Vec::new();
        let outcome = timeout(TIMEOUT, map(&local, &mut public)).await;
        let outcome = outcome.unwrap_or(Err(
            "the router refuses; if another host has the port, choose another in p2p.listen",
        ));
        public.sort();
        if last.replace(outcome) != Some(outcome) || *mapped.borrow() != public {
            match outcome {
                Ok(()) => {
                    tracing::info!(addresses = ?public, "the router forwards this node's ports")
                }
                Err(cause) => tracing::warn!(cause, "cannot map a port by UPnP"),
            }
            mapped.send_replace(public);
        }
        sleep(RENEWAL).await;
    }
}

async fn map(local: &[Multiaddr], public: &mut Vec<Multiaddr>) -> Result<(), &'static str> {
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
    Ok(())
}
