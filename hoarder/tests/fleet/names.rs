//! When a member may report that a database does not exist.

use std::time::Duration;

use harness::embedded::close;
use hoarder::controller::RegistryError;
use hoarder::{FleetError, ReadOptions};
use kvdb::{DatabaseName, Key};

use crate::sockets::three;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn missing_database_is_reported_only_with_a_quorum() {
    let mut members = three().await;
    let key = Key::parse("/k").unwrap();
    let options = ReadOptions {
        deadline: Duration::from_secs(60),
        ..ReadOptions::default()
    };
    for number in 0..10 {
        let name: DatabaseName = format!("d{number}").parse().unwrap();
        assert_eq!(
            members[1].fleet.get(&name, &key, options).await,
            Err(FleetError::NoDatabase)
        );
        members[0].create(&name, 2).await;
        // Another member may not have replicated the registry entry yet.
        for member in &members {
            member.fleet.placement(&name).await.unwrap();
        }
    }
    let alone = members.pop().unwrap();
    close(&members).await;
    let nowhere: DatabaseName = "nowhere".parse().unwrap();
    let options = ReadOptions {
        deadline: Duration::from_secs(1),
        ..options
    };
    assert_eq!(
        alone.fleet.get(&nowhere, &key, options).await,
        Err(FleetError::NotReady)
    );
    let not_ready = FleetError::Registry(RegistryError::NotReady);
    assert_eq!(
        alone.fleet.placement(&nowhere).await,
        Err(not_ready.clone())
    );
    assert_eq!(alone.fleet.drop_database(&nowhere).await, Err(not_ready));
    alone.close().await;
}
