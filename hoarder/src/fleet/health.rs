//! Feeds the fleet's state to the node's health monitor.

use std::time::Duration;

use kvdb_proto::health::{FleetSample, sample_interval};
use tokio::sync::watch;

use super::{Fleet, FleetError, WeakFleet};

/// Publishes samples until the member stops.
pub(crate) async fn report(fleet: WeakFleet, monitor: watch::Sender<Option<FleetSample>>) {
    while let Some(fleet) = fleet.upgrade() {
        let Ok((sample, pause)) = observe(fleet).await else {
            break;
        };
        monitor.send_replace(Some(sample));
        tokio::time::sleep(pause).await;
    }
    monitor.send_replace(None);
}

async fn observe(fleet: Fleet) -> Result<(FleetSample, Duration), FleetError> {
    let members = fleet.look(|controller, now| {
        (
            controller.observe_members(now),
            controller.registry().count(),
        )
    });
    let (mut sample, databases) = members.await?;
    let mut after = None;
    loop {
        let page = fleet.look(move |controller, now| {
            (
                controller.observe_databases(after.as_ref(), &mut sample, now),
                sample,
            )
        });
        (after, sample) = page.await?;
        if after.is_none() {
            return Ok((sample, sample_interval(databases)));
        }
    }
}
