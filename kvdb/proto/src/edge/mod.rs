//! Edge replicas with a grant for part of a database. `docs/design/edge.md` states the rules.

mod adds;
pub(crate) mod excluded;
pub(crate) mod held;
pub(crate) mod image;
pub(crate) mod quota;
pub(crate) mod rebase;
pub(crate) mod records;
pub(crate) mod scope;
pub(crate) mod switch;
pub(crate) mod unsent;
