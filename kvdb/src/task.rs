//! Spawns tokio tasks through trait objects, to keep builds quick.
//!
//! Tokio's own functions instantiate thousands of lines of task machinery for each closure or future that they are given.

use std::any::Any;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio::task::{JoinError, JoinHandle};

type Erased = Box<dyn Any + Send>;

/// As [`tokio::spawn`], but discards the result.
pub fn spawn(task: impl Future + Send + 'static) -> JoinHandle<()> {
    spawn_erased(Box::pin(task.map(drop)))
}

#[inline(never)]
fn spawn_erased(task: BoxFuture<'static, ()>) -> JoinHandle<()> {
    tokio::spawn(task)
}

/// As [`tokio::task::spawn_blocking`].
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Blocking<T> {
    let handle = spawn_blocking_erased(Box::new(|| Box::new(work())));
    Blocking(handle, PhantomData)
}

#[inline(never)]
fn spawn_blocking_erased(work: Box<dyn FnOnce() -> Erased + Send>) -> JoinHandle<Erased> {
    tokio::task::spawn_blocking(work)
}

/// The result of [`spawn_blocking`]. Dropping it does not stop the work.
#[derive(Debug)]
pub struct Blocking<T>(JoinHandle<Erased>, PhantomData<fn() -> T>);

impl<T: 'static> Future for Blocking<T> {
    type Output = Result<T, JoinError>;

    #[expect(
        clippy::expect_used,
        reason = "only `spawn_blocking` creates this type"
    )]
    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let restore = |value: Erased| *value.downcast().expect("the work returns a T");
        self.0.poll_unpin(cx).map_ok(restore)
    }
}
