//! Converts ops to requests, and keeps the request of a write that may exist for its retry.

use std::fmt;
use std::time::Instant;

use crdt::internal::{Action, IfExpiry, Lifetime, WriteOp};
use crdt::{Condition, Expiry, Key, OpOutcome};
use hyper::Method;
use kvdb_db::{DbError, ErrorKind, Written};

use crate::api::MAX_TTL_MS;
use crate::api::internal::{BatchOp, BatchRequest, CounterAdd, MAX_EXPIRES_MS, MIN_EXPIRES_MS};
use crate::asynchronous::server::Call;
use crate::client::ExtraHeader;
use crate::counter::add_path;
use crate::database::key_path;
use crate::encoding::Encoding;
use crate::problem::{Code, Outcome};
use crate::url::Url;
use crate::{AsyncDatabase, ClientError, WriteOptions};

/// A write that may exist.
#[derive(thiserror::Error)]
#[error("{cause}")]
struct Unsettled {
    cause: ClientError,
    call: Call,
}

impl fmt::Debug for Unsettled {
    // Values never appear in logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.cause.fmt(f)
    }
}

/// An op takes any lifetime, so one outside the server's range becomes the nearest within it.
fn document(op: &WriteOp) -> BatchOp {
    let mut document = BatchOp {
        if_expires_ms: op
            .if_expiry
            .map(|IfExpiry(expiry)| expiry.map_or(0, Expiry::unix_ms)),
        seen: op
            .seen
            .as_ref()
            .map(|dots| dots.iter().map(ToString::to_string).collect()),
        ..BatchOp::default()
    };
    if let Some(value) = op.action.value() {
        document.put = Some(op.key.to_string());
        (document.encoding, document.value) = Some(Encoding::encode(value)).unzip();
    }
    match op.condition {
        Some(Condition::IfAbsent) => document.if_absent = true,
        Some(Condition::IfMatch(dot)) => document.if_match = Some(dot.to_string()),
        None => {}
    }
    match op.action {
        Action::Delete => document.delete = Some(op.key.to_string()),
        Action::Update(_) => document.keep_ttl = true,
        Action::Put(_, lifetime) | Action::Touch(lifetime) => match lifetime {
            Lifetime::Forever => {}
            Lifetime::For(0) => document.expires_ms = Some(MIN_EXPIRES_MS),
            Lifetime::For(ms) => document.ttl_ms = Some(ms.min(MAX_TTL_MS)),
            Lifetime::Until(at) => {
                document.expires_ms = Some(at.unix_ms().clamp(MIN_EXPIRES_MS, MAX_EXPIRES_MS));
            }
        },
    }
    document
}

pub(super) fn batch(db: &AsyncDatabase, ops: &[WriteOp]) -> Result<Call, ClientError> {
    if let Some(op) = ops.iter().find(|op| matches!(op.action, Action::Touch(_))) {
        if ops.len() > 1 {
            return Err(ClientError::bad_input(format!(
                "over HTTP, the touch of {} must be the only op of its batch; send it alone, or put the value again",
                op.key
            )));
        }
        return Ok(touch(db, op));
    }
    let mut values = ops.iter().filter_map(|op| op.action.value());
    values.try_for_each(|it| ClientError::check_value(it))?;
    let body = BatchRequest::from(ops.iter().map(document).collect::<Vec<_>>()).to_lines()?;
    ClientError::check_body(&body)?;
    let url = Url::new("batch").query(&db.defaults.write(&WriteOptions::default()).query());
    Ok(Call {
        header: Some(ExtraHeader::new("content-type", "application/x-ndjson")),
        ..Call::post(db.router.path(&url), body, false)
    })
}

fn touch(db: &AsyncDatabase, op: &WriteOp) -> Call {
    let options = db.defaults.write(&WriteOptions {
        condition: op.condition.map(|condition| match condition {
            Condition::IfAbsent => crate::Condition::IfAbsent,
            Condition::IfMatch(dot) => crate::Condition::IfMatch(dot),
        }),
        ..WriteOptions::default()
    });
    let fields = document(op);
    let is_forever = !op.action.sets_expiry();
    let url = Url::new(key_path(&op.key))
        .query(&options.query())
        .optional("ttl_ms", fields.ttl_ms)
        .optional("expires_ms", fields.expires_ms)
        .optional("no_ttl", is_forever.then_some(true))
        .optional("if_expires_ms", fields.if_expires_ms);
    Call {
        method: Method::PATCH,
        path: db.router.path(&url),
        header: options.header(),
        ..Call::default()
    }
}

pub(super) fn add(db: &AsyncDatabase, key: &Key, amount: i64) -> Result<Call, ClientError> {
    let body = serde_json::to_vec(&CounterAdd { add: amount }).map_err(ClientError::bad_input)?;
    let path = add_path(key, &db.defaults.write(&WriteOptions::default()))?;
    Ok(Call::post(db.router.path(&path), body, false))
}

pub(super) async fn send(db: &AsyncDatabase, mut call: Call) -> Result<Written, DbError> {
    let began = Instant::now();
    let malformed = || ClientError::invalid(false, "a malformed result");
    let result = db
        .send(&call, call.timing.began.is_none())
        .await
        .map(crate::Written::without_foreign_dot)
        .and_then(|response| written(response).ok_or_else(malformed));
    result.map_err(|mut cause| {
        if call.timing.began.is_some() || cause.code() == Some(Code::RequestArriving) {
            cause = cause.after_unknown();
        }
        if cause.outcome == Outcome::NotWritten {
            return cause.into();
        }
        call.timing.began.get_or_insert(began);
        DbError::new(ErrorKind::MaybeWritten, Unsettled { cause, call })
    })
}

pub(super) async fn retry(db: &AsyncDatabase, error: &DbError) -> Result<Written, DbError> {
    let unsettled = error.downcast_ref::<Unsettled>();
    let Some(write) = unsettled.filter(|write| write.call.path.starts_with(&db.router.path("")))
    else {
        let cause = format!(
            "no write to database {} can be retried after: {error}",
            db.router.name
        );
        return Err(DbError::new(ErrorKind::Invalid, cause));
    };
    send(db, write.call.clone()).await
}

fn written(response: crate::Written) -> Option<Written> {
    let names = response.ops.unwrap_or_else(|| Vec::from_iter(response.op));
    let ops = names.iter().map(|name| match name.as_str() {
        "put" => Some(OpOutcome::Put),
        "deleted" => Some(OpOutcome::Deleted),
        "absent" => Some(OpOutcome::Absent),
        "overridden" => Some(OpOutcome::Overridden),
        "replaced" | "touched" => Some(OpOutcome::Replaced),
        "repeated" => Some(OpOutcome::Repeated),
        _ => None,
    });
    Some(Written {
        dot: response.dot.map(|it| it.parse()).transpose().ok()?,
        ops: ops.collect::<Option<_>>()?,
    })
}
