//! The faults of the test cluster.

use std::time::Duration;

use daemon::testing::Cluster;
use kvdb::Key;
use kvdb_client::{Client, Database, ReadOptions, WriteOptions};

use super::{DATABASE, Result, start};

fn put(db: &Database, value: &str) -> Result {
    let options = WriteOptions {
        deadline: Some(Duration::from_secs(1)),
        ..WriteOptions::default()
    };
    db.put(&Key::parse("/a")?, value.as_bytes(), &options)?;
    Ok(())
}

/// A node's siblings, sorted and joined.
fn values(cluster: &Cluster, node: usize) -> Result<String> {
    let db = cluster.database_on(node, DATABASE)?;
    let db = db.with_retries(Duration::from_secs(60));
    let versions = db.versions(&Key::parse("/a")?, &ReadOptions::default())?;
    let mut values: Vec<_> = versions.into_iter().map(|it| it.value).collect();
    values.sort();
    Ok(String::from_utf8(values.join(&b' '))?)
}

fn links(cluster: &Cluster) -> Result<Vec<usize>> {
    let count = |url| Ok(Client::new([url])?.peers()?.peers.len());
    cluster.urls().into_iter().map(count).collect()
}

#[test]
fn peers_diverge_during_a_cut_and_keep_siblings_after_the_heal() -> Result {
    let mut cluster = Cluster::start_peers(3)?;
    put(&cluster.database(DATABASE)?, "old")?;
    cluster.wait_converged()?;
    cluster.cut(&[0], &[1, 2])?;
    put(&cluster.database_on(0, DATABASE)?, "left")?;
    put(&cluster.database_on(1, DATABASE)?, "right")?;
    // A cut outlasts a restart, and the new peer port that comes with it.
    cluster.restart(0)?;
    cluster.wait_converged()?;
    assert_eq!(links(&cluster)?, [0, 1, 1]);
    assert_eq!(values(&cluster, 0)?, "left");
    assert_eq!(values(&cluster, 2)?, "right");
    cluster.heal()?;
    assert_eq!(links(&cluster)?, [2, 2, 2]);
    cluster.wait_converged()?;
    for node in 0..3 {
        assert_eq!(values(&cluster, node)?, "left right");
    }
    Ok(())
}

#[test]
fn cut_blocks_known_addresses_both_ways_and_spares_other_links() -> Result {
    let mut cluster = Cluster::start_peers(3)?;
    let db = cluster.database(DATABASE)?;
    cluster.cut(&[0], &[1])?;
    let client = |node: usize| Client::new([&cluster.urls()[node]]);
    for (from, to) in [(0, 1), (1, 0)] {
        let address = client(to)?.status()?.listen[0].clone();
        assert!(client(from)?.dial(&address).is_err());
    }
    put(&db, "passed on")?;
    cluster.wait_converged()?;
    assert_eq!(values(&cluster, 1)?, "passed on");
    assert_eq!(links(&cluster)?, [1, 1, 2]);
    Ok(())
}

#[test]
fn only_a_fleets_majority_confirms_writes_and_they_survive_kills() -> Result {
    let (mut cluster, _) = start()?;
    cluster.cut(&[0], &[1, 2])?;
    let majority = cluster.database_on(1, DATABASE)?;
    let majority = majority.with_retries(Duration::from_secs(60));
    majority.put(&Key::parse("/a")?, b"majority", &WriteOptions::default())?;
    assert!(put(&cluster.database_on(0, DATABASE)?, "minority").is_err());
    (0..3).try_for_each(|node| cluster.kill(node))?;
    cluster.heal()?;
    (0..3).try_for_each(|node| cluster.restart(node))?;
    assert_eq!(values(&cluster, 0)?, "majority");
    Ok(())
}

#[test]
fn invalid_faults_are_explained_and_cut_nothing() -> Result {
    let mut cluster = Cluster::start_peers(2)?;
    let unknown = "no node 2; choose 0 to 1";
    for (result, expected) in [
        (cluster.kill(2), unknown),
        (cluster.restart(2), unknown),
        (cluster.database_on(2, DATABASE).map(drop), unknown),
        (cluster.cut(&[0], &[1, 2]), unknown),
        (cluster.cut(&[0], &[1, 0]), "node 0 is on both sides"),
        (cluster.cut(&[], &[1]), "at least one node"),
    ] {
        let error = result.unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
    assert_eq!(links(&cluster)?, [1, 1]);
    Ok(())
}
