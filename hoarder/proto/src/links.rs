//! Failure detection for direct links, with timeouts that follow the round-trip time.
//!
//! Membership decides slowly whether a member is alive, because that decision moves data. This module decides quickly whether a member is
//! worth sending a request to, since a wrong verdict costs only a detour. Links are probed only while calls depend on them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use crdt::mutation::Defect;
use kvdb_proto::PeerId;

use crate::Moment;
use crate::limits::{FORWARD_PATIENCE, LINK_PROBE_INTERVAL, MIN_LINK_TIMEOUT, PROBE_INTERVAL};
use crate::membership::MembershipOptions;

/// Round trips remembered per link. The shortest counts, so a stall does not slow the next failover.
const SAMPLES: usize = 8;
/// The number of samples without signs of load after which a link's shortest round trip is replaced by its recent round trip.
const DISTANCE_SAMPLES: usize = 256;
/// A link's latency estimate rises at once while samples without signs of load exceed its shortest round trip by this much.
const LENGTHENED_BY: Duration = Duration::from_millis(25);
/// A link that is this many times slower than another is distant, because load alone does not cause such a difference.
const OUTLIER: u32 = 4;
/// The timeout, in round trips.
const ROUND_TRIPS: u32 = 4;
/// Relayed probes after which a link between two other members counts as cut.
const CUT_SIGHTINGS: u32 = 3;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum State {
    #[default]
    Responsive,
    /// A probe has been outstanding since this time.
    Awaited(Moment),
    Unresponsive,
}

/// A link's shortest round trip.
#[derive(Debug, Clone, Copy)]
struct ShortestTrip {
    length: Duration,
    /// The number of samples without signs of load since.
    age: usize,
}

#[derive(Debug, Default)]
struct Link {
    state: State,
    probed: Option<Moment>,
    relayed: Option<Moment>,
    round_trips: VecDeque<Duration>,
    shortest: Option<ShortestTrip>,
    /// The recent round trip, while it exceeds the shortest by at least `LENGTHENED_BY` without signs of load.
    lengthened: Option<Duration>,
}

impl Link {
    fn recent(&self) -> Option<Duration> {
        self.round_trips.iter().copied().min()
    }

    fn timeout(&self) -> Duration {
        let measured = self.recent().map(|time| time.saturating_mul(ROUND_TRIPS));
        measured.map_or(PROBE_INTERVAL, |time| {
            time.clamp(MIN_LINK_TIMEOUT, FORWARD_PATIENCE)
        })
    }
}

/// This node's links to the other members.
#[derive(Debug, Default)]
pub(crate) struct Links(BTreeMap<PeerId, Link>);

impl Links {
    pub(crate) fn is_responsive(&self, peer: &PeerId) -> bool {
        self.0
            .get(peer)
            .is_none_or(|link| link.state != State::Unresponsive)
            || Defect::NoFastFailover.is_active()
    }

    pub(crate) fn timeout(&self, peer: &PeerId) -> Duration {
        self.0.get(peer).map_or(PROBE_INTERVAL, Link::timeout)
    }

    /// The round trip without queueing delay, once a few have been measured.
    pub(crate) fn round_trip(&self, peer: &PeerId) -> Option<Duration> {
        let link = self.0.get(peer).filter(|it| it.round_trips.len() >= 3)?;
        link.lengthened.or(link.shortest.map(|it| it.length))
    }

    /// The members whose timeout is running.
    pub(crate) fn awaited(&self) -> impl Iterator<Item = PeerId> {
        self.0
            .iter()
            .filter(|(_, link)| matches!(link.state, State::Awaited(_)))
            .map(|(peer, _)| *peer)
    }

    pub(crate) fn is_probe_due(&self, peer: &PeerId, now: Moment) -> bool {
        self.0
            .get(peer)
            .and_then(|link| link.probed)
            .is_none_or(|at| now >= at + LINK_PROBE_INTERVAL)
    }

    pub(crate) fn probed(&mut self, peer: PeerId, now: Moment) {
        let link = self.0.entry(peer).or_default();
        link.probed = Some(now);
        if link.state == State::Responsive {
            link.state = State::Awaited(now);
        }
    }

    /// Whether to probe the member through others now.
    pub(crate) fn take_relay(&mut self, peer: PeerId, now: Moment) -> bool {
        let link = self.0.entry(peer).or_default();
        // Wait one more probe interval after the first timeout: an overloaded member must not look like a cut link, because that would
        // start copying databases.
        let due = link.state == State::Unresponsive
            && now >= *link.relayed.get_or_insert(now) + PROBE_INTERVAL;
        if due {
            link.relayed = Some(now);
        }
        due
    }

    /// Records a response, which proves that the link works in both directions. Returns whether the member was unresponsive.
    pub(crate) fn responded(&mut self, peer: PeerId) -> bool {
        let link = self.0.entry(peer).or_default();
        link.relayed = None;
        std::mem::take(&mut link.state) == State::Unresponsive
    }

    pub(crate) fn measured(&mut self, peer: PeerId, round_trip: Duration) {
        let link = self.0.entry(peer).or_default();
        link.round_trips.truncate(SAMPLES - 1);
        link.round_trips.push_front(round_trip);
        let unloaded = self.unloaded(&peer);
        let link = self.0.entry(peer).or_default();
        let (length, age) = match (link.shortest.filter(|it| it.length < round_trip), unloaded) {
            (None, _) => (round_trip, 0),
            (Some(it), Some(recent)) if it.age >= DISTANCE_SAMPLES => (recent, 0),
            (Some(it), _) => (it.length, it.age + usize::from(unloaded.is_some())),
        };
        link.shortest = Some(ShortestTrip { length, age });
        link.lengthened = unloaded.filter(|recent| *recent >= length + LENGTHENED_BY);
    }

    /// A link's recent round trip, unless load could explain it. Load delays probes unevenly, and on all links in use, so the round trip
    /// counts only if it is steady or far longer than that of another link.
    ///
    /// A member that mistook load for distance would form smaller group commits, and so add to the load.
    fn unloaded(&self, peer: &PeerId) -> Option<Duration> {
        let link = self.0.get(peer)?;
        let recent = link.recent()?;
        let is_close = |time: &&Duration| time.saturating_sub(recent) <= recent / 4;
        let is_steady = link.round_trips.iter().filter(is_close).count() >= SAMPLES - 1;
        let is_in_use = |other: &&Link| other.probed.map(|at| at + PROBE_INTERVAL) >= link.probed;
        let mut others = self.0.values().filter(is_in_use).filter_map(Link::recent);
        let is_outlier = others.any(|other| recent >= other * OUTLIER + LENGTHENED_BY);
        (is_steady || is_outlier).then_some(recent)
    }

    pub(crate) fn closed(&mut self, peer: PeerId) {
        self.0.entry(peer).or_default().state = State::Unresponsive;
    }

    /// Restarts the timeouts after this node stalled: the responses may be in its queue.
    pub(crate) fn stalled(&mut self, now: Moment) {
        for link in self.0.values_mut() {
            if let State::Awaited(since) = &mut link.state {
                *since = now;
            }
        }
    }

    /// Marks and returns the members that have just timed out.
    pub(crate) fn expire(&mut self, now: Moment) -> Vec<PeerId> {
        let late = |link: &Link| matches!(link.state, State::Awaited(since) if now >= since + link.timeout());
        let mut expired = Vec::new();
        for (peer, link) in self.0.iter_mut().filter(|(_, link)| late(link)) {
            link.state = State::Unresponsive;
            expired.push(*peer);
        }
        expired
    }
}

/// The two ends of a link, by the order of their ids. Pairs sort by `low` first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct MemberPair {
    pub(crate) low: PeerId,
    pub(crate) high: PeerId,
}

/// Links between two other members that are cut, inferred from the probes this node keeps relaying between them.
#[derive(Debug, Default)]
pub(crate) struct Cuts(BTreeMap<MemberPair, Sightings>);

#[derive(Debug)]
struct Sightings {
    first: Moment,
    last: Moment,
    count: u32,
}

impl Cuts {
    pub(crate) fn relayed(&mut self, from: PeerId, to: PeerId, now: Moment) {
        let pair = MemberPair {
            low: from.min(to),
            high: from.max(to),
        };
        let seen = self.0.entry(pair).or_insert(Sightings {
            first: now,
            last: now,
            count: 1,
        });
        // Count a burst only once: a member that resumes after a pause responds to many probes at once.
        if now >= seen.last + PROBE_INTERVAL / 2 {
            seen.last = now;
            seen.count = seen.count.saturating_add(1);
        }
    }

    /// Drops the links that have healed and returns those that count as cut.
    pub(crate) fn current(
        &mut self,
        options: &MembershipOptions,
        now: Moment,
    ) -> BTreeSet<MemberPair> {
        self.0
            .retain(|_, seen| now < seen.last + options.dead_after + PROBE_INTERVAL);
        let lasts = |seen: &Sightings| {
            seen.count >= CUT_SIGHTINGS && seen.last >= seen.first + options.suspect_after
        };
        self.0
            .iter()
            .filter(|(_, seen)| lasts(seen))
            .map(|(pair, _)| *pair)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::member;

    fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[test]
    fn timeout_follows_the_round_trip_and_ignores_one_stall() {
        for (round_trip, timeout) in [(1, 400), (300, 1_200), (2_000, 3_000)] {
            let mut links = Links::default();
            links.measured(member(1), ms(round_trip));
            links.measured(member(1), ms(9_000));
            links.probed(member(1), ms(0));
            links.probed(member(1), ms(100));
            assert_eq!(links.expire(ms(timeout - 1)), []);
            assert_eq!(links.expire(ms(timeout)), [member(1)]);
            assert!(links.responded(member(1)) && links.is_responsive(&member(1)));
        }
    }

    /// Links to members 1 and 2 that are 1 ms long.
    fn short_links() -> Links {
        let mut links = Links::default();
        for peer in [1, 2] {
            measure(&mut links, peer, &[1], SAMPLES, ms(0));
        }
        links
    }

    /// Records `count` round trips from a cycle, and returns the link's length in milliseconds.
    fn measure(links: &mut Links, peer: u8, cycle: &[u64], count: usize, now: Moment) -> u128 {
        for millis in cycle.iter().cycle().take(count) {
            links.probed(member(peer), now);
            links.measured(member(peer), ms(*millis));
        }
        links.round_trip(&member(peer)).unwrap().as_millis()
    }

    #[test]
    fn length_follows_steady_round_trips() {
        let links = &mut short_links();
        let now = ms(60_000);
        assert_eq!(measure(links, 1, &[15], 100, now), 1);
        assert_eq!(measure(links, 1, &[15], DISTANCE_SAMPLES, now), 15);
        assert_eq!(measure(links, 1, &[100, 110], SAMPLES - 1, now), 15);
        assert_eq!(measure(links, 1, &[100, 900], 2, now), 100);
        assert_eq!(measure(links, 1, &[1], 1, now), 1);
    }

    #[test]
    fn length_ignores_lasting_load() {
        let links = &mut short_links();
        let load = [40, 90, 55, 130, 70];
        for second in 2..100 {
            for peer in [1, 2] {
                assert_eq!(measure(links, peer, &load, 10, ms(second * 1_000)), 1);
            }
        }
    }

    #[test]
    fn length_follows_uneven_round_trips_while_another_link_is_quick() {
        let links = &mut short_links();
        assert_eq!(measure(links, 1, &[40, 90, 130], SAMPLES, ms(800)), 40);
    }

    #[test]
    fn local_stall_does_not_time_out_a_peer() {
        let mut links = Links::default();
        links.probed(member(1), ms(0));
        links.stalled(ms(5_000));
        assert_eq!(links.expire(ms(5_000)), []);
    }

    #[test]
    fn link_counts_as_cut_only_while_probes_keep_being_relayed() {
        let mut cuts = Cuts::default();
        let options = MembershipOptions::default();
        for at in [0, 1, 2, 3_000, 3_001] {
            cuts.relayed(member(1), member(2), ms(at));
        }
        assert!(
            cuts.current(&options, ms(3_001)).is_empty(),
            "two bursts are two pauses"
        );
        cuts.relayed(member(2), member(1), ms(4_000));
        assert_eq!(cuts.current(&options, ms(4_000)).len(), 1);
        assert!(cuts.current(&options, ms(11_000)).is_empty());
    }
}
