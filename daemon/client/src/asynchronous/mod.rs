//! The async client. Each call runs its own retry loop; only single attempts share requests.

mod coalesce;
mod database;
mod lease;
mod local_map;
mod response;
mod router;
mod server;
mod streams;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crdt::DatabaseName;
use parking_lot::Mutex;

use crate::client::parse_json;
use crate::{Backlog, Client, ClientError, backlog};
use router::{Router, Servers};
use server::Call;

pub use database::AsyncDatabase;
pub use lease::{AsyncLease, AsyncRegistration};
pub use streams::{AsyncListing, AsyncWatch};

/// Beyond this many databases, the client forgets the placement of unused ones.
const MAX_CACHED_DATABASES: usize = 4_096;

/// A client for tokio that coalesces concurrent calls and sends them to a holder of the database.
/// Clones are cheap and share connections and queues.
///
/// | Topic | Behaviour |
/// | --- | --- |
/// | Coalescing | Calls share a request if their options are equal, without a timer. Batches and writes over 32 KiB travel alone |
/// | Outcomes | Each call has its own result, request id and retries. A get never joins a request that was already sent |
/// | Placement | When a member forwards a call without a precondition, the client moves that database to a holder among its configured servers |
/// | Cancellation | Dropping a call affects no other. A dropped write may still be committed |
/// | Backpressure | Calls wait at the client's limits. `deadline` excludes time in the client's queue; `tokio::time::timeout` covers both |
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
        self.ask_replica(None).await
    }

    /// Waits until the fleet has confirmed all earlier writes of the server, an edge replica.
    ///
    /// # Errors
    /// As [`Client::wait_sent`].
    pub async fn wait_sent(&self, timeout: Duration) -> Result<Backlog, ClientError> {
        self.ask_replica(Some(timeout)).await
    }

    async fn ask_replica(&self, wait: Option<Duration>) -> Result<Backlog, ClientError> {
        let server = backlog::only(&self.servers.all)?;
        let (_, body) = server.fetch(&Call::get(backlog::path(wait))).await?;
        parse_json(&body, true)
    }
}

impl fmt::Debug for AsyncClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AsyncClient")
            .field("servers", &self.servers.settings.servers)
            .finish_non_exhaustive()
    }
}
