//! Support for applications: the examples, claims, `kvdb lint` and the test cluster.

mod cluster;
mod interleave;
mod registry;
mod tools;
mod versions;

use daemon::testing::Cluster;
use kvdb_client::Database;

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

const DATABASE: &str = "app";

fn start() -> Result<(Cluster, Database)> {
    let cluster = Cluster::start(3)?;
    let db = cluster.database(DATABASE)?;
    Ok((cluster, db))
}

fn count(db: &Database, prefix: &str) -> usize {
    db.list(prefix)
        .unwrap()
        .collect::<std::result::Result<Vec<_>, _>>()
        .unwrap()
        .len()
}
