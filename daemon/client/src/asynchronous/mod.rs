//! The async client. Each call has its own requests and retry loop.

mod database;
mod defaults;
mod files;
mod lanes;
mod lease;
mod local_map;
mod portable;
mod response;
mod router;
mod server;
mod streams;
mod trash;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crdt::DatabaseName;
use parking_lot::Mutex;

use crate::api::SalvageFiles;
use crate::{Backlog, Client, ClientError, Method, backlog, salvage};
use router::{Router, Servers};
use server::Call;

pub use database::AsyncDatabase;
pub use lease::{AsyncLease, AsyncRegistration};
pub use streams::{AsyncListing, AsyncWatch};

/// Beyond this many databases, the client forgets the placement of unused ones.
const MAX_CACHED_DATABASES: usize = 4_096;

/// A client for tokio that sends calls to a holder of the database.
/// Clones are cheap and share connections and queues.
///
/// | Topic | Behaviour |
/// | --- | --- |
/// | Independence | Each call has its own request, connection and retries. `get_many` and `write_many` need much less CPU per key |
/// | Placement | When a member forwards a call without a precondition, the client moves that database to a holder among its configured servers |
/// | Cancellation | Dropping a call affects no other. A dropped write may still be committed |
/// | Backpressure | Up to 256 similar calls run at a time, or 32 with requests over 32 KiB. Further ones wait, which counts toward their `deadline` |
#[derive(Clone)]
pub struct AsyncClient {
    servers: Arc<Servers>,
    databases: Arc<Mutex<BTreeMap<DatabaseName, AsyncDatabase>>>,
}

impl Client {
    /// Creates an async client with this client's servers, token, TLS options, timeouts and retries.
    ///
    /// ```
    /// use kvdb_client::{Client, Key, ReadOptions, WriteOptions};
    ///
    /// async fn example(token: &str) -> Result<(), Box<dyn std::error::Error>> {
    ///     let client = Client::new(["http://127.0.0.1:7101", "http://127.0.0.1:7102"])?.with_token(token).to_async()?;
    ///     let database = client.database(&"inventory".parse()?);
    ///     let keys = [Key::parse("/rack/7")?, Key::parse("/rack/8")?];
    ///     database.put(&keys[0], b"up", &WriteOptions::default()).await?;
    ///     println!("{:?}", database.get_many(&keys, &ReadOptions::default()).await?);
    ///     Ok(())
    /// }
    /// ```
    ///
    /// # Errors
    /// If a URL or the token is malformed, or the TLS options are unusable.
    pub fn to_async(&self) -> Result<AsyncClient, ClientError> {
        Ok(AsyncClient {
            servers: Arc::new(Servers::new(self)?),
            databases: Arc::default(),
        })
    }
}

impl AsyncClient {
    /// Creates a client with default settings; [`Client::to_async`] takes others.
    ///
    /// # Errors
    /// As [`Client::new`] and [`Client::to_async`].
    pub fn new<S: AsRef<str>>(servers: impl IntoIterator<Item = S>) -> Result<Self, ClientError> {
        Client::new(servers)?.to_async()
    }

    /// Returns a handle to a database without contacting a server.
    pub fn database(&self, name: &DatabaseName) -> AsyncDatabase {
        let mut databases = self.databases.lock();
        if let Some(database) = databases.get(name) {
            return database.clone();
        }
        if databases.len() >= MAX_CACHED_DATABASES {
            databases.retain(|_, database| database.is_shared());
        }
        let database = AsyncDatabase::new(Router::new(Arc::clone(&self.servers), name));
        databases.insert(name.clone(), database.clone());
        database
    }

    /// Reports what the server, an edge replica, has yet to send.
    ///
    /// # Errors
    /// As [`Client::backlog`].
    pub async fn backlog(&self) -> Result<Backlog, ClientError> {
        self.servers.ask_only(backlog::path(None)).await
    }

    /// Waits until the fleet has confirmed all earlier writes of the server, an edge replica.
    ///
    /// # Errors
    /// As [`Client::wait_sent`].
    pub async fn wait_sent(&self, timeout: Duration) -> Result<Backlog, ClientError> {
        self.servers.ask_only(backlog::path(Some(timeout))).await
    }

    /// Lists the server's salvage files that no user has dismissed.
    ///
    /// # Errors
    /// As [`Client::salvage_files`], or the client has several servers.
    pub async fn salvage_files(&self) -> Result<SalvageFiles, ClientError> {
        self.servers.ask_only(salvage::PATH.to_owned()).await
    }

    /// Ends the condition of a salvage file: see [`Client::dismiss_salvage`].
    ///
    /// # Errors
    /// As [`Client::dismiss_salvage`], or the client has several servers.
    pub async fn dismiss_salvage(&self, file: &str) -> Result<SalvageFiles, ClientError> {
        let call = Call {
            method: Method::POST,
            path: salvage::dismissal_path(file),
            ..Call::default()
        };
        self.servers.call_only(&call).await
    }
}

impl fmt::Debug for AsyncClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AsyncClient")
            .field("servers", &self.servers.settings.servers)
            .finish_non_exhaustive()
    }
}
