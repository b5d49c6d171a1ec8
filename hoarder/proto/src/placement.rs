//! Placement by weighted rendezvous hashing, identical on all nodes with the same view.
//!
//! A hash of member and database gives a score, and the N best members hold the database. Adding or removing a member moves only
//! the databases for which it is among the best N. With zones, the best member of every zone ranks above the second best of any zone.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use crdt::DatabaseId;

use kvdb_proto::PeerId;
use sha2::{Digest as _, Sha256};

use crate::names::Zone;

/// Fractional bits of the logarithm.
const FRACTION: u32 = 32;

/// The source of a database's scores.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Draw {
    Own(DatabaseId),
    /// An odd partition inverts the hashes of its predecessor (antithetic sampling). With 2N members of equal weight, the two partitions
    /// then share no holder, so no member has more than half of the partitions. Independent hashes often miss that bound.
    Opposite(DatabaseId),
}

impl From<&DatabaseId> for Draw {
    fn from(database: &DatabaseId) -> Self {
        Self::Own(*database)
    }
}

/// A candidate's score for a database, which is `weight / ticket`.
struct MemberScore {
    weight: u64,
    ticket: u64,
    peer: PeerId,
}

/// All candidates for a database, best first.
#[must_use]
pub fn order(database: &DatabaseId, candidates: &BTreeMap<PeerId, u64>) -> Vec<PeerId> {
    rank(database.into(), candidates)
}

fn rank(draw: Draw, candidates: &BTreeMap<PeerId, u64>) -> Vec<PeerId> {
    let mut scores: Vec<MemberScore> = candidates
        .iter()
        .map(|(peer, weight)| MemberScore {
            weight: (*weight).max(1),
            ticket: ticket(draw, peer),
            peer: *peer,
        })
        .collect();
    scores.sort_by(better);
    scores.into_iter().map(|it| it.peer).collect()
}

/// The desired holders: the best N candidates, or all if there are fewer.
#[must_use]
pub fn desired(database: &DatabaseId, candidates: &BTreeMap<PeerId, u64>, k: u8) -> Vec<PeerId> {
    spread(database, candidates, &BTreeMap::new(), k)
}

/// As [`desired`], spread as evenly as possible over the zones. A member without a zone is a failure domain of its own.
pub(crate) fn spread(
    draw: impl Into<Draw>,
    candidates: &BTreeMap<PeerId, u64>,
    zones: &BTreeMap<PeerId, Zone>,
    holders: u8,
) -> Vec<PeerId> {
    let mut seen = BTreeMap::new();
    let rank_in_zone = |peer| {
        let rank = zones.get(&peer).map_or(0_usize, |zone| {
            *seen
                .entry(zone.as_str())
                .and_modify(|rank| *rank += 1)
                .or_insert(0)
        });
        (rank, peer)
    };
    let mut ranked: Vec<_> = rank(draw.into(), candidates)
        .into_iter()
        .map(rank_in_zone)
        .collect();
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.truncate(usize::from(holders));
    ranked.into_iter().map(|(_, peer)| peer).collect()
}

/// Orders scores by descending `weight / ticket`, and breaks ties by peer id.
fn better(one: &MemberScore, other: &MemberScore) -> Ordering {
    let left = u128::from(one.weight) * u128::from(other.ticket);
    let right = u128::from(other.weight) * u128::from(one.ticket);
    right.cmp(&left).then_with(|| one.peer.cmp(&other.peer))
}

/// A member's random draw for a database: −log2 of a hash that is uniform in (0, 1], as a fixed-point number. The result is exponentially
/// distributed, so dividing it by the weight gives each member a share in proportion to its weight. Integer arithmetic makes all machines
/// agree.
fn ticket(draw: Draw, peer: &PeerId) -> u64 {
    let (database, mask) = match draw {
        Draw::Own(id) => (id, 0),
        Draw::Opposite(id) => (id, u64::MAX),
    };
    let hash: [u8; 32] = Sha256::new()
        .chain_update(b"kvdb/place/1")
        .chain_update(database.0)
        .chain_update(peer.to_bytes())
        .finalize()
        .into();
    let mut head = [0; 8];
    head.copy_from_slice(hash.split_at(8).0);
    (64 << FRACTION) - log2((u64::from_be_bytes(head) ^ mask).max(1))
}

/// log2 with [`FRACTION`] bits after the point, by repeated squaring.
fn log2(value: u64) -> u64 {
    let whole = value.ilog2();
    // The value scaled to [1, 2), with 63 bits after the point.
    let mut scaled = u128::from(value) << (63 - whole);
    let mut log = u64::from(whole) << FRACTION;
    for bit in (0..FRACTION).rev() {
        scaled = (scaled * scaled) >> 63;
        if scaled >> 64 != 0 {
            scaled >>= 1;
            log |= 1 << bit;
        }
    }
    log
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use crdt::DatabaseName;

    use super::*;
    use crate::testing::member;

    fn databases(count: usize) -> Vec<DatabaseId> {
        (0..count)
            .map(|n| DatabaseId::of(&DatabaseName::parse(&format!("db-{n}")).unwrap(), 0))
            .collect()
    }

    fn shares(
        candidates: &BTreeMap<PeerId, u64>,
        databases: &[DatabaseId],
        k: u8,
    ) -> BTreeMap<PeerId, usize> {
        let mut shares = BTreeMap::new();
        for database in databases {
            for peer in desired(database, candidates, k) {
                *shares.entry(peer).or_insert(0) += 1;
            }
        }
        shares
    }

    #[test]
    fn log2_is_right_at_known_points() {
        assert_eq!(log2(1), 0);
        assert_eq!(log2(1 << 40), 40 << FRACTION);
        // log2(3) = 1.5849625007
        let three = log2(3);
        assert_eq!(three >> FRACTION, 1);
        let fraction = ((three & 0xffff_ffff) * 1_000_000) >> FRACTION;
        assert_eq!(fraction, 584_962);
    }

    #[test]
    fn placement_is_balanced_and_a_failure_moves_only_that_members_databases() {
        let databases = databases(10_000);
        let five: BTreeMap<PeerId, u64> = (1..=5).map(|n| (member(n), 100)).collect();
        let shares = shares(&five, &databases, 2);
        let mean = databases.len() * 2 / 5;
        for (peer, share) in &shares {
            assert!(
                share.abs_diff(mean) * 10 <= mean,
                "{peer} has {share}, the mean is {mean}"
            );
        }
        let mut four = five.clone();
        four.remove(&member(3));
        for database in &databases {
            let before: BTreeSet<PeerId> = desired(database, &five, 2).into_iter().collect();
            let after: BTreeSet<PeerId> = desired(database, &four, 2).into_iter().collect();
            let stayed = before.intersection(&after).count();
            assert_eq!(stayed, if before.contains(&member(3)) { 1 } else { 2 });
        }
    }

    #[test]
    fn shares_follow_the_weights() {
        let databases = databases(6_000);
        let weighted = BTreeMap::from([(member(1), 100), (member(2), 200), (member(3), 300)]);
        let shares = shares(&weighted, &databases, 1);
        for (n, wanted) in [(1, 1_000), (2, 2_000), (3, 3_000)] {
            let share: usize = shares[&member(n)];
            assert!(
                share.abs_diff(wanted) * 10 <= wanted,
                "member {n} has {share}, wanted {wanted}"
            );
        }
    }

    fn zones(labels: &str) -> BTreeMap<PeerId, Zone> {
        let labels = labels
            .split_whitespace()
            .map(|label| label.parse().unwrap());
        (1..=u8::MAX).map(member).zip(labels).collect()
    }

    #[test]
    fn holders_are_spread_evenly_and_a_removal_moves_only_that_members_copies() {
        let zones = zones("a a a a b b c");
        let all: BTreeMap<_, _> = zones.keys().map(|peer| (*peer, 100)).collect();
        let mut rest = all.clone();
        rest.remove(&member(1));
        for database in databases(100) {
            for (count, expected) in [(3, "abc"), (5, "aabbc")] {
                let holders = spread(&database, &all, &zones, count);
                let mut used: Vec<_> = holders.iter().map(|peer| zones[peer].as_str()).collect();
                used.sort_unstable();
                assert_eq!(used.concat(), expected);
                let after = spread(&database, &rest, &zones, count);
                assert!(
                    holders
                        .iter()
                        .all(|peer| *peer == member(1) || after.contains(peer))
                );
            }
        }
    }

    #[test]
    fn absent_identical_or_distinct_zones_leave_placement_unchanged() {
        let all: BTreeMap<_, _> = (1..=5).map(|n| (member(n), u64::from(n))).collect();
        for zones in ["", "a a a a a", "a b c"].map(zones) {
            for database in databases(50) {
                assert_eq!(
                    spread(&database, &all, &zones, 3),
                    order(&database, &all)[..3]
                );
            }
        }
    }

    #[test]
    fn fewer_members_than_holders_all_hold() {
        let two = BTreeMap::from([(member(1), 1), (member(2), 1)]);
        assert_eq!(desired(&databases(1)[0], &two, 5).len(), 2);
        assert!(desired(&databases(1)[0], &BTreeMap::new(), 2).is_empty());
    }
}
