//! A private fleet stays closed through restores and unfinished joins.

use daemon::config::Config;
use daemon::run::{Daemon, StartError};
use tokio::runtime::Runtime;

use super::User;
use crate::process::{Running, run, start};
use crate::support::{command, kvdb, until};

const LOOPBACK: &str = "/ip4/127.0.0.1/tcp/0";

fn up(directory: &str) -> Running {
    start("up", &["--data-dir", directory], &[("KVDB_DATABASES", "d")])
}

#[test]
fn restored_member_starts_only_in_its_fleet_or_offline() {
    let dir = tempfile::tempdir().unwrap();
    let [data, backup, restored] =
        ["data", "backup", "restored"].map(|name| format!("{}/{name}", dir.path().display()));
    let node = up(&data);
    assert!(
        kvdb(&node.url, &["put", "/a", "kept"], b"")
            .status
            .success()
    );
    assert!(kvdb(&node.url, &["backup", &backup], b"").status.success());
    node.stop();
    let restore = command(&["restore", &backup, &restored, "--keep-identity"]).output();
    assert!(restore.unwrap().status.success());

    let text = format!(
        "data_dir = {restored:?}\np2p.listen = [{LOOPBACK:?}]\nhttp.listen = '127.0.0.1:0'"
    );
    let config = Config::resolve(toml::from_str(&text).unwrap()).unwrap();
    let standalone = Runtime::new().unwrap().block_on(Daemon::start(config));
    assert!(matches!(standalone, Err(StartError::Private)));

    let serves = |node: Running| {
        let user = User::new(&node.url, "");
        until(
            || user.send("GET", "keys/a", ""),
            |answer| answer.body == b"kept",
        );
        node.stop();
    };
    serves(run(
        &["--data-dir", &restored],
        &[("KVDB_P2P_ENABLED", "false"), ("KVDB_DATABASES", "d")],
    ));
    serves(up(&restored));
    serves(run(&["--data-dir", &restored], &[]));
}
