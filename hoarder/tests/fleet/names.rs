//! When a member may report that a database does not exist.

use std::time::Duration;

use hoarder::controller::RegistryError;
use hoarder::{FleetError, ReadOptions};
use kvdb::{DatabaseName, Key};

use crate::sockets::{close, create, fleet, three};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_name_is_denied_only_by_a_member_that_can_know() {
    let mut members = three().await;
    let key = Key::parse("/k").unwrap();
    let options = ReadOptions {
        deadline: Duration::from_secs(60),
        ..ReadOptions::default()
    };
    for number in 0..10 {
        let name: DatabaseName = format!("d{number}").parse().unwrap();
        assert_eq!(
            fleet(&members[1]).get(&name, &key, options).await,
            Err(FleetError::NoDatabase)
        );
        create(&members[0], &name, 2).await;
        // Of the others one may not have heard of it yet.
        for member in &members {
            fleet(member).placement(&name).await.unwrap();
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
        fleet(&alone).get(&nowhere, &key, options).await,
        Err(FleetError::NotReady)
    );
    let not_ready = FleetError::Registry(RegistryError::NotReady);
    assert_eq!(
        fleet(&alone).placement(&nowhere).await,
        Err(not_ready.clone())
    );
    assert_eq!(fleet(&alone).drop_database(&nowhere).await, Err(not_ready));
    close(&[alone]).await;
}
