//! The condition `writes_salvaged`, and the import of salvage files.

use std::fs;

use harness::{Node, wait_for};

use super::{attempt, feed, run, started, values};

/// As release 0.7.0 wrote it, with a value that was unreadable.
const EARLY_FILE: &str = r#"{"key":"/c","siblings":[{"dot":"a:3","encoding":"utf8","expires_unix_ms":4000000000000,"stamp":"3","value":"won"},{"dot":"b:2","encoding":null,"expires_unix_ms":null,"stamp":"2","value":null},{"dot":"c:1","encoding":"utf8","expires_unix_ms":null,"stamp":"1","value":"lost"}]}
"#;

fn wait_files(node: &Node, count: u64) {
    wait_for("the conditions", || {
        let health = node.json("/v1/health").unwrap();
        let found = health["counts"]["writes_salvaged"].as_u64().unwrap_or(0);
        (found == count).then_some(()).ok_or(health)
    });
}

#[test]
fn condition_lasts_until_each_file_is_dismissed_or_deleted() {
    let mut node = started();
    node.stop();
    let directory = node.path("data/salvage");
    fs::create_dir(&directory).unwrap();
    for name in ["my-notes-1.ndjson", "default-2.ndjson", "default-3.part"] {
        fs::write(directory.join(name), EARLY_FILE).unwrap();
    }
    fs::write(directory.join("default-4.ndjson"), "").unwrap();
    node.start();
    wait_files(&node, 2);
    let health = node.json("/v1/health").unwrap().to_string();
    let kept = directory.join("my-notes-1.ndjson");
    assert!(
        health.contains(&format!("`kvdb import {} --db my-notes`", kept.display())),
        "{health}"
    );
    assert!(health.contains("`kvdb salvage --dismiss my-notes-1.ndjson`"));
    let warnings = run(&node, "purge /c --wait 1m").notes;
    assert!(warnings.contains("default-2.ndjson") && !warnings.contains("my-notes"));
    assert_eq!(
        attempt(&node, "salvage --dismiss ../identity.key", "").code,
        2
    );
    for _ in 0..2 {
        run(&node, "salvage --dismiss my-notes-1.ndjson");
    }
    wait_files(&node, 1);
    node.kill();
    node.start();
    wait_files(&node, 1);
    assert_eq!(fs::read_to_string(kept).unwrap(), EARLY_FILE);
    fs::remove_file(directory.join("default-2.ndjson")).unwrap();
    wait_files(&node, 0);
    assert_eq!(run(&node, "salvage").out, "");
}

#[test]
fn file_of_an_earlier_release_imports_with_its_expiries() {
    let node = started();
    let notes = feed(&node, "import", EARLY_FILE).notes;
    assert!(
        notes.contains("unreadable") && notes.lines().count() == 2,
        "{notes}"
    );
    assert_eq!(values(&node, "/c"), ["won@4000000000000", "lost@null"]);
    let truncated = EARLY_FILE.replace(r#""stamp""#, r#""expires_ms":null,"stamp""#);
    let refused = attempt(&node, "import", &truncated);
    assert!(
        refused.code == 2 && refused.notes.contains("cut short"),
        "{refused:?}"
    );
    run(&node, "put /c newer");
    for file in [EARLY_FILE, &(truncated + r#"{"end":{"count":1}}"#)] {
        assert_eq!(attempt(&node, "import", file).code, 1);
        assert_eq!(values(&node, "/c"), ["newer@null"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn library_and_async_client_list_and_dismiss_files() {
    let node = started();
    let embedded = hoarder::Kvdb::temporary().open().await.unwrap();
    for home in [&node.path("data"), embedded.node().data_dir()] {
        fs::create_dir(home.join("salvage")).unwrap();
        fs::write(home.join("salvage/notes-1.ndjson"), EARLY_FILE).unwrap();
    }
    let file = &embedded.salvage_files().await.unwrap()[0];
    assert_eq!(file.database, "notes");
    assert_eq!(embedded.dismiss_salvage(&file.name).await.unwrap(), []);
    let client = kvdb_client::AsyncClient::new([node.url()]).unwrap();
    assert_eq!(
        client.salvage_files().await.unwrap().files[0].name,
        file.name
    );
    assert_eq!(client.dismiss_salvage(&file.name).await.unwrap().files, []);
}
