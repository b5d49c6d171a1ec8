//! `scripts/compat.sh check-frozen`, which keeps new items of the proto crates and of the simulator's internals out of the public API.

use std::fs;
use std::path::PathBuf;
use std::process::Output;

const RELEASED: &str = "\
hoarder_proto::wire (module)
kvdb_proto::Limit (struct) Clone
kvdb_proto::Op (use)
simulations::app (module)
simulations::world (module)
";

/// Checks the released list with one more line.
fn check_with(line: &str) -> Output {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("old"), RELEASED).unwrap();
    fs::write(directory.path().join("new"), format!("{RELEASED}{line}\n")).unwrap();
    // Read at run time: one target directory serves several checkouts.
    let package = PathBuf::from(std::env::var_os("CARGO_MANIFEST_DIR").unwrap());
    let mut command = harness::command(package.join("../scripts/compat.sh"));
    command.args(["check-frozen", "new", "old"]);
    command.current_dir(directory.path()).output().unwrap()
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "the script needs GNU tools")]
fn new_or_changed_internal_item_is_refused_with_advice() {
    for line in [
        "hoarder_proto::wire::Frame (enum)",
        "kvdb_proto::Limit (struct) Clone + Debug",
        "kvdb_proto::Limit::new (function) fn() -> Self",
        "kvdb_proto::Other (use)",
        "kvdb_proto::Options (struct)",
        "simulations::world::World (struct)",
        "simulations::applied (module)",
        "crdt::mutation::Defect::New (variant)",
    ] {
        let output = check_with(line);
        assert_eq!(output.status.code(), Some(1), "{output:?}");
        let message = String::from_utf8(output.stderr).unwrap();
        let items: Vec<_> = message.lines().filter(|text| text.contains("::")).collect();
        assert_eq!(items, [line]);
        assert!(message.contains("\"internal\" module"), "{message}");
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "the script needs GNU tools")]
fn released_item_may_move_to_another_crate() {
    for line in ["kvdb_proto::Limit (use)", "kvdb_proto::Op::Put (variant)"] {
        let output = check_with(line);
        assert!(output.status.success(), "{output:?}");
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "the script needs GNU tools")]
fn api_for_applications_may_grow() {
    for line in [
        "simulations::app::Cluster (struct)",
        "kvdb::Node (struct)",
        "hoarder::Handle (struct)",
    ] {
        let output = check_with(line);
        assert!(output.status.success(), "{output:?}");
    }
}
