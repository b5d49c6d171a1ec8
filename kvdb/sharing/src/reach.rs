//! Tells users from which networks a ticket works, judging by its addresses.

use std::collections::BTreeSet;
use std::net::IpAddr;

use kvdb_proto::Multiaddr;
use kvdb_proto::discovery::address::{host_name, ip, is_relayed};
use kvdb_proto::internal::is_public;

use super::Ticket;

/// Most hosts that a message lists.
const MAX_LISTED_HOSTS: usize = 3;
const ACROSS_NETWORKS: &str = "run `kvdb relay` on a machine that both can reach, and start the issuer with \
    `kvdb peer --relay ADDRESS`; `--upnp`, or a forwarded port in `p2p.advertise`, works too";

/// From where an address can be dialled, widest first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reachability {
    Public,
    Relayed,
    /// Home routers usually block incoming IPv6 connections.
    Ipv6,
    Network,
    Machine,
}

impl Reachability {
    fn of(address: &Multiaddr) -> Self {
        match ip(address) {
            Some(ip) if ip.is_loopback() => Self::Machine,
            None if !is_public(address) => Self::Machine,
            Some(_) if !is_public(address) => Self::Network,
            Some(IpAddr::V6(_)) => Self::Ipv6,
            _ if is_relayed(address) => Self::Relayed,
            _ => Self::Public,
        }
    }

    pub(crate) fn widest(addresses: &[Multiaddr]) -> Self {
        addresses
            .iter()
            .map(Self::of)
            .min()
            .unwrap_or(Self::Machine)
    }
}

/// The messages about where a ticket works.
#[derive(Debug)]
pub struct TicketReach {
    reach: Reachability,
    /// The hosts of the addresses that have the reachability `reach`, as a comma-separated list.
    hosts: String,
    other_writers: usize,
}

impl TicketReach {
    /// `None` for a ticket that needs no connection.
    pub fn of(ticket: &Ticket) -> Option<Self> {
        // The other writers' addresses may be out of date, and count only while those writers run.
        let all = || ticket.addresses.iter();
        let reach = all().map(Reachability::of).min()?;
        let mut listed = BTreeSet::new();
        let hosts = all()
            .filter(|it| Reachability::of(it) == reach)
            .filter_map(|address| {
                ip(address)
                    .map(|it| it.to_string())
                    .or_else(|| Some(host_name(address)?.escape_default().collect()))
            })
            .filter(|host| listed.insert(host.clone()));
        let hosts = hosts.take(MAX_LISTED_HOSTS).collect::<Vec<_>>().join(", ");
        Some(Self {
            reach,
            hosts,
            other_writers: ticket.voucher().map_or(0, |it| it.writers.len()),
        })
    }

    fn place(&self) -> String {
        let hosts = &self.hosts;
        match self.reach {
            Reachability::Public => format!("from any network, at {hosts}"),
            Reachability::Relayed => format!("from any network, through the relay at {hosts}"),
            Reachability::Ipv6 => format!(
                "only on this network, unless the router admits IPv6 connections to {hosts}"
            ),
            Reachability::Network => format!("only on this network, at {hosts}"),
            Reachability::Machine => "only on this machine".to_owned(),
        }
    }

    fn writers(&self, issuer: &str) -> String {
        match self.other_writers {
            0 => issuer.to_owned(),
            1 => format!("{issuer} or the other writer that it names"),
            count => format!("{issuer} or one of the {count} other writers that it names"),
        }
    }

    /// The lines to show to the user who issues the ticket.
    pub fn notes(&self) -> Vec<String> {
        let mut lines = vec![format!(
            "the ticket works {}, while {} is running",
            self.place(),
            self.writers("this node")
        )];
        match self.reach {
            Reachability::Public | Reachability::Relayed => {}
            Reachability::Ipv6 | Reachability::Network => lines.push(format!("for another network, {ACROSS_NETWORKS}")),
            Reachability::Machine => lines.push("for another machine, check the network connection and `p2p.listen`, and share again".to_owned()),
        }
        lines
    }

    /// The likely cause and the remedy, for a bearer that has reached no writer.
    pub fn failure(&self) -> String {
        let writers = self.writers("the ticket's issuer");
        let hosts = &self.hosts;
        let advice = match self.reach {
            Reachability::Public => format!("Check that it runs, and that no firewall or NAT blocks its port. Otherwise, {ACROSS_NETWORKS}"),
            Reachability::Relayed => "Check that it runs and is online, that the relay there (`kvdb relay` or a subscriber) runs, and that no firewall or NAT blocks the relay's port".to_owned(),
            Reachability::Ipv6 | Reachability::Network => format!(
                "If you are on that network, check that it runs, and that no firewall blocks its port. If not, it is behind NAT, and you need a new ticket: {ACROSS_NETWORKS}. \
                 If this machine is reachable, run `kvdb peers --dial /ip4/ITS_IP/tcp/7071` on the issuer, and repeat this command"
            ),
            Reachability::Machine => "The ticket works only on the issuer's machine. If that is this one, start it; if not, check its network connection and `p2p.listen`, and get a new ticket".to_owned(),
        };
        format!("cannot reach {writers} at {hosts}. {advice}")
    }
}
