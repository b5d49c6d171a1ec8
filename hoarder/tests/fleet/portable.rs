//! Runs the function that the simulator's tests run, on real nodes of each mode.

#[path = "../../../simulations/tests/app/calls.rs"]
mod calls;

use hoarder::Kvdb;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn real_nodes_pass_the_calls_that_simulated_ones_do() {
    let builder = || Kvdb::temporary().listen(([127, 0, 0, 1], 0).into());
    let standalone = Kvdb::temporary().open().await.unwrap();
    let member = builder().found().open().await.unwrap();
    member.database("edge").await.unwrap();
    let token = member.invite_replica(&["edge"]).await.unwrap();
    let replica = builder().join(&token).open().await.unwrap();
    for (kvdb, name) in [(replica, "edge"), (member, "fleet"), (standalone, "own")] {
        let db = kvdb.database(name).await.unwrap();
        if kvdb.replica().is_some() {
            db.synced().await.unwrap();
        }
        // Spawning shows that the futures are `Send`.
        let checked = tokio::spawn(calls::check_calls(db)).await;
        checked.expect(name).expect(name);
        kvdb.close().await.unwrap();
    }
}
