//! The error of looking up or creating a database, and its public equivalents.

use std::path::PathBuf;

use kvdb_proto::error::ReadError;

use crate::error::{DropError, OpenDatabaseError};

/// Why a database cannot be looked up or created.
#[derive(Debug, Clone)]
pub(crate) enum PlaceError {
    /// The database is in a directory that could not be opened.
    Unavailable { directory: PathBuf, cause: String },
    /// A store cannot be read or written.
    Read(ReadError),
    /// The data directory index cannot be written.
    Notes(String),
}

impl From<ReadError> for PlaceError {
    fn from(error: ReadError) -> Self {
        Self::Read(error)
    }
}

/// Opening and dropping fail alike when a database's directory cannot be determined.
macro_rules! from_place_error {
    ($($error:ident),*) => {
        $(impl From<PlaceError> for $error {
            fn from(error: PlaceError) -> Self {
                match error {
                    PlaceError::Read(ReadError::Closed) => Self::Closed,
                    PlaceError::Unavailable { directory, cause } => Self::Unavailable { directory, cause },
                    PlaceError::Read(error) => Self::Store { cause: error.to_string() },
                    PlaceError::Notes(cause) => Self::Store { cause },
                }
            }
        })*
    };
}

from_place_error!(OpenDatabaseError, DropError);
