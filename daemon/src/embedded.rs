//! Serves the console, the metrics and the HTTP API of an embedded node.
//!
//! ```no_run
//! # async fn run() -> Result<(), Box<dyn std::error::Error>> {
//! let kvdb = hoarder::Kvdb::builder("data").found().open().await?;
//! let server = daemon::embedded::serve(&kvdb, "127.0.0.1:7070").await?;
//! println!("the console is at http://{}/ui", server.address());
//! server.stop().await;
//! kvdb.close().await?;
//! # Ok(())
//! # }
//! ```

use std::net::SocketAddr;

use hoarder::Kvdb;
use thiserror::Error;
use tokio::net::TcpListener;

use crate::config::{ConfigError, Settings};
use crate::http::{App, Server};

/// Why an embedded node cannot be served. The node keeps running.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum ServeError {
    /// A setting is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The address cannot be bound.
    #[error("cannot listen on {0}: {1}; choose another address")]
    Listen(SocketAddr, #[source] std::io::Error),
}

/// Serves a node on a loopback address, until the server is stopped or dropped. Unless the node or its fleet has tokens, it
/// serves only this program's user and root. A member that was served stops only on [`Kvdb::close`].
///
/// # Errors
/// The address is malformed, in use, or not on loopback.
pub async fn serve(kvdb: &Kvdb, address: &str) -> Result<Server, ServeError> {
    serve_with(kvdb, Settings::listening_on(address)).await
}

/// As [`serve`], with the `[http]` section and the quotas of a daemon's configuration, which allow tokens, TLS and other addresses.
///
/// # Errors
/// See [`ServeError`].
pub async fn serve_with(kvdb: &Kvdb, settings: Settings) -> Result<Server, ServeError> {
    let config = settings.resolve_embedded(kvdb.node().data_dir())?;
    for warning in &config.warnings {
        tracing::warn!("{warning}");
    }
    let http = &config.base.http;
    let unbound = |error| ServeError::Listen(http.listen, error);
    let listener = TcpListener::bind(http.listen).await.map_err(unbound)?;
    Server::start_with(listener, App::configured(kvdb, &config), config.tls).map_err(unbound)
}
