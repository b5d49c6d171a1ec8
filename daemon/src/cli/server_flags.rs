//! The flags that choose a node and a database, and the clients that they configure.

use std::path::PathBuf;
use std::sync::Once;
use std::time::Duration;

use clap::Args;
use kvdb::DatabaseName;
use kvdb_client::{Client, Database};

use super::durations::duration;
use super::failure::Failure;
use super::output::note;
use super::owners::embedded_node;
use super::shell::flag;
use crate::config::Settings;
use crate::limits::WORK_TIMEOUT;
use crate::rendezvous::LocalNode;

pub(super) const DEFAULT_SERVER: &str = "http://127.0.0.1:7070";
const DEFAULT_DATABASE: &str = "default";
/// How long a request is repeated while a node refuses it as `not_ready`, as a member does just after a pause.
const NOT_READY_TIMEOUT: Duration = Duration::from_secs(5);

/// The node that runs in the default data directory, if it is private or has moved.
fn default_node() -> Option<LocalNode> {
    LocalNode::find(Settings::default().with_default_data_dir().data_dir()?)
}

/// The application's peer that runs in `KVDB_DATA_DIR`.
fn named_embedded_node() -> Option<LocalNode> {
    embedded_node(std::env::var_os("KVDB_DATA_DIR")?.as_ref())
}

/// The server of a command that names none.
pub(super) fn default_server() -> String {
    let own = named_embedded_node().or_else(|| default_node().filter(|it| it.has_moved));
    own.map_or_else(|| DEFAULT_SERVER.to_owned(), |it| it.url)
}

/// Another user's node may have the default port, and would then get this user's data.
fn warn_if_own_peer_has_stopped() {
    static WARNED: Once = Once::new();
    let settings = Settings::default().with_default_data_dir();
    if settings.data_dir().is_some_and(LocalNode::has_stopped) && named_embedded_node().is_none() {
        WARNED.call_once(|| {
            note(format!(
                "your peer is not running, so this command goes to whichever node listens at {DEFAULT_SERVER}; start `kvdb peer`, or name a node with --server"
            ));
        });
    }
}

/// The user's private node at this URL. It is in the default data directory, or in that of `KVDB_DATA_DIR`.
pub(super) fn private_node(url: &str) -> Option<LocalNode> {
    let named = std::env::var_os("KVDB_DATA_DIR").and_then(|it| LocalNode::find(it.as_ref()));
    let mut nodes = named
        .into_iter()
        .chain(named_embedded_node())
        .chain(default_node());
    nodes.find(|node| node.token.is_some() && node.url == url.trim_end_matches('/'))
}

/// Where the node is.
#[derive(Args)]
pub(super) struct ServerArgs {
    /// The node's URL or HOST:PORT, or several separated by commas for failover [default: http://127.0.0.1:7070, or your peer's URL if that port was in use]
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
            return vec![default_server()];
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
        if self.server.is_none() {
            warn_if_own_peer_has_stopped();
        }
        let urls = self.urls();
        // A client sends its token to all its servers.
        let token = self.token.clone().or_else(|| match &urls[..] {
            [url] => private_node(url)?.token,
            _ => None,
        });
        let client = Client::new(urls)?.with_tls(self.tls.options()?);
        let client = self
            .max_delay
            .into_iter()
            .fold(client, Client::with_max_delay);
        let client = client.retrying_not_ready(NOT_READY_TIMEOUT);
        client.choose_fleet()?;
        Ok(token
            .iter()
            .fold(client, |client, token| client.with_token(token)))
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
