//! Runs alternative attempts with staggered starts, as in RFC 8305.

use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::time::timeout;

/// Starts each attempt `stagger` after the previous one, or as soon as an attempt fails. Returns the first success, or else all errors in
/// the order of their attempts.
pub(super) async fn first_success<T, E>(
    attempts: Vec<impl Future<Output = Result<T, E>>>,
    stagger: Duration,
) -> Result<T, Vec<E>> {
    let mut waiting = attempts.into_iter().enumerate();
    let mut running = FuturesUnordered::new();
    let mut errors = Vec::new();
    loop {
        let next = waiting.next();
        running.extend(next.map(|(rank, attempt)| async move { (rank, attempt.await) }));
        let finished = if waiting.len() == 0 {
            Ok(running.next().await)
        } else {
            timeout(stagger, running.next()).await
        };
        match finished {
            Ok(Some((_, Ok(value)))) => return Ok(value),
            Ok(Some((rank, Err(error)))) => errors.push((rank, error)),
            Ok(None) => break,
            Err(_) => {}
        }
    }
    errors.sort_by_key(|(rank, _)| *rank);
    Err(errors.into_iter().map(|(_, error)| error).collect())
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use futures::future::{pending, ready};

    use super::*;

    const HOUR: Duration = Duration::from_secs(3_600);

    #[tokio::test]
    async fn silent_attempt_does_not_block_the_next() {
        let attempts = vec![pending().boxed(), ready(Ok::<_, ()>(2)).boxed()];
        assert_eq!(first_success(attempts, Duration::ZERO).await, Ok(2));
    }

    #[tokio::test]
    async fn failure_starts_the_next_attempt_at_once() {
        let attempts = [Err(1), Ok(2), Ok(3)].map(ready).into();
        assert_eq!(first_success(attempts, HOUR).await, Ok(2));
        let attempts = [Err::<(), _>(1), Err(2)].map(ready).into();
        assert_eq!(first_success(attempts, HOUR).await, Err(vec![1, 2]));
    }
}
