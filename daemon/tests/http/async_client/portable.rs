//! The async client as a `Db`.

#[path = "../../../../simulations/tests/app/calls.rs"]
mod calls;

use std::time::Duration;

use daemon::testing::Cluster;
use kvdb_client::problem::Code;
use kvdb_client::{AsyncDatabase, Client, WriteOptions};
use kvdb_db::{Db, Durability, ErrorKind, Op};

use super::{key, open, run};

fn first_node(cluster: &Cluster) -> AsyncDatabase {
    open(&Client::new([&cluster.urls()[0]]).unwrap())
}

#[test]
fn daemons_pass_the_calls_that_simulated_nodes_do() {
    for cluster in [Cluster::start_peers(1), Cluster::start(1)].map(Result::unwrap) {
        cluster.database("d").unwrap();
        run(async {
            let db = first_node(&cluster);
            let mixed = [Op::touch(key("/a"), None), Op::delete(key("/b"))];
            assert_eq!(
                Db::batch(&db, mixed).await.unwrap_err().kind(),
                ErrorKind::Invalid
            );
            // Spawning shows that the futures are `Send`.
            tokio::spawn(calls::check_calls(db)).await.unwrap().unwrap();
        });
    }
}

#[test]
fn a_retry_settles_an_unconfirmed_write_once() {
    let mut cluster = Cluster::start_peers(2).unwrap();
    cluster.database("d").unwrap();
    cluster.cut(&[0], &[1]).unwrap();
    let errors = run(async {
        let db = first_node(&cluster)
            .with_durability(Durability::Require(2))
            .with_deadline(Duration::from_secs(1));
        let inherent = db.put(&key("/other"), b"", &WriteOptions::default()).await;
        assert_eq!(inherent.unwrap_err().code(), Some(Code::Unconfirmed));
        let put = Db::batch(&db, [Op::put(key("/k"), "").if_absent()]).await;
        let retried = db.retry(&put.unwrap_err()).await;
        [retried, Db::add(&db, "/n", 1).await].map(Result::unwrap_err)
    });
    cluster.kill(0).unwrap();
    run(async {
        let db = first_node(&cluster).with_deadline(Duration::from_millis(1));
        assert_eq!(
            Db::put(&db, "/k", "").await.unwrap_err().kind(),
            ErrorKind::Unavailable
        );
        assert_eq!(
            db.retry(&errors[0]).await.unwrap_err().kind(),
            ErrorKind::MaybeWritten
        );
    });
    cluster.restart(0).unwrap();
    cluster.heal().unwrap();
    run(async {
        let db = first_node(&cluster);
        for error in &errors {
            while let Err(error) = db.retry(error).await {
                assert_eq!(error.kind(), ErrorKind::MaybeWritten);
            }
        }
        assert_eq!(Db::counter(&db, "/n").await.unwrap(), 1);
    });
}
