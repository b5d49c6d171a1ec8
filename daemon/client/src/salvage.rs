//! The files in which repairs and rollbacks have saved values. Each node has its own, so use a client with one server.

use ureq::http::Method;

use crate::api::SalvageFiles;
use crate::{Client, ClientError, encode};

pub(crate) const PATH: &str = "/v1/salvage";

pub(crate) fn dismissal_path(file: &str) -> String {
    format!("{PATH}/dismiss?file={}", encode(file))
}

impl Client {
    /// Lists the server's salvage files that no user has dismissed. Each raises the health condition `writes_salvaged`.
    ///
    /// # Errors
    /// As [`Self::send`].
    pub fn salvage_files(&self) -> Result<SalvageFiles, ClientError> {
        self.get_json(PATH)
    }

    /// Ends the condition of the salvage file with this name or path, and returns the remaining files. The file is kept.
    ///
    /// # Errors
    /// As [`Self::send`], or the server has no such file. Repeating the call is safe.
    pub fn dismiss_salvage(&self, file: &str) -> Result<SalvageFiles, ClientError> {
        self.call(Method::POST, &dismissal_path(file))
    }
}
