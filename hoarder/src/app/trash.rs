//! The trash and undo of a [`Database`].

use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use hoarder_proto::internal::files::restore;
use kvdb::{Key, Prefix, Selection};

use super::error::Because as _;
use super::file_store::EmbeddedFiles;
use super::{Database, Error, ErrorKind, Stream};
use crate::handle::trash::{LostValue, MAX_TRASH_PAGE, TrashPage, TrashQuery};
use crate::handle::undo::{Undo, UndoOptions, Undone};

/// These calls fail with [`ErrorKind::Invalid`] on a node without a [trash](super::Builder::trash).
#[expect(clippy::missing_errors_doc, reason = "documented on the type")]
impl Database {
    /// Lists the values below a prefix that this node has lost, in key order.
    pub async fn trash(&self, prefix: &str) -> Result<Stream<LostValue>, Error> {
        self.list_trash(Prefix::parse(prefix)?.into()).await
    }

    /// As [`Self::trash`], for exactly one key.
    pub async fn trash_of_key(&self, key: &str) -> Result<Stream<LostValue>, Error> {
        self.list_trash(Key::parse(key)?.into()).await
    }

    async fn list_trash(&self, selection: Selection) -> Result<Stream<LostValue>, Error> {
        let query = TrashQuery {
            selection,
            after: None,
            limit: MAX_TRASH_PAGE,
            loads_values: true,
        };
        let TrashPage { entries, next } = self.handle()?.trash_page(&query).await?;
        let database = self.clone();
        let later = stream::try_unfold(next, move |after| {
            let database = database.clone();
            let query = TrashQuery {
                after,
                ..query.clone()
            };
            async move {
                if query.after.is_none() {
                    return Ok::<_, Error>(None);
                }
                let page = database.handle()?.trash_page(&query).await?;
                Ok(Some((stream::iter(page.entries).map(Ok), page.next)))
            }
        });
        let first = stream::iter(entries).map(Ok);
        Ok(first.chain(later.try_flatten()).boxed())
    }

    /// Puts back the last value or file that a key has lost. If the key has a value now, it is skipped unless the options say otherwise.
    pub async fn undo(&self, key: &str, options: UndoOptions) -> Result<Undone, Error> {
        self.run_undo(Undo::new(Key::parse(key)?.into(), options))
            .await
    }

    /// Puts back the last value of each key below a prefix that the node has lost since [a time](UndoOptions::since()). Or it puts back
    /// what [one change](UndoOptions::change()) removed there. It deletes no key. After a failure, repeat it with the same absolute time
    /// or change.
    pub async fn undo_prefix(&self, prefix: &str, options: UndoOptions) -> Result<Undone, Error> {
        self.run_undo(Undo::new(Prefix::parse(prefix)?.into(), options))
            .await
    }

    async fn run_undo(&self, mut undo: Undo) -> Result<Undone, Error> {
        let mut undone = Undone::default();
        loop {
            match self.undo_next_page(&mut undo, &mut undone).await {
                Ok(()) if undo.after.is_none() => return Ok(undone),
                Ok(()) => {}
                Err(error) if undone.restored == 0 => return Err(error),
                Err(error) => {
                    let cause = format!("the undo stopped after {} keys: {error}", undone.restored);
                    return Err(ErrorKind::MaybeWritten.because(cause));
                }
            }
        }
    }

    async fn undo_next_page(&self, undo: &mut Undo, undone: &mut Undone) -> Result<(), Error> {
        let handle = self.handle()?;
        let page = handle.undo_page(undo, self.writes).await?;
        undo.after = page.next;
        undone.include(page.undone);
        let results = handle.write_each(page.puts, self.writes).await;
        let mut failure: Option<Error> = None;
        for (keys, result) in page.keys.into_iter().zip(results) {
            match result.map_err(Error::from) {
                Ok(_) => undone.record(keys, true),
                Err(error) if error.kind() == ErrorKind::ConditionFailed => {
                    undone.record(keys, false);
                }
                Err(error) if failure.is_none() || error.kind() == ErrorKind::MaybeWritten => {
                    failure = Some(error);
                }
                Err(_) => {}
            }
        }
        if let Some(error) = failure {
            return Err(error);
        }
        if let Some(file) = &page.file {
            let store = EmbeddedFiles::writing(self, &file.lost.file).await?;
            let restored = Box::pin(restore(&store, &file.lost, file.mode)).await?;
            undone.record_file(file, restored);
        }
        Ok(())
    }

    /// Erases this database's values from this node's trash, and returns their number. Other nodes keep theirs.
    pub async fn empty_trash(&self) -> Result<u64, Error> {
        Ok(self.handle()?.empty_trash().await?)
    }
}
