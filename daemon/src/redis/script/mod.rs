//! Lua scripts on declared keys.

pub(super) mod cache;
#[cfg(feature = "lua")]
mod convert;
pub(super) mod doubts;
pub(super) mod log;
#[cfg(feature = "lua")]
mod lua;
#[cfg(feature = "lua")]
pub(super) mod pattern;

#[cfg(not(feature = "lua"))]
pub(super) use disabled::{check, run};
#[cfg(feature = "lua")]
pub(super) use lua::{check, run};

use super::command::Command;
use super::meter::Abort;
use super::reply::Reply;

pub(super) const DISABLED: &str =
    "this kvdb was built without the feature `lua`, and runs no scripts";

/// Runs a script's command on the job's workspace.
type Step<'a> = dyn FnMut(&Command) -> Result<Reply, Abort> + 'a;

#[cfg(not(feature = "lua"))]
mod disabled {
    use super::{Abort, DISABLED, Reply, Step};
    use crate::problem::Problem;
    use crate::redis::{command::Script, errors::refused, meter::Meter, reply::Error};

    pub(in crate::redis) fn check(_: &[u8]) -> Result<(), Error> {
        Err(refused(DISABLED))
    }

    pub(in crate::redis) fn run(_: &Script, _: &Meter, _: &mut Step<'_>) -> Result<Reply, Abort> {
        Err(Abort::Refused(Problem::bad_request(DISABLED)))
    }
}
