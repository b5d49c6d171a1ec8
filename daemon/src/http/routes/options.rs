//! Parameters that several routes share.

use kvdb::{DatabaseName, RequestId};
use kvdb_client::ReadOptions;

use crate::http::call::Call;
use crate::http::params::Kind::{Flag, Number, Text};
use crate::http::params::{Param, param};
use crate::limits::{DEADLINE_MS, MAX_DATABASES_PAGE, MAX_WAIT_MS};
use crate::problem::Problem;
use crate::service::databases::Page;
use crate::service::read::Read;
use crate::service::write::{Write, parse_durability};

const STALE: Param = param("stale", Flag, "Skip the quorum check");
const CONFIRMED: Param = param("confirmed", Flag, "Do not rely on the lease");
pub(in crate::http) const DEADLINE: Param = param(
    "deadline_ms",
    Number(DEADLINE_MS.0, DEADLINE_MS.1),
    "Deadline of a write, or of a read in a fleet",
)
.or_header("kvdb-deadline-ms");
const AT: Param = param("at", Text, "Wait for the write with this dot first");
const WAIT: Param = param("wait", Number(0, MAX_WAIT_MS), "Timeout of `at`, in ms");

pub(super) const CONSISTENCY: &[Param] = &[STALE, CONFIRMED, DEADLINE];
pub(super) const READ: &[Param] = &[STALE, CONFIRMED, DEADLINE, AT, WAIT];

pub(super) fn read(call: &Call) -> Result<Read<'_>, Problem> {
    let options = ReadOptions {
        at: call.params.optional(AT)?,
        wait: call.params.millis(WAIT),
        deadline: call.params.millis(DEADLINE),
        confirmed: call.params.flag(CONFIRMED),
        stale: call.params.flag(STALE),
    };
    if options.wait.is_some() && options.at.is_none() {
        return Err(Problem::bad_request("wait= requires at="));
    }
    if !options.stale {
        call.note_quorum_check();
    }
    Ok(Read {
        caller: &call.caller,
        database: call.database()?,
        options,
    })
}

const DURABILITY: Param = param(
    "durability",
    Text,
    "`sync`, `buffered`, `local`, `require(k)` or `prefer(k)`",
)
.or_header("kvdb-durability");
const REQUEST: Param =
    param("request", Text, "Idempotency key of 32 hex digits").or_header("kvdb-request");
const ATTEMPT: Param = param("attempt", Flag, "Write even if too few holders are ready");

pub(super) const CONFIRMATION: &[Param] = &[DURABILITY, DEADLINE, ATTEMPT];
pub(super) const WRITE: &[Param] = &[DURABILITY, REQUEST, DEADLINE, ATTEMPT];

pub(super) fn write(call: &Call) -> Result<Write<'_>, Problem> {
    let params = &call.params;
    Ok(Write {
        caller: &call.caller,
        database: call.database()?,
        durability: params.text(DURABILITY).map(parse_durability).transpose()?,
        request: params.text(REQUEST).map(request_id).transpose()?,
        deadline: params.millis(DEADLINE),
        attempt: params.flag(ATTEMPT),
    })
}

pub(super) fn request_id(text: &str) -> Result<RequestId, Problem> {
    match hex::FromHex::from_hex(text) {
        Ok(id) if !text.contains(char::is_uppercase) => Ok(RequestId(id)),
        _ => Err(Problem::bad_request(format!(
            "request={text:?}: expected 32 lower-case hex digits"
        ))),
    }
}

pub(super) const AFTER: Param = param("after", Text, "`next` of the previous page");
const LIMIT: Param = param("limit", Number(1, MAX_DATABASES_PAGE), "Databases per page");

pub(super) const PAGE: &[Param] = &[AFTER, LIMIT];

pub(super) fn page(call: &Call) -> Result<Page, Problem> {
    let after = call.params.text(AFTER).map(DatabaseName::parse);
    let limit = call.params.number(LIMIT).unwrap_or(MAX_DATABASES_PAGE);
    Ok(Page {
        after: after.transpose()?,
        limit: usize::try_from(limit).unwrap_or(usize::MAX),
    })
}
