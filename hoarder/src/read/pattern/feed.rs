//! Streams of checksum reports, from this node and from other members.

use std::time::Duration;

use futures::stream::{self, BoxStream, Stream, StreamExt as _};
use hoarder_proto::internal::{decode_checksums, encode_checksums};
use kvdb::internal::{ChecksumReport, Checksums};
use kvdb::{Node, PeerId};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::Fleet;
use crate::driver::{self, receive, send};
use crate::fleet::WeakFleet;
use crate::limits::{MAX_READERS, WATCH_POSITION_INTERVAL};

const PROTOCOL: &str = "/kvdb/fleet-checksums/1";
/// The shortest time between reports, which coalesces the changes of a busy node.
const REPORT_INTERVAL: Duration = Duration::from_millis(50);
/// A feed that makes no progress for three keep-alives has failed.
const TIMEOUT: Duration = WATCH_POSITION_INTERVAL.saturating_mul(3);
/// The time between complete reports, which let the receiver discard deleted copies.
const COMPLETE_INTERVAL: Duration = Duration::from_secs(600);

/// This node's reports, until its catalogue cannot be read.
pub(super) fn local(node: Node) -> BoxStream<'static, ChecksumReport> {
    let start = (Checksums::of(node), driver::now());
    let reports = stream::unfold(start, |(mut checksums, mut completed)| async move {
        sleep(REPORT_INTERVAL).await;
        if completed.elapsed() >= COMPLETE_INTERVAL {
            checksums.restart();
            completed = driver::now();
        }
        let report = checksums.next(WATCH_POSITION_INTERVAL).await.ok()?;
        Some((report, (checksums, completed)))
    });
    reports.boxed()
}

/// A member's reports, until the connection fails. A member of an earlier release has none.
pub(super) fn remote(fleet: &Fleet, member: PeerId) -> BoxStream<'static, ChecksumReport> {
    let streams = fleet.reads.streams.clone();
    let opened = async move { streams?.open_concurrently(member, PROTOCOL).await };
    let reports = stream::once(opened).flat_map(|opened| {
        stream::unfold(opened, |opened| async {
            let mut stream = opened?;
            let frame = timeout(TIMEOUT, receive(&mut stream)).await.ok()??;
            let (is_complete, checksums) = decode_checksums(&frame)?;
            let report = ChecksumReport {
                is_complete,
                checksums,
            };
            Some((report, Some(stream)))
        })
    });
    reports.boxed()
}

/// Sends this node's reports to the members that ask, until `ended` resolves.
pub(crate) fn serve(fleet: &Fleet, node: Node, ended: impl Future<Output = ()> + Send + 'static) {
    let streams = fleet.reads.streams.as_ref();
    if let Some(incoming) = streams.and_then(|it| it.accept_queued(PROTOCOL)) {
        let incoming = Box::pin(incoming.take_until(ended));
        kvdb::task::spawn(accept(WeakFleet::new(fleet), node, incoming));
    }
}

async fn accept(
    fleet: WeakFleet,
    node: Node,
    mut incoming: impl Stream<Item = (PeerId, kvdb::Stream)> + Unpin,
) {
    let mut feeds = JoinSet::new();
    while let Some((peer, mut stream)) = incoming.next().await {
        while feeds.try_join_next().is_some() {}
        let Some(fleet) = fleet.upgrade() else { return };
        if feeds.len() >= MAX_READERS || fleet.has_member(peer).await != Ok(true) {
            continue;
        }
        let mut reports = local(node.clone());
        feeds.spawn(async move {
            while let Some(report) = reports.next().await {
                let frame = encode_checksums(report.is_complete, &report.checksums);
                let sent = timeout(TIMEOUT, send(&mut stream, &frame)).await;
                if !matches!(sent, Ok(Ok(()))) {
                    return;
                }
            }
        });
    }
}
