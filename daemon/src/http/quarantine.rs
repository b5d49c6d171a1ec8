//! Routes for quarantined blocks and the peers that history is kept for.

use axum::http::StatusCode;
use axum::response::Response;
use kvdb::{BlockHash, Database, KnownPeer, PeerId, QuarantineReason, Quarantined};
use serde_json::{Value, json};

use super::app::{Call, blocking, json};
use crate::problem::{Code, Problem};

/// `GET …/quarantine`
pub(super) async fn list(database: Database, call: Call) -> Result<Response, Problem> {
    call.query.finish()?;
    let blocks = blocking(move || Ok(database.quarantine()?)).await?;
    json(
        StatusCode::OK,
        &json!({ "blocks": blocks.iter().map(block).collect::<Vec<_>>() }),
    )
}

fn block(block: &Quarantined) -> Value {
    let Quarantined {
        hash,
        dot,
        since,
        reason,
    } = block;
    let mut document =
        json!({ "cid": hash.cid().to_string(), "dot": dot.to_string(), "since_unix_ms": since.0 });
    let more = match reason {
        QuarantineReason::Waits { missing, bytes } => {
            json!({ "reason": "waits", "missing": missing.to_string(), "bytes": bytes })
        }
        QuarantineReason::SecondOfItsName { kept } => {
            json!({ "reason": "second_of_its_name", "kept": kept.cid().to_string() })
        }
        QuarantineReason::LinkDiffers { kept, by } => {
            json!({ "reason": "link_differs", "kept": kept.cid().to_string(), "by": by.cid().to_string() })
        }
    };
    if let (Some(fields), Value::Object(more)) = (document.as_object_mut(), more) {
        fields.extend(more);
    }
    document
}

/// `DELETE …/quarantine?cid=` or `?all=true`
pub(super) async fn forget(database: Database, mut call: Call) -> Result<Response, Problem> {
    let parse = |text: String| {
        text.parse::<BlockHash>()
            .map_err(|error| Problem::new(Code::BadRequest, format!("cid={text:?}: {error}")))
    };
    let which = call.query.take("cid").map(parse).transpose()?;
    let all = call.query.take_flag("all")?;
    call.query.finish()?;
    if which.is_some() == all {
        return Err(Problem::new(
            Code::BadRequest,
            "specify either cid=CID or all=true",
        ));
    }
    let forgotten = blocking(move || Ok(database.forget_quarantined(which)?)).await?;
    json(StatusCode::OK, &json!({ "forgotten": forgotten }))
}

/// `GET …/known-peers`
pub(super) async fn known_peers(database: &Database, call: Call) -> Result<Response, Problem> {
    call.query.finish()?;
    let peer = |known: &KnownPeer| json!({ "peer_id": known.peer.to_string(), "lacks_blocks": known.lacks });
    let peers: Vec<Value> = database.known_peers().await.iter().map(peer).collect();
    json(StatusCode::OK, &json!({ "peers": peers }))
}

/// `DELETE …/known-peers?peer=`
pub(super) async fn forget_peer(database: &Database, mut call: Call) -> Result<Response, Problem> {
    let text = call.query.need("peer")?;
    call.query.finish()?;
    let peer: PeerId = text.parse().map_err(|error| {
        Problem::new(
            Code::BadRequest,
            format!("peer={text:?} is not a peer id: {error}"),
        )
    })?;
    json(
        StatusCode::OK,
        &json!({ "forgotten": database.forget_peer(peer).await }),
    )
}
