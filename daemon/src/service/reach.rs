//! How far a caller's watches and a node's conditions reach.

use kvdb::{DatabaseName, Prefix};

use super::auth::Caller;
use super::backend::Service;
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

impl Service {
    /// Whether a condition that holds here holds on every copy: holders agree on it, or there is no other copy.
    pub(crate) fn has_exact_conditions(&self) -> bool {
        self.member().is_some() || (self.node.streams().is_none() && self.edge().is_none())
    }
}
