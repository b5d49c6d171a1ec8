//! When to ping an idle connection between standalone peers.
//!
//! A ping in either direction shows that the connection works, so the two ends take turns. The interval grows with the number of
//! connections, which keeps a node's total ping rate constant, except where a NAT mapping needs refreshing.

use std::net::IpAddr;
use std::time::Duration;

use multiaddr::Multiaddr;

use super::address::{ip, is_quic, is_relayed};
use crate::moment::Moment;

/// The shortest interval. NAT routers keep a UDP mapping for 30 s.
const MIN_INTERVAL: Duration = Duration::from_secs(25);
/// The longest interval. Stateful firewalls keep a UDP flow for two minutes, and NAT routers keep a TCP mapping for longer.
pub const MAX_INTERVAL: Duration = Duration::from_secs(115);
const INTERVAL_PER_CONNECTION: Duration = Duration::from_secs(3);
/// The end that pinged last adds a random delay of one to three times this, so that the other end pings next. The randomness separates two
/// ends that pinged at once.
const TURN_MS: u64 = 1_000;

/// The ping schedule of one end of a connection.
#[derive(Debug, Default)]
pub struct IdlePings {
    last_ping: Moment,
    /// The extra delay before this end's next ping, which lets the peer ping first.
    turn: Duration,
    is_used: bool,
    /// The connection has no UDP NAT mapping to refresh. False until the peer has reported the address at which it sees this node.
    needs_no_refresh: bool,
}

impl IdlePings {
    /// Records that this node has sent a ping.
    pub fn sent(&mut self, now: Moment, random: u64) {
        self.last_ping = now;
        self.turn = Duration::from_millis(TURN_MS + random % (2 * TURN_MS));
        self.is_used = false;
    }

    /// Records a ping from the peer. If it has crossed this node's own ping, both ends keep their random delays, or their next pings would
    /// cross again.
    pub fn received(&mut self, now: Moment) {
        if now >= self.last_ping + self.turn {
            self.turn = Duration::ZERO;
        }
        self.last_ping = now;
    }

    /// Records that this node has sent data to which the peer must respond. Returns whether the connection was idle.
    pub fn used(&mut self) -> bool {
        !std::mem::replace(&mut self.is_used, true)
    }

    /// The peer sees this node at `observed`. An IP address other than the node's `own` means NAT.
    pub fn observed_at(&mut self, observed: &Multiaddr, own: &[IpAddr]) {
        // A circuit runs over connections that have their own pings.
        let is_udp = is_quic(observed) && !is_relayed(observed);
        self.needs_no_refresh = !is_udp || ip(observed).is_some_and(|it| own.contains(&it));
    }

    /// When a node with this many connections pings next; `None` if the connection is in use.
    pub fn due(&self, connections: usize) -> Option<Moment> {
        let interval = if self.needs_no_refresh {
            let connections = u32::try_from(connections).unwrap_or(u32::MAX);
            (INTERVAL_PER_CONNECTION * connections).clamp(MIN_INTERVAL, MAX_INTERVAL)
        } else {
            MIN_INTERVAL
        };
        (!self.is_used).then_some(self.last_ping + interval + self.turn)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TCP: &str = "/ip4/198.51.100.9/tcp/1";
    const QUIC: &str = "/ip4/192.0.2.1/udp/1/quic-v1";
    const QUIC_THROUGH_NAT: &str = "/ip4/198.51.100.9/udp/1/quic-v1";

    /// The times of an hour's pings on one connection of a full mesh, whose ends see each other at these addresses.
    fn pings(peers: usize, observed: [&str; 2]) -> Vec<Moment> {
        let mut ends = observed.map(|observed| {
            let mut end = IdlePings::default();
            end.observed_at(&observed.parse().unwrap(), &[[192, 0, 2, 1].into()]);
            end
        });
        let mut times = Vec::new();
        loop {
            let due = ends.each_ref().map(|end| end.due(peers - 1).unwrap());
            let now = due[0].min(due[1]);
            if now > Moment::from_secs(3_600) {
                return times;
            }
            for (end, due) in ends.iter_mut().zip(due) {
                if due == now {
                    end.sent(now, 777 * times.len() as u64);
                    times.push(now);
                } else {
                    end.received(now);
                }
            }
        }
    }

    fn longest_gap(times: &[Moment]) -> Duration {
        let gaps = times.windows(2).map(|pair| pair[1].saturating_sub(pair[0]));
        gaps.max().unwrap()
    }

    #[test]
    fn idle_peer_pings_rarely_whatever_the_size_of_its_group() {
        for address in [TCP, QUIC] {
            let per_peer = |peers| pings(peers, [address; 2]).len() * (peers - 1) / 2;
            assert!(per_peer(3) <= 150, "{}", per_peer(3));
            assert!(2 * per_peer(40) <= 3 * per_peer(8), "{}", per_peer(40));
            assert!(longest_gap(&pings(500, [address; 2])) < Duration::from_secs(120));
        }
    }

    #[test]
    fn udp_mapping_is_refreshed_within_30_seconds_in_a_large_group() {
        let times = pings(40, [QUIC_THROUGH_NAT, QUIC]);
        assert!(longest_gap(&times) < Duration::from_secs(30));
    }

    #[test]
    fn ends_whose_pings_have_crossed_take_turns_again() {
        let [first, second] = [0, 1_500].map(|random| {
            let mut end = IdlePings::default();
            end.sent(Moment::from_secs(10), random);
            end.received(Moment::from_millis(10_200));
            end.due(1).unwrap()
        });
        assert_eq!(second.saturating_sub(first), Duration::from_millis(1_500));
    }

    #[test]
    fn connection_in_use_is_not_idle_until_it_has_been_pinged() {
        let mut end = IdlePings::default();
        assert!(end.used() && !end.used());
        end.received(Moment::from_secs(1));
        assert_eq!(end.due(1), None);
        end.sent(Moment::from_secs(2), 0);
        assert_eq!(end.due(1), Some(Moment::from_secs(28)));
    }
}
