//! How far a caller's watches reach.

use kvdb::{DatabaseName, Prefix};

use super::auth::Caller;
use super::grant::Target;
use crate::config::Scope;
use crate::problem::Problem;

impl Caller {
    /// The widest prefix of a database that the caller may read.
    pub(crate) fn readable_prefix(&self, database: &DatabaseName) -> Result<Prefix, Problem> {
        self.authorize_in(Scope::Read, database, Target::NoKeys)?;
        Ok(self.credential()?.grant.prefix.clone().unwrap_or_default())
    }
}
