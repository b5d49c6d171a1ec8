//! Serde values, stored as JSON.

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::{DbError, Entry, ErrorKind, Update};

impl Entry {
    /// Parses the value as JSON.
    ///
    /// # Errors
    /// [`ErrorKind::Invalid`] if it is not a `T`.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, DbError> {
        // The parser's own message quotes the value, which may be a secret.
        serde_json::from_slice(&self.value).map_err(|error| {
            let key = &self.key;
            let kind = std::any::type_name::<T>();
            let line = error.line();
            let column = error.column();
            let cause = format!(
                "the value of {key} is not a {kind} in JSON (line {line}, column {column})"
            );
            DbError::new(ErrorKind::Invalid, cause)
        })
    }
}

impl Update {
    /// Puts a value as JSON.
    ///
    /// # Errors
    /// [`ErrorKind::Invalid`] if JSON cannot represent it.
    pub fn json(value: &(impl Serialize + ?Sized)) -> Result<Self, DbError> {
        encode(value).map(Self::put)
    }
}

pub(crate) fn encode(value: &(impl Serialize + ?Sized)) -> Result<Vec<u8>, DbError> {
    serde_json::to_vec(value).map_err(|error| DbError::new(ErrorKind::Invalid, error))
}
