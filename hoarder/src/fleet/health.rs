//! Feeds the fleet's state to the node's health monitor.

use std::pin::pin;
use std::time::Duration;

use crdt::VersionVector;
use kvdb::PeerId;
use kvdb_proto::health::{FleetSample, Reason, Subject, sample_interval};
use tokio::sync::watch;
use tokio::time::timeout;

use super::{Fleet, FleetError, WeakFleet};

/// The seconds after which a driver that does not respond is reported.
const STALL_SECONDS: u32 = 10;

type Monitor = watch::Sender<Option<FleetSample>>;

/// The inputs of the last scan of the databases, if it found no problem.
type Clean = Option<(VersionVector, Vec<PeerId>)>;

/// Publishes samples until the member stops.
pub(crate) async fn report(fleet: WeakFleet, monitor: Monitor) {
    let mut clean = None;
    while let Some(fleet) = fleet.upgrade() {
        let Ok((sample, pause)) = observe(fleet, &monitor, &mut clean).await else {
            break;
        };
        monitor.send_replace(Some(sample));
        tokio::time::sleep(pause).await;
    }
    monitor.send_replace(None);
}

/// Awaits the driver's response, and meanwhile reports a stall. The driver waits for the disk where the member must not act on older
/// state: when it reads the registry's changes, and when it persists its store id or its first sync.
async fn reporting_stall<T>(monitor: &Monitor, response: impl Future<Output = T>) -> T {
    let mut response = pin!(response);
    // Counted rather than read from the clock, so that a pause of this process is no stall.
    for _ in 0..STALL_SECONDS {
        if let Ok(response) = timeout(Duration::from_secs(1), &mut response).await {
            return response;
        }
    }
    let message = format!(
        "this member has waited over {STALL_SECONDS} s for the disk of its registry, and sends no heartbeats meanwhile; check the disk"
    );
    monitor.send_modify(|sample| {
        let findings = &mut sample.get_or_insert_default().findings;
        findings.add_node(Reason::DiskStalled, message);
    });
    response.await
}

async fn observe(
    fleet: Fleet,
    monitor: &Monitor,
    clean: &mut Clean,
) -> Result<(FleetSample, Duration), FleetError> {
    let members = fleet.look(|controller, now| {
        (
            controller.observe_members(now),
            controller.registry().count(),
            controller.database_health_inputs(),
        )
    });
    let (mut sample, databases, inputs) = reporting_stall(monitor, members).await?;
    for (peer, member) in sample.members.iter().flatten() {
        if !member.reachable && fleet.predates_0_5(*peer) {
            let name = member.name.clone().unwrap_or_else(|| peer.to_string());
            let message =
                format!("member {name} is too old for this node; upgrade it to 0.5.0 or later");
            let finding = (Subject::peer(*peer), message);
            sample.findings.add(Reason::MemberDown, || finding);
        }
    }
    if inputs.is_some() && inputs == *clean {
        return Ok((sample, sample_interval(0)));
    }
    let mut after = None;
    let before = sample.findings.count();
    loop {
        let page = fleet.look(move |controller, now| {
            (
                controller.observe_databases(after.as_ref(), &mut sample, now),
                sample,
            )
        });
        (after, sample) = reporting_stall(monitor, page).await?;
        if after.is_none() {
            *clean = inputs.filter(|_| sample.findings.count() == before);
            return Ok((sample, sample_interval(databases)));
        }
    }
}
