//! Bounds the large writes in flight at a member with a small disk.
//!
//! Holders accept writes independently, and each must then fit the others' into half of its reserve.

use tokio::sync::{Semaphore, SemaphorePermit};

/// Smaller writes never wait.
const UNIT_BYTES: u64 = 8 << 10;

/// The default has no limit.
#[derive(Debug, Default)]
pub(crate) struct WriteWindow(Option<(Semaphore, u32)>);

fn units(bytes: u64) -> u32 {
    u32::try_from(bytes / UNIT_BYTES).unwrap_or(u32::MAX)
}

impl WriteWindow {
    pub(crate) fn new(bytes: Option<u64>) -> Self {
        Self(
            bytes
                .map(units)
                .map(|size| (Semaphore::new(size as usize), size)),
        )
    }

    /// The wait for a write's turn, if it needs one. A write that exceeds the window runs alone.
    pub(crate) fn enter(
        &self,
        bytes: u64,
    ) -> Option<impl Future<Output = Option<SemaphorePermit<'_>>>> {
        let (free, size) = self.0.as_ref().filter(|_| bytes >= UNIT_BYTES)?;
        Some(async move { free.acquire_many(units(bytes).min(*size)).await.ok() })
    }
}
