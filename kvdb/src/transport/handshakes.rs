//! Bounds pending inbound handshakes. At the limit, aborts the oldest handshake of the address that has the most, so that
//! idle connections cannot lock other peers out.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures::FutureExt as _;
use futures::future::{BoxFuture, Either, select};
use kvdb_proto::discovery::address;
use kvdb_proto::replication::limits::MAX_PENDING_INCOMING;
use libp2p::Multiaddr;
use libp2p::core::Transport;
use libp2p::core::transport::{Boxed, DialOpts, ListenerId, TransportError, TransportEvent};
use tokio::sync::oneshot;

/// A transport with a bound on handshakes.
pub(super) struct Handshakes<O> {
    inner: Boxed<O>,
    waiting: Waiting,
}

impl<O> Handshakes<O> {
    pub(super) fn new(inner: Boxed<O>) -> Self {
        Self {
            inner,
            waiting: Waiting::default(),
        }
    }
}

/// An inbound handshake in progress.
#[derive(Debug)]
struct PendingHandshake {
    ip: Option<IpAddr>,
    /// Aborts the handshake.
    end: oneshot::Sender<()>,
}

/// Pending handshakes, oldest first.
#[derive(Debug, Default)]
struct Waiting(VecDeque<PendingHandshake>);

impl Waiting {
    /// Registers a handshake and returns the signal that aborts it.
    fn add(&mut self, from: &Multiaddr) -> oneshot::Receiver<()> {
        self.0.retain(|it| !it.end.is_closed());
        while self.0.len() >= MAX_PENDING_INCOMING {
            let mut counts: BTreeMap<Option<IpAddr>, usize> = BTreeMap::new();
            for handshake in &self.0 {
                *counts.entry(handshake.ip).or_default() += 1;
            }
            let most = counts
                .into_iter()
                .max_by_key(|(_, count)| *count)
                .map(|(ip, _)| ip);
            let oldest = self
                .0
                .iter()
                .position(|it| Some(it.ip) == most)
                .unwrap_or(0);
            if let Some(handshake) = self.0.remove(oldest) {
                // The handshake may have finished.
                let _ = handshake.end.send(());
            }
        }
        let (end, ended) = oneshot::channel();
        self.0.push_back(PendingHandshake {
            ip: address::ip(from),
            end,
        });
        ended
    }
}

impl<O: Send + 'static> Transport for Handshakes<O> {
    type Output = O;
    type Error = io::Error;
    type ListenerUpgrade = BoxFuture<'static, io::Result<O>>;
    type Dial = <Boxed<O> as Transport>::Dial;

    fn listen_on(
        &mut self,
        id: ListenerId,
        address: Multiaddr,
    ) -> Result<(), TransportError<io::Error>> {
        self.inner.listen_on(id, address)
    }

    fn remove_listener(&mut self, id: ListenerId) -> bool {
        self.inner.remove_listener(id)
    }

    fn dial(
        &mut self,
        address: Multiaddr,
        opts: DialOpts,
    ) -> Result<Self::Dial, TransportError<io::Error>> {
        self.inner.dial(address, opts)
    }

    fn poll(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<TransportEvent<Self::ListenerUpgrade, io::Error>> {
        let this = &mut *self;
        let waiting = &mut this.waiting;
        Pin::new(&mut this.inner).poll(cx).map(|event| {
            let ended = match &event {
                TransportEvent::Incoming { send_back_addr, .. } => {
                    Some(waiting.add(send_back_addr))
                }
                _ => None,
            };
            event.map_upgrade(|upgrade| match ended {
                Some(ended) => bounded(upgrade, ended),
                None => upgrade,
            })
        })
    }
}

/// Wraps a handshake so that it fails when it is aborted.
fn bounded<O: Send + 'static>(
    upgrade: impl Future<Output = io::Result<O>> + Send + Unpin + 'static,
    ended: oneshot::Receiver<()>,
) -> BoxFuture<'static, io::Result<O>> {
    async move {
        match select(upgrade, ended).await {
            Either::Left((outcome, _)) => outcome,
            Either::Right((Ok(()), _)) => {
                let what = format!(
                    "handshake evicted by a newer connection: the limit of {MAX_PENDING_INCOMING} pending handshakes is reached"
                );
                Err(io::Error::new(io::ErrorKind::ConnectionAborted, what))
            }
            // The transport was dropped, so no abort can follow.
            Either::Right((Err(_), upgrade)) => upgrade.await,
        }
    }
    .boxed()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn from(n: u8) -> Multiaddr {
        format!("/ip4/192.0.2.{n}/tcp/1").parse().unwrap()
    }

    #[tokio::test]
    async fn oldest_handshake_of_the_busiest_address_is_aborted() {
        let mut waiting = Waiting::default();
        let mut honest = waiting.add(&from(1));
        let mut silent: VecDeque<_> = (1..MAX_PENDING_INCOMING)
            .map(|_| waiting.add(&from(2)))
            .collect();
        for _ in 0..1_000 {
            silent.push_back(waiting.add(&from(2)));
            let oldest = silent.pop_front().unwrap();
            assert_eq!(oldest.await, Ok(()));
            assert!(
                honest.try_recv().is_err(),
                "it is not the honest one that goes"
            );
        }
        assert_eq!(waiting.0.len(), MAX_PENDING_INCOMING);
        // Those that are done take no room.
        drop(silent);
        waiting.add(&from(3));
        assert!(waiting.0.len() <= 2);
    }

    #[tokio::test]
    async fn aborted_handshake_reports_why_and_others_continue() {
        let (end, ended) = oneshot::channel();
        end.send(()).unwrap();
        let error = bounded(futures::future::pending::<io::Result<()>>(), ended)
            .await
            .unwrap_err();
        assert!(
            error.to_string().contains("64 pending handshakes"),
            "{error}"
        );
        let (end, ended) = oneshot::channel();
        drop(end);
        assert!(
            bounded(futures::future::ready(Ok::<_, io::Error>(1)), ended)
                .await
                .is_ok()
        );
    }
}
