//! Claims, client retries, `kvdb lint` and the test cluster.

use std::time::Duration;

use daemon::testing::Cluster;
use kvdb_client::problem::Code;
use kvdb_client::{Client, Key, ReadOptions, WriteOptions};
use serde_json::{Value, json};

use super::{DATABASE, Result, start};
use crate::support::{TestNode, failed};

#[test]
fn library_and_client_share_claims() -> Result {
    let node = TestNode::start();
    let runtime = tokio::runtime::Runtime::new()?;
    let local = node.database();
    let remote = Client::new([node.url()])?.database(&"d".parse()?);
    let name = Key::parse("/names/ada")?;
    let options = WriteOptions::default();
    assert_eq!(remote.claim(&name, "z/1", &options)?.winner(), Some("z/1"));
    assert_eq!(
        runtime.block_on(local.claim(&name, "a"))?.winner(),
        Some("z/1")
    );
    let renewed = remote.claim(&name, "z/1", &options)?;
    assert_eq!(renewed.claimants().collect::<Vec<_>>(), ["z/1", "a"]);
    runtime.block_on(local.release_claim(&name, "z/1"))?;
    assert_eq!(
        remote
            .resolve_claims(&name, &ReadOptions::default())?
            .winner(),
        Some("a")
    );
    remote.release_claim(&name, "a")?;
    assert_eq!(
        runtime.block_on(local.resolve_claims(&name))?.winner(),
        None
    );
    Ok(())
}

#[test]
fn lint_reports_samples_and_fixes() -> Result {
    let node = TestNode::start();
    for key in ["log/9", "log/10", "owner", "owner?seen=", "good/a"] {
        assert!(
            node.db("PUT", &format!("keys/{key}"), key.as_bytes())
                .status
                < 300
        );
    }
    let output = node.kvdb(&["lint"], b"");
    let text = String::from_utf8(output.stdout)?;
    assert_eq!(output.status.code(), Some(1));
    assert!(
        text.contains("/log/10 and /log/9\n  fix: zero-pad"),
        "{text}"
    );
    let report: Value = serde_json::from_slice(&node.kvdb(&["lint", "--json"], b"").stdout)?;
    assert_eq!(report["keys"], 4);
    assert_eq!(
        report["findings"]["conflict"]["samples"],
        json!([["/owner"]])
    );
    for clean in ["/good", "--skip=number,conflict"] {
        assert!(node.kvdb(&["lint", clean], b"").status.success());
    }
    for bad in ["..", "--skip=nothing"] {
        assert_eq!(failed(&node.kvdb(&["lint", bad], b"")).0, 2);
    }
    Ok(())
}

#[test]
fn restarted_member_keeps_its_url_and_rejoins_the_quorum() -> Result {
    let (mut cluster, db) = start()?;
    let key = Key::parse("/a")?;
    let read = ReadOptions::default();
    let first = Client::new(&cluster.urls()[..1])?.database(&DATABASE.parse()?);
    cluster.kill(0)?;
    let impatient = first.clone().with_retries(Duration::from_millis(50));
    assert_eq!(impatient.get(&key, &read).unwrap_err().code(), None);
    db.put(&key, b"v", &WriteOptions::default())?;
    cluster.restart(0)?;
    cluster.kill(1)?;
    let first = first.with_retries(Duration::from_secs(60));
    assert_eq!(first.get(&key, &read)?.unwrap().bytes, b"v");
    assert!(cluster.kill(3).is_err() && Cluster::start(0).is_err());
    assert!(Cluster::start_with(1, "unknown = 1").is_err());
    Ok(())
}

#[test]
fn retries_reuse_the_request_id_and_remember_unknown_outcomes() -> Result {
    use kvdb_client::problem::{Outcome, Problem};
    use std::io::{BufRead as _, BufReader, Write as _};

    let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
    let client = Client::new([format!("http://{}", listener.local_addr()?)])?;
    let server = std::thread::spawn(move || {
        [Code::NoAnswer, Code::ConditionFailed, Code::NoAnswer].map(|code| {
            let mut socket = listener.accept().unwrap().0;
            let lines = BufReader::new(&socket).lines().map(|line| line.unwrap());
            let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
            let body = serde_json::to_string(&Problem::new(code, "injected")).unwrap();
            write!(
                socket,
                "HTTP/1.1 {} Injected\r\nconnection: close\r\n\r\n{body}",
                code.status().0
            )
            .unwrap();
            head
        })
    });
    let db = client
        .with_probe_timeout(None)
        .with_retries(Duration::from_secs(60))
        .database(&"d".parse()?);
    let error = db
        .delete(&Key::parse("/a")?, &WriteOptions::default())
        .unwrap_err();
    assert_eq!(
        (error.code(), error.outcome),
        (Some(Code::ConditionFailed), Outcome::MaybeWritten)
    );
    // A write without a request id is not repeated.
    assert_eq!(db.drop_database().unwrap_err().code(), Some(Code::NoAnswer));
    let [first, mut second, _] = server.join().unwrap();
    assert!(second.pop().unwrap().starts_with("kvdb-retry-age-ms: "));
    assert_eq!(first, second);
    Ok(())
}
