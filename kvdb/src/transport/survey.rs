//! Surveys the copies of a standalone database before its expired values are deleted. A survey consists of waves: requests that each peer
//! forwards to its own peers, and whose responses are merged on the way back.

use std::time::Duration;

use crdt::DatabaseId;
use futures::{StreamExt as _, stream};
use kvdb_proto::expiry::internal::{
    Hop, MAX_REQUEST_BYTES, MAX_SURVEY_BYTES, NextPeer, PROTOCOL, Request, Survey, Waves,
};
use libp2p::PeerId;
use parking_lot::Mutex;

use super::exchange::Exchange;
use super::{NetHandle, OpenError};

const COPIES: Exchange = Exchange {
    protocol: PROTOCOL,
    request_bytes: MAX_REQUEST_BYTES,
    response_bytes: MAX_SURVEY_BYTES,
    timeout: Duration::from_secs(10),
};
/// The peers that one wave asks at a time.
const FAN_OUT: usize = 4;
/// The pauses between the waves of one survey.
const PAUSES_MS: [u64; 3] = [100, 1_000, 5_000];
/// The requests that a node serves at a time.
const MAX_REQUESTS: usize = 32;

#[derive(Debug, Default)]
pub(crate) struct Surveys(Mutex<Waves>);

impl Surveys {
    /// Repeats waves until every copy has the blocks that the first wave found, or a copy is known to be absent. `None` if a connected copy
    /// does not respond, or does not catch up with the others.
    pub(crate) async fn start(&self, net: &NetHandle, database: DatabaseId) -> Option<Survey> {
        let mut survey = self.wave(net, database).await?;
        let first = survey.merged.clone();
        let mut pauses = PAUSES_MS.into_iter();
        while survey.absent.is_empty() && !survey.is_everywhere(&first) {
            tokio::time::sleep(Duration::from_millis(pauses.next()?)).await;
            survey = self.wave(net, database).await?;
        }
        Some(survey)
    }

    async fn wave(&self, net: &NetHandle, database: DatabaseId) -> Option<Survey> {
        let request = Request {
            database,
            wave: rand::random(),
            asked: [].into(),
        };
        self.forward(net, net.peer, request).await
    }

    pub(crate) async fn serve(&self, net: &NetHandle) {
        let respond = |peer, bytes| async move {
            Some(
                self.forward(net, peer, Request::decode(bytes)?)
                    .await?
                    .encode(),
            )
        };
        COPIES.serve(&net.streams, MAX_REQUESTS, respond).await;
    }

    async fn forward(&self, net: &NetHandle, from: PeerId, request: Request) -> Option<Survey> {
        if !self.0.lock().is_new(&request) {
            return Some(Survey::default());
        }
        let me = net.peer;
        let mut hop = net
            .call(move |it| Hop::new(it, me, from, &request))
            .await??;
        let request = &hop.request.encode();
        let ask = |NextPeer { peer, assumed }| async move {
            match COPIES.ask(&net.streams, peer, request).await {
                Err(OpenError::Unsupported(_)) => Some(assumed),
                response => Survey::decode(response.ok()?),
            }
        };
        let mut responses = stream::iter(hop.peers).map(ask).buffer_unordered(FAN_OUT);
        while let Some(response) = responses.next().await {
            hop.survey.add(response?);
        }
        Some(hop.survey)
    }
}
