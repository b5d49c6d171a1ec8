//! Uses the Rust names that the last release's manual shows outside its programs. Nothing here runs.

#![allow(unused_must_use, reason = "only the names matter")]

use std::time::Duration;

/// An argument whose type the manual does not show.
fn any<T>() -> T {
    unreachable!()
}

mod db {
    use kvdb_db::{Change, Db, ErrorKind};

    use super::{Duration, any};

    async fn calls(db: &impl Db) {
        db.with_deadline(Duration::from_secs(5))
            .with_confirmed_reads();
        db.timeout(any(), db.sleep(any())).await;
        db.now();
        db.random(10);
    }

    fn events(change: &Change, kind: ErrorKind) -> bool {
        matches!(change, Change::Reset)
            || matches!(
                kind,
                ErrorKind::Unavailable | ErrorKind::ConditionFailed | ErrorKind::MaybeWritten
            )
    }

    fn implementations(
        embedded: &hoarder::Database,
        remote: &kvdb_client::AsyncDatabase,
        simulated: &simulations::app::Node,
    ) {
        calls(embedded);
        calls(remote);
        calls(simulated);
    }
}

mod embedded {
    use hoarder::group::{Groups, ShareOptions, SubscribeOptions};
    use hoarder::{Builder, Database, Fleet, Kvdb, LostValue, UndoOptions};
    use kvdb::{Claims, Expiry, KeyBuilder, Node};

    use super::any;

    fn builders() {
        Kvdb::builder("data").peers(any(), &["seed"]);
        Kvdb::builder("data").found().leave_peers();
        Kvdb::builder("data").join("invitation");
        Kvdb::builder("data").form(any());
        Builder::trash(any(), true);
    }

    async fn layers(kvdb: &hoarder::Kvdb, _: (Claims, Expiry, KeyBuilder)) {
        let node: &kvdb::Node = kvdb.node();
        Node::time(node);
        Node::health(node);
        kvdb::Database::list(any(), any());
        let _: Option<&Fleet> = kvdb.fleet();
        kvdb.replica();
        daemon::embedded::serve(kvdb, "127.0.0.1:7070").await;
        daemon::embedded::serve_with(kvdb, any()).await;
    }

    async fn groups(groups: &Groups, mut share: ShareOptions, mut subscribe: SubscribeOptions) {
        share.owned = true;
        share.new_group = true;
        subscribe.leave_group = true;
        subscribe.set_aside = true;
        Groups::share(groups, any(), share).await;
        Groups::subscribe(groups, "ticket", subscribe).await;
        Groups::remaining_access(groups, any(), any()).await;
    }

    async fn database(db: &Database, lost: LostValue, mut options: UndoOptions) {
        db.list("/").await;
        db.batch(any::<hoarder::Batch>()).await;
        options.change = Some(lost.change);
        db.undo_prefix("/", options).await;
        db.put_file_from("/file", tokio::io::empty()).await;
        db.open_file("/file", 0..10).await;
        db.files("/").await;
        db.delete_file("/file").await;
        db.delete_uploads("/file", false).await;
    }
}

mod clients {
    use kvdb_client::{AsyncDatabase, Claims, Database, KeyBuilder};

    use super::any;

    fn types(
        _: (
            kvdb_client::Client,
            kvdb_client::AsyncClient,
            Claims,
            KeyBuilder,
        ),
    ) {
    }

    fn blocking(db: &Database) {
        db.trash(any());
        db.undo(any(), any());
        db.undo_prefix(any(), any());
        db.empty_trash();
        db.put_file(any(), "path", any());
        db.put_file_from(any(), std::io::empty(), any());
        db.get_file(any(), "path", any());
        db.open_file(any(), any(), any());
        db.files(any(), any());
        db.delete_file(any(), any());
        db.delete_uploads(any(), false, any());
    }

    async fn asynchronous(db: &AsyncDatabase) {
        db.trash(any()).await;
        db.undo(any(), any()).await;
        db.undo_prefix(any(), any()).await;
        db.empty_trash().await;
        db.put_file(any(), "path", any()).await;
        db.get_file(any(), "path", any()).await;
        db.files(any(), any()).await;
        db.delete_file(any(), any()).await;
        db.delete_uploads(any(), false, any()).await;
    }
}

mod testing {
    use simulations::app::{Cluster, Fault, Simulation};

    use super::any;

    fn simulation() {
        Simulation::fleet(3)
            .replicas(2)
            .writable("/prefix")
            .add_only("/prefix")
            .faults(&[Fault::Partition, Fault::Crash, Fault::Pause])
            .faults(&[Fault::Clock, Fault::Call])
            .fault_time(any())
            .time_limit(any())
            .seeds(200);
    }

    async fn script(cluster: &Cluster) {
        cluster.cut(&[0], &[1]);
        cluster.heal();
        cluster.crash(0);
        cluster.wipe(0);
        cluster.restart(0).await;
        cluster.pause(0, any());
        cluster.step_clock(0, any());
        cluster.now();
        cluster.run_on(0, async |_| Ok(())).await;
        cluster.node(0).spawn(async { Ok(()) });
    }

    fn real_nodes(cluster: &mut daemon::testing::Cluster) {
        cluster.cut(&[0], &[1]);
        cluster.heal();
        cluster.wait_converged();
        cluster.kill(0);
        cluster.restart(0);
    }
}
