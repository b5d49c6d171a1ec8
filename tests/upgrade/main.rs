//! Rolling upgrade: `upgrade OLD_BINARY` starts a fleet of a release and replaces one member at a time, under writes,
//! with the `kvdb` built beside this program. `make compat` runs it.

#![allow(
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "the check fails by panicking"
)]

mod workload;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use harness::{Fleet, program, wait_for};
use tests::default_fleet;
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
    let mut fleet = default_fleet(old, MEMBERS);
    let mut workloads = vec![
        create(&fleet, "default", "{}"),
        create(
            &fleet,
            "quorum",
            r#"{"holders":3,"durability":"require(2)"}"#,
        ),
    ];
    let old_default = fleet.placement(0, "default").expect("a placement")["holders"].take();
    check_stage(&fleet, &workloads, 0);

    for member in fleet.members() {
        fleet[member].stop();
        fleet[member].program = program();
        fleet[member].start();
        if member == 0 {
            workloads.push(create(&fleet, "mixed", "{}"));
        }
        std::thread::sleep(STAGE_TIME);
        check_stage(&fleet, &workloads, member + 1);
    }

    workloads.push(create(&fleet, "upgraded", "{}"));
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
        fleet.wait_converged(workload.database);
    }
    // Existing databases keep their settings, and a new default applies only once all members support it.
    for (database, holders) in [
        ("default", &old_default),
        ("quorum", &3.into()),
        ("mixed", &old_default),
        ("upgraded", &3.into()),
    ] {
        let placement = fleet.placement(0, database).expect("a placement");
        assert_eq!(
            (&placement["holders"], placement["durability"].as_str()),
            (holders, Some("require(2)")),
            "settings of {database}"
        );
    }
    println!("upgrade: no confirmed write was lost, and all copies are equal");
    ExitCode::SUCCESS
}

/// Creates a database through the member that is upgraded first, and starts writing to it.
fn create(fleet: &Fleet, database: &'static str, settings: &str) -> Workload {
    fleet.create(database, settings);
    fleet.wait_converged(database);
    Workload::start(fleet, database)
}

/// Every member confirms every kind of write, and serves everything that was confirmed so far.
fn check_stage(fleet: &Fleet, workloads: &[Workload], upgraded: usize) {
    println!("upgrade: {upgraded} of {MEMBERS} members upgraded");
    for workload in workloads {
        workload.wait_for_progress();
        let history = workload.history();
        // A member of release 0.1.0 may serve a copy that lags.
        wait_for("all confirmed writes", || {
            history.check(fleet, workload.database)
        });
        println!("  {}: {history}", workload.database);
    }
}
