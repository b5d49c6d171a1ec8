//! Feeds the fleet's state to the node's health monitor.

use std::time::Duration;

use crdt::VersionVector;
use kvdb::PeerId;
use kvdb_proto::health::{FleetSample, Reason, Subject, sample_interval};
use tokio::sync::watch;

use super::{Fleet, FleetError, WeakFleet};

/// The inputs of the last scan of the databases, if it found no problem.
type Clean = Option<(VersionVector, Vec<PeerId>)>;

/// Publishes samples until the member stops.
pub(crate) async fn report(fleet: WeakFleet, monitor: watch::Sender<Option<FleetSample>>) {
    let mut clean = None;
    while let Some(fleet) = fleet.upgrade() {
        let Ok((sample, pause)) = observe(fleet, &mut clean).await else {
            break;
        };
        monitor.send_replace(Some(sample));
        tokio::time::sleep(pause).await;
    }
    monitor.send_replace(None);
}

async fn observe(fleet: Fleet, clean: &mut Clean) -> Result<(FleetSample, Duration), FleetError> {
    let members = fleet.look(|controller, now| {
        (
            controller.observe_members(now),
            controller.registry().count(),
            controller.database_health_inputs(),
        )
    });
    let (mut sample, databases, inputs) = members.await?;
    for (peer, member) in sample.members.iter().flatten() {
        if !member.reachable && fleet.is_outdated(*peer) {
            let name = member.name.clone().unwrap_or_else(|| peer.to_string());
            let message =
                format!("member {name} is too old for this node; upgrade it through 0.3.0");
            let finding = (Subject::peer(*peer), message);
            sample.findings.add(Reason::MemberDown, || finding);
        }
    }
    if inputs.is_some() && inputs == *clean {
        return Ok((sample, sample_interval(0)));
    }
    let (mut after, before) = (None, sample.findings.count());
    loop {
        let page = fleet.look(move |controller, now| {
            (
                controller.observe_databases(after.as_ref(), &mut sample, now),
                sample,
            )
        });
        (after, sample) = page.await?;
        if after.is_none() {
            *clean = inputs.filter(|_| sample.findings.count() == before);
            return Ok((sample, sample_interval(databases)));
        }
    }
}
