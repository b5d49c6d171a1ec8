//! A watch of all databases that match a pattern, with automatic reconnection.

use crate::api::{DatabaseCursors, DatabaseEvent};
use crate::client::Client;
use crate::database::encode;
use crate::error::ClientError;
use crate::limits::{RESPONSE_TIMEOUT, WATCH_IDLE_TIMEOUT, WATCH_PAUSE};
use crate::problem::{Code, Problem};
use crate::records::Lines;
use crate::watch::WatchConnection;

/// The options of [`Client::watch_databases`].
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct DatabasesWatchOptions {
    /// Only keys below this prefix.
    pub prefix: String,
    /// Lists the existing databases first. Databases that are created later are always listed.
    pub list: bool,
    /// Omits values.
    pub keys_only: bool,
    /// The [`DatabasesWatch::cursors`] of an earlier watch with the same prefix. Databases without a cursor are listed.
    pub resume: Option<DatabaseCursors>,
}

/// A blocking stream of the changes in many databases.
pub struct DatabasesWatch {
    client: Client,
    path: String,
    list: bool,
    cursors: DatabaseCursors,
    connection: Option<WatchConnection>,
}

impl Client {
    /// Watches every database whose name matches a pattern, in which `*` stands for any text. Needs release 0.5.0.
    ///
    /// # Errors
    /// If no server accepts the watch.
    pub fn watch_databases(
        &self,
        pattern: &str,
        options: DatabasesWatchOptions,
    ) -> Result<DatabasesWatch, ClientError> {
        let pattern = encode(pattern);
        let prefix = encode(&options.prefix);
        let keys_only = options.keys_only;
        let mut watch = DatabasesWatch {
            client: (self.clone()).with_timeouts(RESPONSE_TIMEOUT, WATCH_IDLE_TIMEOUT),
            path: format!("/v1/watch?databases={pattern}&prefix={prefix}&keys_only={keys_only}"),
            list: options.list || options.resume.is_some(),
            cursors: options.resume.unwrap_or_default(),
            connection: None,
        };
        watch.connect().map(|()| watch)
    }
}

impl DatabasesWatch {
    /// The position after all events that [`Self::next`] has returned. A `checkpoint` event is a good time to save it.
    pub fn cursors(&self) -> &DatabaseCursors {
        &self.cursors
    }

    /// Blocks until the next event. A temporary failure is an event `error`, after which the watch resumes by itself.
    ///
    /// # Errors
    /// If a server rejects the watch permanently.
    #[expect(clippy::should_implement_trait, reason = "it has no end but errors")]
    pub fn next(&mut self) -> Result<DatabaseEvent, ClientError> {
        let Some(WatchConnection { lines, server }) = &mut self.connection else {
            std::thread::sleep(WATCH_PAUSE);
            return match self.connect() {
                Ok(()) => self.next(),
                Err(error) if error.retry => Ok(interrupted(error.to_string())),
                Err(error) => Err(error),
            };
        };
        let cause = loop {
            let data = match lines.next() {
                Ok(Some(line)) => line.strip_prefix(b"data:"),
                Ok(None) => break "the watch was interrupted".to_owned(),
                Err(error) => break format!("the watch was interrupted: {error}"),
            };
            let event: DatabaseEvent = match data.map(serde_json::from_slice) {
                Some(Ok(event)) => event,
                Some(Err(error)) => break format!("the watch sent an invalid event: {error}"),
                None => continue,
            };
            let cursors = &mut self.cursors.cursors;
            cursors.extend(event.database.clone().zip(event.cursor.clone()));
            match (event.event.as_str(), &event.database, &event.error) {
                ("position", ..) => continue,
                ("dropped", Some(database), _) => drop(cursors.remove(database)),
                ("ready", ..) => self.list = true,
                ("end", ..) => break "the node closed the watch".to_owned(),
                (_, None, Some(problem)) => break problem.detail.clone(),
                _ => {}
            }
            return Ok(event);
        };
        self.client.fail_over(*server);
        self.connection = None;
        Ok(interrupted(cause))
    }

    fn connect(&mut self) -> Result<(), ClientError> {
        let body = serde_json::to_vec(&self.cursors).map_err(ClientError::bad_input)?;
        ClientError::check_body(&body)?;
        let from = if self.list { "list" } else { "now" };
        let path = format!("{}&from={from}", self.path);
        let lines = Lines::new(
            self.client
                .post_read(&path, &body)?
                .into_body()
                .into_reader(),
        );
        let server = self.client.current_server();
        self.connection = Some(WatchConnection { lines, server });
        Ok(())
    }
}

fn interrupted(cause: String) -> DatabaseEvent {
    let problem = Problem::new(Code::NotReady, cause);
    DatabaseEvent {
        event: "error".to_owned(),
        error: Some(Box::new(problem)),
        ..DatabaseEvent::default()
    }
}
