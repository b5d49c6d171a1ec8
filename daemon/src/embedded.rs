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

/// Serves a node on a loopback address, until the server is stopped or dropped. Unless the node or its fleet has tokens, every
/// local user has full access. A member that was served stops only on [`Kvdb::close`].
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
    let fleet = kvdb.fleet().cloned().zip(config.base.fleet.as_ref());
    let app = App::with_defaults(kvdb.node().clone(), http, fleet, config.database_defaults)
        .allow_origins(config.allowed_origins);
    app.limit_database_labels(config.database_labels);
    app.service.quotas.configure(&config.quotas);
    app.set_tokens(http, config.require_tokens);
    if let Some(replica) = kvdb.replica() {
        app.service.edge.get_or_init(|| replica.clone());
    }
    Server::start_with(listener, app, config.tls).map_err(unbound)
}
