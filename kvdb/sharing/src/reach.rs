//! Tells users from which networks a ticket or an invitation works, judging by its addresses.

use std::collections::BTreeSet;
use std::net::IpAddr;

use kvdb_proto::discovery::address::{host_name, ip, is_relayed};
use kvdb_proto::internal::{is_mesh_vpn, is_public};
use kvdb_proto::{Multiaddr, PeerId};
use multiaddr::Protocol;

use super::Ticket;

/// Most hosts that a message lists.
const MAX_LISTED_HOSTS: usize = 3;
const ACROSS_NETWORKS: &str = "start both peers with `--upnp`, or run `kvdb relay` on a machine that both can reach and start the \
    issuer with `--relay ADDRESS`";

/// From where an address can be dialled, widest first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Reachability {
    Public,
    Relayed,
    Vpn,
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
            Some(_) if is_mesh_vpn(address) => Self::Vpn,
            Some(_) if !is_public(address) => Self::Network,
            Some(IpAddr::V6(_)) => Self::Ipv6,
            _ if is_relayed(address) => Self::Relayed,
            _ => Self::Public,
        }
    }
}

/// The messages about where a ticket works.
#[derive(Debug)]
pub struct TicketReach {
    reach: Reachability,
    /// The hosts of the addresses that have the reachability `reach`, as a comma-separated list.
    hosts: String,
    /// The port of the first of those addresses, such as `TCP port 7071`.
    port: String,
    other_writers: usize,
    /// The command that has issued the ticket, without the options that do not affect the right.
    command: String,
}

impl TicketReach {
    /// `None` for a ticket that needs no connection.
    pub fn of(ticket: &Ticket) -> Option<Self> {
        // The other writers' addresses may be out of date, and count only while those writers run.
        let other_writers = ticket.voucher().map_or(0, |it| it.writers.len());
        let right = if ticket.read_only { " --read-only" } else { "" };
        Some(Self {
            other_writers,
            command: format!("kvdb share {}{right}", ticket.database),
            ..Self::at(&ticket.addresses)?
        })
    }

    /// Where a fleet's invitation with these addresses works, and the remedy. `None` if it may work from other networks.
    pub fn limit_of_invitation(addresses: &[Multiaddr]) -> Option<String> {
        // The new node must reach the member directly.
        let direct = addresses.iter().filter(|it| !is_relayed(it));
        let found = Self::at(&direct.cloned().collect::<Vec<_>>())?;
        let remedy = match found.reach {
            Reachability::Public | Reachability::Relayed | Reachability::Vpn => return None,
            Reachability::Ipv6 | Reachability::Network => {
                "for another network, create one with `kvdb invite --address HOST:PORT`"
            }
            Reachability::Machine => {
                "for another machine, check that member's `p2p.listen`, and create a new one"
            }
        };
        let place = found.place("the member's");
        Some(format!("the invitation works {place}; {remedy}"))
    }

    fn at(addresses: &[Multiaddr]) -> Option<Self> {
        let all = || addresses.iter();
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
        let port = match all()
            .find(|it| Reachability::of(it) == reach)?
            .iter()
            .nth(1)
        {
            Some(Protocol::Tcp(port)) => format!("TCP port {port}"),
            Some(Protocol::Udp(port)) => format!("UDP port {port}"),
            _ => "its port".to_owned(),
        };
        Some(Self {
            reach,
            hosts,
            port,
            other_writers: 0,
            command: String::new(),
        })
    }

    /// `whose` comes before "network" or "machine", as "this" does.
    fn place(&self, whose: &str) -> String {
        let hosts = &self.hosts;
        match self.reach {
            Reachability::Public => format!("from any network, at {hosts}"),
            Reachability::Relayed => format!("from any network, through the relay at {hosts}"),
            Reachability::Vpn => {
                format!("on {whose} network, and from the devices of your mesh VPN at {hosts}")
            }
            Reachability::Ipv6 => format!(
                "only on {whose} network, unless the router admits IPv6 connections to {hosts}"
            ),
            Reachability::Network => format!("only on {whose} network, at {hosts}"),
            Reachability::Machine => format!("only on {whose} machine"),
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
            self.place("this"),
            self.writers("this node")
        )];
        match self.reach {
            Reachability::Public | Reachability::Relayed | Reachability::Vpn => {}
            Reachability::Ipv6 | Reachability::Network => lines.push(format!(
                "for another network, {ACROSS_NETWORKS}. For a node with a public address, run {}",
                self.dialling_command("ITS_PEER_ID")
            )),
            Reachability::Machine => lines.push("for another machine, check the network connection and `p2p.listen`, and share again".to_owned()),
        }
        lines
    }

    /// The command with which the issuer admits a node that it can dial.
    fn dialling_command(&self, peer: &str) -> String {
        format!(
            "`{} --peer /ip4/PUBLIC_IP/tcp/7071/p2p/{peer}`",
            self.command
        )
    }

    /// The likely cause and the remedy, for a bearer that has reached no writer.
    pub fn failure(&self, bearer: Option<&PeerId>) -> String {
        let writers = self.writers("the ticket's issuer");
        let Self { hosts, port, .. } = self;
        let advice = match self.reach {
            Reachability::Public => format!("Check that it runs, and that no firewall or NAT blocks {port}. Otherwise, {ACROSS_NETWORKS}"),
            Reachability::Relayed => "Check that it runs and is online, that the relay there (`kvdb relay` or a subscriber) runs, and that no firewall or NAT blocks the relay's port".to_owned(),
            Reachability::Vpn => format!("Check that both machines are in the same VPN, and that it runs with {port} open in its firewall"),
            Reachability::Ipv6 | Reachability::Network => format!(
                "On that network, check that it runs with {port} open in its firewall. From another, it is behind NAT: {ACROSS_NETWORKS}, and get a new ticket"
            ),
            Reachability::Machine => "The ticket works only on the issuer's machine. If that is this one, start it; if not, check its network connection and `p2p.listen`, and get a new ticket".to_owned(),
        };
        let reversal = match self.reach {
            Reachability::Public | Reachability::Ipv6 | Reachability::Network => format!(
                ". If this node has a public address, let the issuer dial it instead: run {} there, and subscribe with that ticket",
                self.dialling_command(
                    &bearer.map_or_else(|| "THIS_PEER_ID".to_owned(), PeerId::to_string)
                )
            ),
            Reachability::Relayed | Reachability::Vpn | Reachability::Machine => String::new(),
        };
        format!("cannot reach {writers} at {hosts}. {advice}{reversal}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invitation_has_a_limit_unless_it_has_a_direct_public_address() {
        let relay = crate::testing::member(1);
        let circuit = format!("/ip4/203.0.113.2/tcp/1/p2p/{relay}/p2p-circuit");
        let mut addresses: Vec<Multiaddr> = Vec::new();
        for (address, expected) in [
            ("/ip4/127.0.0.1/tcp/1", "only on the member's machine"),
            ("/ip4/10.0.0.1/tcp/1", "network, at 10.0.0.1;"),
            (&circuit, "--address"),
        ] {
            addresses.push(address.parse().unwrap());
            let limit = TicketReach::limit_of_invitation(&addresses).unwrap();
            assert!(limit.contains(expected), "{limit}");
        }
        addresses.push("/ip4/203.0.113.1/tcp/1".parse().unwrap());
        assert_eq!(TicketReach::limit_of_invitation(&addresses), None);
    }
}
