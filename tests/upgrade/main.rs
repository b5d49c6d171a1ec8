//! Rolling upgrade: `upgrade OLD_BINARY` starts a fleet of a release and replaces one member at a time, under writes,
//! with the `kvdb` built beside this program. `make compat` runs it.

#![allow(clippy::expect_used, reason = "the check fails by panicking")]

#[path = "../tests/cluster.rs"]
#[allow(
    dead_code,
    unused_imports,
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "shared with the tests"
)]
mod cluster;
#[path = "../bench/daemons.rs"]
#[expect(dead_code, reason = "shared with the benchmark")]
mod daemons;
mod workload;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use daemons::{Daemons, Settings, retry};
use workload::Workload;

const MEMBERS: usize = 3;
/// How long each mix of versions runs. Longer than the default settle window and failure timeout, so that both take effect.
const STAGE_TIME: Duration = Duration::from_secs(10);

fn main() -> ExitCode {
    let arguments: Vec<PathBuf> = std::env::args_os().skip(1).map(PathBuf::from).collect();
    let [old] = arguments.as_slice() else {
        eprintln!("usage: upgrade OLD_BINARY");
        return ExitCode::from(2);
    };
    let mut fleet = Daemons::init(old, MEMBERS);
    fleet.start(old);
    let mut workloads = vec![
        create(&fleet, "default", Settings::DEFAULT),
        create(&fleet, "quorum", Settings::two_of(3)),
    ];
    let old_default = fleet.placement(0, "default").holders;
    check_stage(&fleet, &workloads, 0);

    for member in fleet.members() {
        assert_eq!(
            fleet.node(member).stop(),
            Some(0),
            "member {member} did not shut down cleanly"
        );
        fleet.spawn(member, &cluster::program());
        fleet.node(member).wait_ready();
        if member == 0 {
            workloads.push(create(&fleet, "mixed", Settings::DEFAULT));
        }
        std::thread::sleep(STAGE_TIME);
        check_stage(&fleet, &workloads, member + 1);
    }

    workloads.push(create(&fleet, "upgraded", Settings::DEFAULT));
    for workload in &mut workloads {
        workload.wait_for_progress();
        workload.stop();
    }
    for workload in &workloads {
        // Without retries: an upgraded fleet shows every confirmed write through every member at once.
        workload
            .history()
            .check(&fleet, workload.database)
            .expect("no confirmed write is lost");
        fleet.settle(workload.database);
    }
    // Existing databases keep their settings, and a new default applies only once all members support it.
    for (database, holders) in [
        ("default", old_default),
        ("quorum", 3),
        ("mixed", old_default),
        ("upgraded", 3),
    ] {
        let placement = fleet.placement(0, database);
        assert_eq!(
            (placement.holders, placement.durability.as_str()),
            (holders, "require(2)"),
            "settings of {database}"
        );
    }
    println!("upgrade: no confirmed write was lost, and all copies are equal");
    ExitCode::SUCCESS
}

/// Creates a database through the member that is upgraded first, and starts writing to it.
fn create(fleet: &Daemons, database: &'static str, settings: Settings) -> Workload {
    fleet.create(0, database, settings);
    fleet.settle(database);
    Workload::start(fleet, database)
}

/// Every member confirms every kind of write, and serves everything that was confirmed so far.
fn check_stage(fleet: &Daemons, workloads: &[Workload], upgraded: usize) {
    println!("upgrade: {upgraded} of {MEMBERS} members upgraded");
    for workload in workloads {
        workload.wait_for_progress();
        let history = workload.history();
        // A member of release 0.1.0 may serve a copy that lags.
        retry("find all confirmed writes", || {
            history.check(fleet, workload.database)
        });
        println!("  {}: {history}", workload.database);
    }
}
