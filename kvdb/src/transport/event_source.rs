//! The driver's input of engine events.

use kvdb_proto::engine::types::EngineEvent;

/// A source of engine events.
pub trait EventSource: Send + 'static {
    /// Waits for events; `None` once the engine has stopped. Cancel safe.
    fn next(&mut self) -> impl Future<Output = Option<Vec<EngineEvent>>> + Send;
}

impl EventSource for tokio::sync::mpsc::Receiver<Vec<EngineEvent>> {
    async fn next(&mut self) -> Option<Vec<EngineEvent>> {
        self.recv().await
    }
}
