//! Executes the actions of row-based catch-up, in which a node fetches a peer's rows instead of its blocks.

use crdt::DatabaseId;
use kvdb_proto::engine::types::WriteError;
use kvdb_proto::replication::backend::{Backend, SnapshotView as _};
use kvdb_proto::replication::internal::catch_up::{Action, AnyFrame, Event};
use kvdb_proto::replication::internal::catch_up_span;
use kvdb_proto::replication::machine::Epoch;
use tracing::Span;

use super::{Done, Driver};

impl<B: Backend> Driver<B> {
    pub(super) fn catch_up_event(&mut self, event: Event, epoch: Option<Epoch>) {
        let outputs = self
            .machine
            .lock()
            .handle_catch_up(event, epoch, self.now());
        self.execute(outputs);
    }

    pub(super) fn perform(&mut self, action: Action) {
        let backend = self.backend.clone();
        match action {
            Action::Send(peer, database, frame) => {
                self.send(peer, AnyFrame::CatchUp(database, frame));
            }
            Action::Respond {
                ticket,
                view,
                request,
                budget,
            } => {
                let view = self.views.get(&view).cloned();
                self.tasks.spawn_blocking(move || {
                    let frames = view.and_then(|view| {
                        let frames = view.respond(request, budget);
                        let warn =
                            |error: &_| tracing::warn!(%error, "cannot read rows for a peer");
                        frames.inspect_err(warn).ok()
                    });
                    Done::CatchUp(Event::Responded(ticket, frames))
                });
            }
            Action::Survey(database, ticket, goal, splits) => {
                let span = self.span_of(database);
                self.tasks.spawn_blocking(move || {
                    let survey = backend.survey(&database, goal, &splits);
                    if let Err(error) = &survey {
                        let _span = span().entered();
                        tracing::warn!(%database, %error, "cannot read rows to compare them with a peer's");
                    }
                    Done::CatchUp(Event::Surveyed(database, ticket, survey.ok()))
                });
            }
            Action::Stage(database, step) => {
                let span = self.span_of(database);
                self.tasks.spawn(async move {
                    let taken = backend.stage_mirror(database, step).await;
                    match &taken {
                        Ok(_) | Err(WriteError::Closed) => {}
                        Err(WriteError::DiskFull { free, .. }) => {
                            let _span = span().entered();
                            tracing::warn!(%database, free, "failed to stage a snapshot for lack of space; will retry");
                        }
                        Err(error) => {
                            let _span = span().entered();
                            tracing::warn!(%database, %error, "failed to stage snapshot data");
                        }
                    }
                    Done::CatchUp(Event::Staged(database, taken.ok()))
                });
            }
        }
    }

    /// Returns a function that creates the span of a database's catch-up, so that a task pays for the span only if it logs.
    fn span_of(&self, database: DatabaseId) -> impl FnOnce() -> Span + use<B> {
        let sender = self.machine.lock().catch_up_sender(&database);
        move || sender.map_or_else(Span::none, |peer| catch_up_span(peer, database))
    }
}
