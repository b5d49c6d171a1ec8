//! Member names and zones.

use std::str::FromStr;

#[doc(inline)]
pub use kvdb_proto::internal::admission::{MemberName, MemberNames, NameError};

/// The label of a failure domain, such as a rack or a data centre. It has the syntax of a [`MemberName`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Zone(pub(crate) MemberName);

impl Zone {
    /// The label as text.
    pub fn as_str(&self) -> &str {
        self.0.as_str()
    }
}

impl FromStr for Zone {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        text.parse().map(Self)
    }
}
