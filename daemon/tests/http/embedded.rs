//! The HTTP interface of an embedded node.

use std::os::unix::fs::MetadataExt as _;

use daemon::config::Settings;
use daemon::embedded::{ServeError, serve, serve_with};
use hoarder::Kvdb;

use crate::support::send;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn embedded_node_serves_console_metrics_and_keys_in_every_mode() {
    let alone = Kvdb::temporary().open().await.unwrap();
    let member = Kvdb::temporary().found().open().await.unwrap();
    member.database("d").await.unwrap();
    let token = member.invite_replica(&["d"]).await.unwrap();
    let edge = Kvdb::temporary().join(&token).open().await.unwrap();
    for (kvdb, mode) in [
        (alone, "not in a fleet"),
        (edge, "edge replica"),
        (member, "peer_id"),
    ] {
        kvdb.database("d")
            .await
            .unwrap()
            .set("/k", mode)
            .await
            .unwrap();
        let server = serve(&kvdb, "127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", server.address());
        for (path, expected) in [
            ("/ui/", "<html"),
            ("/metrics", "kvdb_"),
            ("/v1/databases/d/keys/k", mode),
            ("/v1/fleet/members", mode),
        ] {
            let text = send(&url, "GET", path, &[], b"").text();
            assert!(text.contains(expected), "{path}: {text}");
        }
        server.stop().await;
        kvdb.close().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn embedded_node_has_a_private_directory_and_a_token_file_while_it_is_served() {
    let parent = tempfile::tempdir().unwrap();
    let directory = parent.path().join("data");
    let kvdb = Kvdb::builder(&directory).open().await.unwrap();
    assert_eq!(directory.metadata().unwrap().mode() & 0o777, 0o700);
    let server = serve(&kvdb, "127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", server.address());
    let secret = std::fs::read_to_string(directory.join("token")).unwrap();
    let bearer = format!("Bearer {}", secret.trim());
    let forwarded = ("x-forwarded-for", "192.0.2.1");
    let status = |headers: &[(&str, &str)]| send(&url, "GET", "/metrics", headers, b"").status;
    assert_eq!(status(&[forwarded]), 401);
    assert_eq!(status(&[forwarded, ("authorization", &bearer)]), 200);
    server.stop().await;
    assert!(!directory.join("token").exists());
    kvdb.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn embedded_node_is_guarded_like_a_daemon() {
    let kvdb = Kvdb::temporary().open().await.unwrap();
    assert!(matches!(
        serve(&kvdb, "0.0.0.0:0").await,
        Err(ServeError::Config(_))
    ));
    let settings = "[http]\nlisten = '127.0.0.1:0'\nrequire_tokens = true";
    let settings = Settings::parse(settings, kvdb.node().data_dir()).unwrap();
    let server = serve_with(&kvdb, settings).await.unwrap();
    let url = format!("http://{}", server.address());
    assert_eq!(send(&url, "GET", "/metrics", &[], b"").status, 401);
    server.stop().await;
    kvdb.close().await.unwrap();
}
