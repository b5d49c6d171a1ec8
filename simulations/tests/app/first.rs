use std::time::Duration;

use kvdb_db::{Db, DbError};
use simulations::app::Simulation;

/// The application. In production, `db` is an embedded database or a client.
async fn join(db: &impl Db, name: &str) -> Result<(), DbError> {
    db.put(&format!("/teams/ops/{name}"), "member").await?;
    Ok(())
}

#[test]
fn nobody_who_joined_is_lost() {
    Simulation::peers(3).run(async |cluster| {
        let users = cluster.run_on_all(async |node| {
            node.sleep_up_to(Duration::from_secs(10)).await;
            Ok(join(&node, &format!("user-{}", node.id())).await?)
        });
        users.await?;
        cluster.settle().await?;
        assert_eq!(cluster.node(0).list("/teams/ops").await?.len(), 3);
        Ok(())
    });
}
