//! Applications that mishandle what the manual tells them to handle. The default faults and seeds must find each bug, and pass
//! each right version. `SIM_SEEDS=200` runs the right versions longer.

mod bank;
mod cache;
mod orders;
mod queue;

use simulations::app::Failure;

#[cfg(test)]
#[track_caller]
fn assert_found(result: Result<(), Failure>, reason: &str) {
    let failure = result.expect_err("the default seeds miss the bug");
    let report = failure.to_string();
    assert!(
        failure.message().contains(reason) && report.contains("\nit needs "),
        "{report}"
    );
    println!("{report}");
}
