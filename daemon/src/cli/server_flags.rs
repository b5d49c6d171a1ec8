//! The flags that choose a node and a database, and the clients that they configure.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use kvdb::DatabaseName;
use kvdb_client::{Client, Database};

use super::durations::duration;
use super::failure::Failure;
use super::own_node::{DEFAULT_SERVER, default_server, own_node, users_nodes};
use super::shell::flag;
use crate::limits::WORK_TIMEOUT;

pub(super) const DEFAULT_DATABASE: &str = "default";
/// How long a request is repeated while a node refuses it as `not_ready`, as a member does just after a pause.
const NOT_READY_TIMEOUT: Duration = Duration::from_secs(5);

/// Where the node is.
#[derive(Args)]
pub(super) struct ServerArgs {
    /// The node's URL or HOST:PORT, or several separated by commas for failover [default: the node of your data directory, or without one http://127.0.0.1:7070]
    #[arg(long, env = "KVDB_SERVER", value_name = "URL,...")]
    #[expect(clippy::doc_markdown, reason = "the help is plain text")]
    server: Option<String>,
    /// Bearer token; prefer the variable, because other local users can see flags
    #[arg(long, env = "KVDB_TOKEN", hide_env_values = true)]
    pub(super) token: Option<String>,
    /// Let no change take effect later than this after it was sent, such as 5s [default: no limit]
    #[arg(long, env = "KVDB_MAX_DELAY", value_name = "DURATION", value_parser = duration)]
    pub(super) max_delay: Option<Duration>,
    #[command(flatten)]
    pub(super) tls: super::tls::TlsArgs,
}

impl ServerArgs {
    /// Rejects several servers, for commands that must not fail over.
    pub(super) fn one(&self) -> Result<&Self, Failure> {
        let several =
            || Failure::bad_input("this command acts on one node; pass a single URL to --server");
        if self.count() > 1 {
            Err(several())
        } else {
            Ok(self)
        }
    }

    pub(super) fn count(&self) -> usize {
        self.server.as_ref().map_or(1, |it| it.split(',').count())
    }

    pub(super) fn urls(&self) -> Vec<String> {
        let Some(servers) = &self.server else {
            return default_server().into_iter().collect();
        };
        let url = |server: &str| {
            let has_scheme = server.contains(":/");
            let scheme = if server.contains(':') && !has_scheme {
                self.tls.scheme()
            } else {
                ""
            };
            format!("{scheme}{}", server.trim())
        };
        servers.split(',').map(url).collect()
    }

    pub(super) fn client(&self) -> Result<Client, Failure> {
        let client = if self.server.is_some() {
            Client::new(self.urls())?.finding_tokens_in(users_nodes())
        } else {
            let client = Client::new([DEFAULT_SERVER])?;
            own_node().into_iter().fold(client, Client::reaching_only)
        };
        let client = client.with_tls(self.tls.options()?);
        let client = self
            .max_delay
            .into_iter()
            .fold(client, Client::with_max_delay);
        let client = client.retrying_not_ready(NOT_READY_TIMEOUT);
        client.choose_fleet()?;
        Ok(client.with_token(self.token.as_deref().unwrap_or_default()))
    }

    /// A single-server client for long-running operations.
    pub(super) fn work_client(&self) -> Result<Client, Failure> {
        Ok(self
            .one()?
            .client()?
            .with_timeouts(WORK_TIMEOUT, WORK_TIMEOUT))
    }
}

/// Where the database is.
#[derive(Args)]
pub(super) struct ClientArgs {
    #[command(flatten)]
    pub(super) server: ServerArgs,
    /// The database
    #[arg(long, env = "KVDB_DB", default_value = DEFAULT_DATABASE, value_name = "NAME")]
    pub(super) db: DatabaseName,
}

impl ClientArgs {
    /// The quoted flags with which another command reaches the same database. They never include the token.
    pub(super) fn flags(&self) -> Vec<String> {
        let is_set = |variable| std::env::var_os(variable).is_some();
        let mut flags = Vec::new();
        if self.db.as_str() != DEFAULT_DATABASE || is_set("KVDB_DB") {
            flags.push(flag("db", self.db.as_str()));
        }
        flags.extend(self.server.server.iter().map(|it| flag("server", it)));
        flags.extend(self.server.tls.flags());
        flags
    }

    pub(super) fn database(&self) -> Result<Database, Failure> {
        Ok(self.server.client()?.database(&self.db))
    }

    /// As [`Self::database`], for long-running operations.
    pub(super) fn work_database(&self) -> Result<Database, Failure> {
        let client = self.server.client()?;
        Ok(client
            .with_timeouts(WORK_TIMEOUT, WORK_TIMEOUT)
            .database(&self.db))
    }
}

/// Where to list keys.
#[derive(Args)]
pub(super) struct SourceArgs {
    /// Read the directory of a stopped standalone node instead of calling a server
    #[arg(long, value_name = "DIR")]
    pub(super) data_dir: Option<PathBuf>,
    #[command(flatten)]
    pub(super) client: ClientArgs,
}

#[derive(Args)]
pub(super) struct ShowArgs {
    /// Print JSON
    #[arg(long)]
    pub(super) json: bool,
    #[command(flatten)]
    pub(super) server: ServerArgs,
}
