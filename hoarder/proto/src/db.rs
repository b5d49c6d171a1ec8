//! Items of [`kvdb_db`], which is the crate for applications.

pub(crate) mod kinds;

pub use kvdb_db::{Change, Db, DbError, ErrorKind, Update};
