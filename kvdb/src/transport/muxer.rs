//! Runs a stream multiplexer outside its connection's task.
//!
//! libp2p drives the multiplexer from the connection's task, which polls every protocol handler and
//! rebuilds the protocol list on each wakeup. Here, data on open streams does not wake that task.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures::channel::mpsc;
use futures::future::{AbortHandle, BoxFuture};
use futures::{FutureExt as _, StreamExt as _};
use libp2p::PeerId;
use libp2p::core::muxing::{StreamMuxer, StreamMuxerBox, StreamMuxerEvent, StreamMuxerExt as _};
use tokio::sync::oneshot;

use super::EventLoop;
use super::substreams::{Substream, Substreams};

/// A handle to a multiplexer that runs in another task. It does not forward address changes, so the multiplexer's address must never
/// change. Dropping the handle drops the connection.
pub(super) struct SpawnedMuxer {
    task: Task,
    inbound: mpsc::Receiver<Substream>,
    outbound: mpsc::UnboundedReceiver<Substream>,
    /// Asks for one outbound stream at a time. Closing the channel closes the connection.
    requests: mpsc::UnboundedSender<()>,
    requested: bool,
}

enum Task {
    /// Not started until the first poll, so that nothing is read from a connection before the swarm has admitted it.
    New(BoxFuture<'static, io::Result<()>>, PeerId, EventLoop),
    Running(oneshot::Receiver<io::Result<()>>, AbortHandle),
    Ended,
}

impl SpawnedMuxer {
    pub(super) fn new(muxer: StreamMuxerBox, peer: PeerId, event_loop: EventLoop) -> Self {
        let (accepted, inbound) = mpsc::channel(0);
        let (opened, outbound) = mpsc::unbounded();
        let (requests, requested) = mpsc::unbounded();
        Self {
            task: Task::New(
                run(muxer, accepted, opened, requested).boxed(),
                peer,
                event_loop,
            ),
            inbound,
            outbound,
            requests,
            requested: false,
        }
    }

    fn poll_task(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let (mut task, abort) = match std::mem::replace(&mut self.task, Task::Ended) {
            Task::New(future, peer, event_loop) => {
                let (report, ended) = oneshot::channel();
                (
                    ended,
                    event_loop.serve(peer, future.map(|result| drop(report.send(result)))),
                )
            }
            Task::Running(task, abort) => (task, abort),
            Task::Ended => return Poll::Ready(Ok(())),
        };
        let ended = task.poll_unpin(cx).map_err(io::Error::other)?;
        if ended.is_pending() {
            self.task = Task::Running(task, abort);
        }
        ended
    }

    /// Pending for as long as the connection is open.
    fn poll_failure<T>(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<T>> {
        ready!(self.poll_task(cx))?;
        Poll::Ready(Err(io::ErrorKind::NotConnected.into()))
    }
}

async fn run(
    mut muxer: StreamMuxerBox,
    mut accepted: mpsc::Sender<Substream>,
    opened: mpsc::UnboundedSender<Substream>,
    mut requests: mpsc::UnboundedReceiver<()>,
) -> io::Result<()> {
    let mut opening = false;
    let mut streams = Substreams::default();
    let serve = poll_fn(|cx| {
        loop {
            while let Poll::Ready(request) = requests.poll_next_unpin(cx) {
                if request.is_none() {
                    return Poll::Ready(io::Result::Ok(()));
                }
                opening = true;
            }
            if opening && let Poll::Ready(stream) = muxer.poll_outbound_unpin(cx)? {
                opening = false;
                drop(opened.unbounded_send(streams.track(stream)));
            }
            // Both branches poll the multiplexer, which also transfers the data of open streams.
            if accepted.poll_ready(cx).is_ready() {
                let stream = ready!(muxer.poll_inbound_unpin(cx))?;
                drop(accepted.start_send(streams.track(stream)));
            } else {
                ready!(muxer.poll_unpin(cx))?;
            }
        }
    });
    serve.await?;
    // Fail the streams first, because closing can take long on a dead link.
    drop(streams);
    muxer.close().await
}

impl StreamMuxer for SpawnedMuxer {
    type Substream = Substream;
    type Error = io::Error;

    fn poll_inbound(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<Substream>> {
        match self.inbound.poll_next_unpin(cx) {
            Poll::Ready(Some(stream)) => Poll::Ready(Ok(stream)),
            _ => self.poll_failure(cx),
        }
    }

    fn poll_outbound(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<Substream>> {
        if let Poll::Ready(Some(stream)) = self.outbound.poll_next_unpin(cx) {
            self.requested = false;
            return Poll::Ready(Ok(stream));
        }
        if !self.requested {
            self.requested = self.requests.unbounded_send(()).is_ok();
        }
        self.poll_failure(cx)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.requests.close_channel();
        self.poll_task(cx)
    }

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<StreamMuxerEvent>> {
        self.poll_failure(cx)
    }
}

impl Drop for SpawnedMuxer {
    fn drop(&mut self) {
        if let Task::Running(_, task) = &self.task {
            task.abort();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::{AsyncReadExt as _, AsyncWriteExt as _};
    use libp2p::core::upgrade::{InboundConnectionUpgrade as _, OutboundConnectionUpgrade as _};
    use libp2p::{tcp, yamux};
    use tokio::net::{TcpListener, TcpStream};
    use tokio::time::timeout;

    use super::*;
    use crate::transport::coalescing::Yamux;

    const TIMEOUT: Duration = Duration::from_secs(30);

    async fn pair() -> [SpawnedMuxer; 2] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).await;
        let (server, _) = listener.accept().await.unwrap();
        let [client, server] = [client.unwrap(), server].map(tcp::tokio::TcpStream);
        let client = Yamux(yamux::Config::default())
            .upgrade_outbound(client, "")
            .await;
        let server = Yamux(yamux::Config::default())
            .upgrade_inbound(server, "")
            .await;
        [client, server].map(|muxer| {
            SpawnedMuxer::new(
                StreamMuxerBox::new(muxer.unwrap()),
                PeerId::random(),
                EventLoop::start(),
            )
        })
    }

    async fn open(muxer: &mut SpawnedMuxer, byte: u8) -> Substream {
        let mut stream = poll_fn(|cx| muxer.poll_outbound_unpin(cx)).await.unwrap();
        stream.write_all(&[byte]).await.unwrap();
        stream
    }

    async fn accept(muxer: &mut SpawnedMuxer) -> io::Result<Substream> {
        let accepted = poll_fn(|cx| muxer.poll_inbound_unpin(cx));
        timeout(TIMEOUT, accepted).await.unwrap()
    }

    async fn read(stream: &mut Substream) -> u8 {
        let mut byte = [0];
        let read = timeout(TIMEOUT, stream.read_exact(&mut byte));
        read.await.unwrap().unwrap();
        byte[0]
    }

    #[tokio::test]
    async fn data_flows_while_other_streams_wait_to_be_accepted() {
        let [mut client, mut server] = pair().await;
        let mut streams = vec![open(&mut client, 0).await];
        let mut first = accept(&mut server).await.unwrap();
        for byte in 1..5 {
            streams.push(open(&mut client, byte).await);
        }
        streams[0].write_all(&[9]).await.unwrap();
        assert_eq!([read(&mut first).await, read(&mut first).await], [0, 9]);
        for byte in 1..5 {
            assert_eq!(read(&mut accept(&mut server).await.unwrap()).await, byte);
        }
    }

    #[tokio::test]
    async fn closing_wakes_the_local_readers_and_writers() {
        let [mut client, _server] = pair().await;
        let (mut reader, mut writer) = open(&mut client, 0).await.split();
        let calls = [
            tokio::spawn(async move { reader.read_exact(&mut [0]).await }),
            tokio::spawn(async move { writer.write_all(&vec![0; 1 << 20]).await }),
        ];
        tokio::task::yield_now().await;
        client.close().await.unwrap();
        for call in calls {
            assert!(timeout(TIMEOUT, call).await.unwrap().unwrap().is_err());
        }
    }

    #[tokio::test]
    async fn closing_or_dropping_ends_the_connection_despite_open_streams() {
        for graceful in [true, false] {
            let [mut client, mut server] = pair().await;
            let _streams = (open(&mut client, 0).await, accept(&mut server).await);
            if graceful {
                timeout(TIMEOUT, client.close()).await.unwrap().unwrap();
            } else {
                drop(client);
            }
            assert!(accept(&mut server).await.is_err());
            assert!(poll_fn(|cx| server.poll_outbound_unpin(cx)).await.is_err());
        }
    }
}
