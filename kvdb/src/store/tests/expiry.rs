//! Scans of the expiry index after many renewals.

use crdt::Expiry;
use rand::{RngExt as _, SeedableRng as _};
use rocksdb::perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats};

use super::*;

const HOUR: u64 = 3_600_000;

/// Puts numbered keys with their expiries.
fn lease(fixture: &mut Fixture, leases: impl IntoIterator<Item = (u64, u64)>) {
    let op = |(number, until)| {
        let value = "v".into();
        let expiry = Expiry::at_unix_ms(until);
        LocalOp::new(key(&format!("/{number}")), Change::Put { value, expiry })
    };
    let input = Input::Write(vec![LocalWrite {
        token: Token(0),
        request: None,
        ops: leases.into_iter().map(op).collect(),
    }]);
    fixture.writer.step(&mut fixture.store, input).unwrap();
}

/// The tombstones that RocksDB steps through.
fn tombstones(work: impl FnOnce()) -> u64 {
    set_perf_stats(PerfStatsLevel::EnableCount);
    let mut context = PerfContext::default();
    context.reset();
    work();
    context.metric(PerfMetric::InternalDeleteSkippedCount)
}

#[test]
fn scans_and_commits_skip_the_tombstones_of_past_renewals() {
    let mut fixture = Fixture::new();
    let id = fixture.writer.replica.database();
    // An abandoned lease and a short lock precede the tombstones.
    lease(&mut fixture, [(100, HOUR - 1)]);
    let surveyed = tombstones(|| {
        for round in 0..200 {
            lease(&mut fixture, (0..100).map(|n| (n, HOUR + 100 * round + n)));
            lease(&mut fixture, [(101, 5_000 + 100 * round)]);
        }
    });
    assert!(surveyed < 3 * 20_000, "{surveyed}");
    let scan = |view: crate::store::RocksView<'_>| {
        tombstones(|| {
            assert_eq!(view.expired(WallTime(u64::MAX)).count(), 102);
            assert_eq!(view.expiring_from(WallTime(HOUR), None).count(), 100);
        })
    };
    // A live view uses no gaps. The chance that 2,000 deletes in a row have no survey is below 1e-13.
    assert!(scan(fixture.store.view(&id).unwrap()) > 2 * 19_000);
    assert!(scan(fixture.store.snapshot(&id).unwrap()) < 2 * 2_200);
}

#[test]
fn gaps_hide_no_entry_from_current_or_earlier_snapshots() {
    let mut fixture = Fixture::new();
    let store = fixture.store.clone();
    let id = fixture.writer.replica.database();
    let mut random = rand::rngs::SmallRng::seed_from_u64(1);
    for _ in 0..200 {
        let time = WallTime(random.random_range(2_000..2_300));
        let read = |view: &crate::store::RocksView<'_>| -> Vec<_> {
            let later = view.expiring_from(time, Some(key("/3")));
            let both = view.expired(time).chain(later);
            both.map(Result::unwrap).collect()
        };
        let expected = read(&store.view(&id).unwrap());
        let snapshot = store.snapshot(&id).unwrap();
        let leases = (0..60).map(|n| (n, random.random_range(2_000..2_300)));
        lease(&mut fixture, leases);
        assert_eq!(read(&snapshot), expected);
    }
}

#[test]
fn surveys_do_not_rescan_the_tombstones_of_values_that_expire_together() {
    let mut fixture = Fixture::new();
    lease(&mut fixture, (10_000..15_000).map(|n| (n, HOUR)));
    let surveyed = tombstones(|| {
        for first in (10_000..15_000).step_by(100) {
            lease(&mut fixture, (first..first + 100).map(|n| (n, 2 * HOUR)));
        }
    });
    assert!(surveyed < 3 * 5_000, "{surveyed}");
}
