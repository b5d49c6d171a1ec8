//! The files in which repairs and rollbacks have saved values.

use std::io;

use kvdb::internal::{SalvageIndex, SalvagedWrites};

use super::error::Because as _;
use super::{Error, ErrorKind, Kvdb};

impl Kvdb {
    /// Lists this node's salvage files that no user has dismissed. Each raises the health condition `writes_salvaged`.
    ///
    /// # Errors
    /// The data directory cannot be read.
    pub async fn salvage_files(&self) -> Result<Vec<SalvagedWrites>, Error> {
        self.with_salvage(SalvageIndex::scan).await
    }

    /// Ends the condition of the salvage file with this name or path, and returns the remaining files. The file is kept, and repeating
    /// the call is safe.
    ///
    /// # Errors
    /// [`ErrorKind::Invalid`] if there is no such file. It also fails if the data directory cannot be written.
    pub async fn dismiss_salvage(&self, file: &str) -> Result<Vec<SalvagedWrites>, Error> {
        let file = file.to_owned();
        self.with_salvage(move |index| index.dismiss(&file)).await
    }

    async fn with_salvage(
        &self,
        work: impl FnOnce(&SalvageIndex) -> io::Result<Vec<SalvagedWrites>> + Send + 'static,
    ) -> Result<Vec<SalvagedWrites>, Error> {
        let index = self.node().salvage_index();
        let done = kvdb::task::spawn_blocking(move || work(&index)).await;
        done.unwrap_or_else(|error| Err(error.into()))
            .map_err(|error| match error.kind() {
                io::ErrorKind::NotFound => ErrorKind::Invalid.because(error),
                _ => ErrorKind::Unavailable
                    .because(format!("cannot use the directory `salvage`: {error}")),
            })
    }
}
