//! What commands say about a database that is paused or private.

use harness::{Node, output, program, stdout};

use super::{peers, run, subscribe};

#[track_caller]
fn assert_stays_local(node: &Node, cause: &str) {
    let key = cause.replace(' ', "-");
    let line = format!("put /{key} x --db notes --require 2 --deadline 1m");
    let began = std::time::Instant::now();
    let done = output(&mut node.cli(&line.split(' ').collect::<Vec<_>>()), "");
    assert!(began.elapsed().as_secs() < 60, "it waited for the deadline");
    let error = String::from_utf8_lossy(&done.stderr);
    assert_eq!(done.status.code(), Some(4), "{error}");
    assert!(
        error.contains(&format!("is {cause}"))
            && !error.contains("keep replicating")
            && !error.contains("retry"),
        "{error}"
    );
}

#[test]
fn write_that_no_peer_may_confirm_names_the_cause_and_replicates_later() {
    let [a, b] = peers();
    run(&a, "db create notes");
    assert_stays_local(&a, "private");
    subscribe(&b, &run(&a, "share notes"));
    run(&a, "pause notes");
    assert_stays_local(&a, "paused");
    subscribe(&a, "notes");
    run(&a, "put /shared x --require 2 --deadline 1m");
    assert_eq!(run(&b, "count /"), "3");
}

#[test]
fn only_writer_does_not_wait_for_a_confirmation() {
    let [a, b] = peers();
    let ticket = run(&a, "share notes");
    assert_stays_local(&a, "the only writer");
    subscribe(&b, &ticket);
    run(&a, "put /shared x --require 2 --deadline 1m");
}

#[test]
#[cfg(target_os = "linux")]
fn table_of_databases_shows_a_pause_and_piped_output_keeps_its_states() {
    let [a] = peers();
    run(&a, "share notes");
    run(&a, "pause notes");
    let line = format!("'{}' databases --server {}", program().display(), a.url());
    let table = stdout(harness::command("script").args(["-qec", &line, "/dev/null"]));
    let paused: Vec<_> = table.lines().filter(|it| it.contains("paused")).collect();
    assert!(
        matches!(paused[..], [row] if row.contains("notes")),
        "{table}"
    );
    assert!(run(&a, "databases").contains("database notes open "));
}
