//! Narrows the grant of an offline edge replica. Its writes within the new grant must arrive, and the others be exported.

use harness::{Node, stdout, wait_for};
use simulations::checkers::register::Anomaly::Lost;

use crate::check::{Anomaly, KeyHistory, Violation};
use crate::plan::Fault;
use crate::record::{Call, Op, Outcome};
use crate::workload::Workload;

/// The start of the keys that the narrow grant excludes.
const EXCLUDED: &str = "/excluded/";

fn run(node: &Node, args: &[&str]) {
    wait_for(args[0], || {
        node.cli(args).output().unwrap().status.success()
    });
}

/// Returns the key of the excluded write.
pub(crate) fn narrow(
    workload: &Workload,
    member: &Node,
    edge: &Node,
    disconnect: impl FnOnce(),
) -> String {
    run(edge, &["wait"]);
    disconnect();
    run(
        member,
        &[
            "replicas",
            "grant",
            &edge.peer_id(),
            "--writable",
            "default:/edge",
        ],
    );
    let [excluded, _] = [EXCLUDED, "/edge/"].map(|prefix| {
        let request = workload.request();
        let start = workload.now();
        let key = format!("{prefix}{request}");
        let value = format!("#{request}");
        stdout(&mut edge.cli(&["put", &key, &value]));
        let call = (request, workload.plan.members, key.as_str());
        workload.record(call, Op::EdgePut(value), Outcome::Written(None), start);
        key
    });
    excluded
}

/// Takes the export once the replica is back, and restores its grant.
pub(crate) fn widen(member: &Node, edge: &Node, excluded: &str) {
    wait_for("the excluded write", || {
        stdout(&mut edge.cli(&["replicas", "excluded"])).contains(excluded)
    });
    run(edge, &["replicas", "excluded", "--discard", "1"]);
    run(
        member,
        &[
            "replicas",
            "grant",
            &edge.peer_id(),
            "--writable",
            "default",
        ],
    );
}

/// Judges a key that the replica wrote during this fault by value, since a rebase changes dots. `None` for any other key.
pub(crate) fn violations<'a>(key: &KeyHistory<'a>) -> Option<Vec<Violation<'a>>> {
    let put = key
        .calls
        .iter()
        .find(|call| matches!(call.op, Op::EdgePut(_)))?;
    let label = format!("{:?}", Fault::NarrowGrant);
    let mut outages = key.history.outages.iter();
    outages.find(|outage| {
        outage.label == label && outage.start <= put.end && put.start <= outage.end
    })?;
    let is_refused = put.key.starts_with(EXCLUDED) || matches!(put.outcome, Outcome::Failed(_));
    let judge = |call: &&'a Call| {
        let has_value = call
            .saw()
            .iter()
            .any(|(_, value)| Some(value.as_str()) == put.op.value());
        match (is_refused, has_value) {
            (true, true) => Some((*call, Anomaly::Refused(put.request))),
            (false, false) if !put.failed() => Some((*call, Lost(put.request).into())),
            _ => None,
        }
    };
    Some(
        key.calls
            .iter()
            .filter(|it| it.op == Op::Listed)
            .filter_map(judge)
            .collect(),
    )
}
