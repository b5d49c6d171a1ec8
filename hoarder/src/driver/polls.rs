//! Streams of `/kvdb/access/1`. Each side sends one message and closes its half.

use bytes::Bytes;
use futures::{AsyncReadExt as _, AsyncWriteExt as _};
use hoarder_proto::internal::{Request, Response};
use hoarder_proto::replicas::{MAX_POLL_BYTES, MAX_STANDING_BYTES, POLL_TIMEOUT, PROTOCOL};
use kvdb::{Node, PeerId, Stream};
use tokio::time::timeout;

/// Asks a member for this node's standing; `None` if it does not respond.
pub(crate) async fn poll(node: &Node, member: PeerId, poll: &Request) -> Option<Response> {
    let exchange = async {
        let mut stream = node.streams()?.open_passive(member, PROTOCOL).await.ok()?;
        write(&mut stream, &poll.encode()).await?;
        Response::decode(&read(&mut stream, MAX_STANDING_BYTES).await?).ok()
    };
    timeout(POLL_TIMEOUT, exchange).await.ok()?
}

/// Responds to one poll; `None` if it is invalid or interrupted.
pub(crate) async fn respond<F: Future<Output = Option<Response>>>(
    mut stream: Stream,
    handler: impl FnOnce(Request) -> F,
) -> Option<()> {
    let exchange = async {
        let poll = Request::decode(&read(&mut stream, MAX_POLL_BYTES).await?).ok()?;
        write(&mut stream, &handler(poll).await?.encode()).await
    };
    timeout(POLL_TIMEOUT, exchange).await.ok()?
}

async fn read(stream: &mut Stream, limit: u64) -> Option<Bytes> {
    let mut bytes = Vec::new();
    stream.take(limit).read_to_end(&mut bytes).await.ok()?;
    Some(bytes.into())
}

async fn write(stream: &mut Stream, bytes: &[u8]) -> Option<()> {
    stream.write_all(bytes).await.ok()?;
    stream.close().await.ok()
}
