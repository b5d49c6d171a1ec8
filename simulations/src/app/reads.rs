//! The reads and watches of a [`Node`].

use crdt::{Expiry, Key, Prefix};
use futures::stream::{self, LocalBoxStream, StreamExt as _};
use hoarder_proto::limits::{RETRY_DELAY, WATCH_FAILOVER_TIMEOUT};
use hoarder_proto::read::{
    FailureKind, Query, ReadFailure, Record, Request, Response, WatchResume,
};
use kvdb_proto::{ListItem, ListOptions, WatchChange, WatchFrom, WatchOptions, WatchPut};

use super::history::History;
use super::node::Label;
use super::{Change, Db as _, DbError, Entry, ErrorKind, Node};
use crate::fleet::HostedRead;
use crate::ids::ProcessId;

fn failed(failure: ReadFailure) -> DbError {
    DbError::new(failure.error_kind(), failure)
}

fn label(verb: &str, path: &str) -> Label {
    Label {
        paths: vec![path.to_owned()],
        text: format!("{verb} {path}"),
        is_read: true,
    }
}

impl Node {
    /// The first `count` siblings.
    pub(super) async fn read_key(
        &self,
        verb: &str,
        key: Key,
        count: usize,
    ) -> Result<Vec<Entry>, DbError> {
        let label = label(verb, key.as_str());
        let authors = false;
        let read = self.collect(Query::Siblings { key, authors }, count);
        self.call(label, read, |it, found| it.values(found)).await
    }

    pub(super) async fn read_prefix(&self, prefix: Prefix) -> Result<Vec<Entry>, DbError> {
        let label = label("list", prefix.as_str());
        let read = self.collect(Query::List(ListOptions::new(prefix)), usize::MAX);
        self.call(label, read, |it, found| it.entries(found)).await
    }

    pub(super) async fn open_watch(
        &self,
        prefix: Prefix,
    ) -> Result<LocalBoxStream<'static, Result<Change, DbError>>, DbError> {
        let label = label("watch", prefix.as_str());
        let open = Watch::open(self.clone(), prefix);
        let watch = self.call(label, open, |_, _| "open".to_owned()).await?;
        let changes = stream::try_unfold(watch, async |mut watch| {
            Ok(Some((watch.deliver().await?, watch)))
        });
        Ok(changes.boxed_local())
    }

    async fn collect(&self, query: Query, count: usize) -> Result<Vec<Entry>, DbError> {
        let mut read = self.open(self.request(query)).await.map_err(failed)?;
        let mut entries = Vec::new();
        loop {
            match self.response(&mut read).await.map_err(failed)? {
                Response::Record(Record::Item(ListItem::Entry(entry))) => entries.push(entry),
                Response::End => break,
                _ => {}
            }
        }
        let has_siblings = entries.iter().any(|it| it.siblings > 1);
        self.count(|it| it.conflicts += u64::from(has_siblings));
        entries.truncate(count);
        Ok(entries)
    }

    fn request(&self, query: Query) -> Request {
        Request {
            confirmed: self.confirms_reads,
            timeout: self.deadline,
            ..Request::new(self.shared.name.clone(), query)
        }
    }

    async fn open(&self, request: Request) -> Result<HostedRead, ReadFailure> {
        let mut read = self.world(|it| HostedRead::open(it, self.id, request))?;
        self.response(&mut read).await?;
        Ok(read)
    }

    async fn response(&self, read: &mut HostedRead) -> Result<Response, ReadFailure> {
        match self.shared.executor.until(|it| read.poll(it)).await {
            Response::Failed(failure) => Err(failure),
            response => Ok(response),
        }
    }
}

/// A watch that moves to another holder when its own fails, and lists again if it has missed changes.
struct Watch {
    node: Node,
    process: ProcessId,
    prefix: Prefix,
    resume: WatchResume,
    read: HostedRead,
}

impl Watch {
    async fn open(node: Node, prefix: Prefix) -> Result<Self, DbError> {
        let options = WatchOptions::new(prefix.clone()).from(WatchFrom::List);
        let resume = WatchResume::new(options, None, false);
        let read = node.open(node.request(resume.query())).await;
        Ok(Self {
            process: ProcessId::new(node.id, node.world(|it| it.incarnation(node.id))),
            read: read.map_err(failed)?,
            node,
            prefix,
            resume,
        })
    }

    /// Waits for the next change, and records it.
    async fn deliver(&mut self) -> Result<Change, DbError> {
        let node = self.node.clone();
        let process = self.process;
        let next = node.shared.executor.within(process, self.next()).await;
        let next =
            next.unwrap_or_else(|| Err(DbError::new(ErrorKind::Closed, "the node has crashed")));
        let history: &mut History = &mut node.shared.history.borrow_mut();
        let (path, text) = match &next {
            Ok(Change::Put(it)) => (it.key.as_str(), history.entries(std::slice::from_ref(it))),
            Ok(Change::Deleted(key)) => (key.as_str(), format!("{key} deleted")),
            Ok(other) => (self.prefix.as_str(), format!("{other:?}")),
            Err(error) => (self.prefix.as_str(), format!("{:?}", error.kind())),
        };
        history.coverage.resets += u64::from(matches!(next, Ok(Change::Reset)));
        history.last_paths = vec![path.to_owned()];
        let now = node.shared.executor.now();
        let text = format!("watch event: {text}");
        history.add(now, &[node.id], vec![path.to_owned()], text);
        next
    }

    async fn next(&mut self) -> Result<Change, DbError> {
        let is_member = self.node.is_member();
        loop {
            let began = self.node.shared.executor.now();
            let update = match self.node.response(&mut self.read).await {
                Ok(Response::Record(Record::Update(update))) => update,
                Ok(_) => continue,
                Err(failure) => {
                    let waited = self.node.shared.executor.now().since(began).duration();
                    if !is_member || !self.resume.interrupted(&failure, waited) {
                        return Err(failed(failure));
                    } else if self.fail_over().await? {
                        continue;
                    }
                    break;
                }
            };
            self.resume.delivered(&update);
            if is_member && self.resume.is_repeat(&update) {
                continue;
            }
            if let Some(change) = &update.change
                && self.falls_behind(change).await
            {
                break;
            }
            match update.change {
                Some(WatchChange::Put(put)) => {
                    if let Some(entry) = self.entry(put, update.expiry).await? {
                        return Ok(Change::Put(entry));
                    }
                }
                Some(WatchChange::Deleted(key)) => return Ok(Change::Deleted(key)),
                Some(WatchChange::Listed) => return Ok(Change::Listed),
                Some(WatchChange::Reset) => break,
                None => {}
            }
        }
        *self = Self::open(self.node.clone(), self.prefix.clone()).await?;
        Ok(Change::Reset)
    }

    /// Returns whether a trap has made the watch miss this change and the following ones.
    async fn falls_behind(&self, change: &WatchChange) -> bool {
        let shared = &self.node.shared;
        let is_delete = matches!(change, WatchChange::Deleted(_));
        let Some(end) = shared
            .traps
            .borrow_mut()
            .lag(shared.executor.now(), is_delete)
        else {
            return false;
        };
        shared
            .executor
            .until(|world| (world.healed || world.now >= end).then_some(()))
            .await;
        true
    }

    /// Returns whether a holder continues from the watch's position.
    async fn fail_over(&mut self) -> Result<bool, DbError> {
        self.node.sleep(RETRY_DELAY).await;
        if !self.resume.is_resumable() {
            return Ok(false);
        }
        let mut request = self.node.request(self.resume.query());
        request.timeout = WATCH_FAILOVER_TIMEOUT;
        match self.node.open(request).await {
            Ok(read) => self.read = read,
            Err(failure) if failure.kind == FailureKind::TooOld => return Ok(false),
            Err(failure) => return Err(failed(failure)),
        }
        Ok(true)
    }

    async fn entry(&self, put: WatchPut, expiry: Option<Expiry>) -> Result<Option<Entry>, DbError> {
        let Some(value) = put.value else {
            // The value is too large for an event. If it has changed meanwhile, its event follows.
            let current = self.node.get(put.key.as_str()).await?;
            return Ok(current.filter(|it| it.dot == put.dot));
        };
        Ok(Some(Entry {
            key: put.key,
            value,
            len: put.len,
            dot: put.dot,
            stamp: put.stamp,
            expiry,
            siblings: put.siblings,
        }))
    }
}
