//! `/v1/fleet/recovery`

use std::collections::BTreeSet;

use axum::http::StatusCode;
use axum::response::Response;
use hoarder::PeerId;
use hoarder::recovery::{CopyKind, DatabasePlan, Plan, RecoveryError, Risk, TrustedCopy};

use super::super::app::{Call, json};
use super::super::body;
use super::Member;
use super::write::durability_word;
use crate::limits::MAX_JSON_BODY_BYTES;
use crate::problem::{Code, Problem};
use crate::recovery::{self as document, Request, State};

/// `GET`: the plan; changes nothing.
pub(super) async fn plan(member: &Member, call: Call) -> Result<Response, Problem> {
    call.query.finish()?;
    respond(&member.fleet().recovery_plan().await?, State::Planned)
}

/// `POST`: recomputes the plan and applies it.
pub(super) async fn apply(member: &Member, call: Call) -> Result<Response, Problem> {
    call.query.finish()?;
    let bad = |cause: String| {
        Problem::new(
            Code::BadRequest,
            format!(
                "the body must be {{\"forget\": [peer id, ...]}}, as in the plan from GET: {cause}"
            ),
        )
    };
    let body = body::read(
        call.body,
        &call.headers,
        MAX_JSON_BODY_BYTES,
        Code::BodyTooLong,
    )
    .await?;
    let request: Request = serde_json::from_slice(&body).map_err(|error| bad(error.to_string()))?;
    let parse = |text: &String| {
        text.parse()
            .map_err(|_| bad(format!("{text:?} is not a peer id")))
    };
    let forget: BTreeSet<PeerId> = request.forget.iter().map(parse).collect::<Result<_, _>>()?;
    respond(&member.fleet().recover(&forget).await?, State::Applied)
}

fn respond(plan: &Plan, state: State) -> Result<Response, Problem> {
    let document = document::Plan {
        state: if plan.has_changes() {
            state
        } else {
            State::NoChanges
        },
        majority_lost: plan.majority_lost,
        present: plan.present.iter().map(ToString::to_string).collect(),
        forget: plan.forget.iter().map(ToString::to_string).collect(),
        databases: plan.databases.iter().map(describe_database).collect(),
    };
    json(StatusCode::OK, &document)
}

fn describe_database(database: &DatabasePlan) -> document::Database {
    document::Database {
        name: database.name.to_string(),
        holders: database.holders,
        durability: durability_word(database.durability),
        trusted: database.trusted.iter().map(describe_copy).collect(),
        lost: database.lost.iter().map(ToString::to_string).collect(),
        risk: match database.risk {
            Risk::UnconfirmedWrites => document::Risk::UnconfirmedWrites,
            Risk::ConfirmedWrites => document::Risk::ConfirmedWrites,
            Risk::NoCopy => document::Risk::NoCopy,
        },
    }
}

fn describe_copy(copy: &TrustedCopy) -> document::TrustedCopy {
    let kind = match copy.kind {
        CopyKind::Intact => "intact",
        CopyKind::Restored => "restored",
        CopyKind::Unverified => "unverified",
    };
    document::TrustedCopy {
        peer_id: copy.peer.to_string(),
        kind: kind.to_owned(),
        blocks: copy.blocks,
    }
}

impl From<RecoveryError> for Problem {
    fn from(error: RecoveryError) -> Self {
        let code = match error {
            RecoveryError::Busy | RecoveryError::NoReport { .. } | RecoveryError::NoData => {
                Code::NotReady
            }
            RecoveryError::Forgotten | RecoveryError::NotApproved { .. } => Code::BadRequest,
            RecoveryError::Unconfirmed => Code::RegistryUnconfirmed,
            _ => Code::NoAnswer,
        };
        Self::new(code, error.to_string())
    }
}
