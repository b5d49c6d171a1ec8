//! The Protocol Buffers that a client's member and a decider exchange, each in a length-prefixed frame.

use bytes::{Bytes, BytesMut};
use futures::{Stream, StreamExt as _};
use kvdb::{Expiry, Key, RequestId};
use prost::{Message, Oneof};
use tokio::sync::mpsc;
use tokio_util::codec::LengthDelimitedCodec;
use tokio_util::compat::FuturesAsyncReadCompatExt as _;

use super::pending_job::Offer;
use crate::redis::job::{Job, Output, Statement};
use crate::redis::limits::MAX_REPLY_BYTES;
use crate::redis::parse::parse;
use crate::redis::reply::{Protocol, Reply};
use crate::redis::table::{Kind, look_up};
use crate::service::Voucher;
use crate::service::workspace::Version;

pub(super) const PROTOCOL: &str = "/kvdb/fleet-redis/1";

#[derive(Message)]
pub(super) struct Frame {
    /// Unique on its stream.
    #[prost(uint64, tag = "1")]
    pub(super) job: u64,
    #[prost(oneof = "Body", tags = "2, 3, 4, 5, 6, 7")]
    pub(super) body: Option<Body>,
}

#[derive(Oneof)]
pub(super) enum Body {
    #[prost(message, tag = "2")]
    Submit(Submit),
    #[prost(message, tag = "3")]
    Offer(Offered),
    #[prost(bool, tag = "4")]
    Accept(bool),
    #[prost(message, tag = "5")]
    Committed(()),
    #[prost(message, tag = "6")]
    Declined(()),
    /// A problem document.
    #[prost(bytes, tag = "7")]
    Failed(Vec<u8>),
}

#[derive(Message)]
pub(super) struct Submit {
    #[prost(oneof = "Voucher", tags = "1, 2, 3")]
    pub(super) voucher: Option<Voucher>,
    #[prost(string, tag = "4")]
    pub(super) database: String,
    /// The sender's quota for the database.
    #[prost(uint64, optional, tag = "5")]
    pub(super) quota: Option<u64>,
    #[prost(message, repeated, tag = "6")]
    commands: Vec<Words>,
    #[prost(message, repeated, tag = "7")]
    watched: Vec<Watched>,
    #[prost(bool, tag = "8")]
    is_guarded: bool,
    #[prost(bool, tag = "9")]
    is_resp3: bool,
    /// The token's name, since a voucher does not identify a token of the sender's configuration.
    #[prost(string, optional, tag = "10")]
    token: Option<String>,
}

#[derive(Message)]
struct Words(#[prost(bytes = "bytes", repeated, tag = "1")] Vec<Bytes>);

#[derive(Message)]
struct Watched {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(string, optional, tag = "2")]
    dot: Option<String>,
    #[prost(uint64, optional, tag = "3")]
    expiry: Option<u64>,
}

#[derive(Message)]
pub(super) struct Offered {
    #[prost(bytes, optional, tag = "1")]
    request: Option<Vec<u8>>,
    #[prost(message, repeated, tag = "2")]
    replies: Vec<Encoded>,
    #[prost(bool, tag = "3")]
    is_stale: bool,
}

/// A reply in the client's protocol, and its status for metrics.
#[derive(Message)]
struct Encoded(
    #[prost(bytes = "bytes", tag = "1")] Bytes,
    #[prost(uint32, tag = "2")] u32,
);

impl Frame {
    pub(super) fn new(job: u64, body: Body) -> Self {
        Self {
            job,
            body: Some(body),
        }
    }
}

impl Submit {
    pub(super) fn new(
        job: &Job,
        voucher: Option<Voucher>,
        database: String,
        quota: Option<u64>,
    ) -> Self {
        let watched = job.watched.iter().map(|(key, version)| {
            let (dot, expiry) = match version {
                Version::Absent => (None, None),
                Version::Present(dot, expiry) => {
                    (Some(dot.to_string()), expiry.map(Expiry::unix_ms))
                }
            };
            Watched {
                key: key.as_str().into(),
                dot,
                expiry,
            }
        });
        Self {
            voucher,
            database,
            quota,
            commands: job
                .statements
                .iter()
                .map(|statement| Words(statement.words.clone()))
                .collect(),
            watched: watched.collect(),
            is_guarded: job.is_guarded,
            token: job.token.clone(),
            is_resp3: job.protocol == Protocol::Resp3,
        }
    }

    /// `None` if this build cannot run it.
    pub(super) fn into_job(self) -> Option<Job> {
        let statements = self.commands.into_iter().map(|Words(words)| {
            let spec = look_up(&words).ok()?;
            let (Kind::Read(data) | Kind::Write(data)) = spec.kind else {
                return None;
            };
            let command = parse(spec.name, data, words.get(1..)?).ok()?;
            Some(Statement { command, words })
        });
        let watched = self.watched.into_iter().map(|watched| {
            let version = match watched.dot {
                None => Version::Absent,
                Some(dot) => Version::Present(
                    dot.parse().ok()?,
                    watched.expiry.and_then(Expiry::at_unix_ms),
                ),
            };
            Some((Key::from_normal(watched.key.as_bytes()).ok()?, version))
        });
        Some(Job {
            statements: statements.collect::<Option<_>>()?,
            watched: watched.collect::<Option<_>>()?,
            is_guarded: self.is_guarded,
            token: self.token,
            protocol: if self.is_resp3 {
                Protocol::Resp3
            } else {
                Protocol::Resp2
            },
        })
    }
}

impl Offered {
    pub(super) fn new(offer: &Offer, protocol: Protocol) -> Self {
        let encode = |reply: &Reply| {
            let mut bytes = BytesMut::new();
            reply.write(protocol, &mut bytes);
            Encoded(bytes.freeze(), reply.status().into())
        };
        Self {
            request: offer.request.map(|RequestId(bytes)| bytes.into()),
            replies: offer.output.replies.iter().map(encode).collect(),
            is_stale: offer.output.is_stale,
        }
    }

    pub(super) fn into_offer(self) -> Option<Offer> {
        let decode = |Encoded(bytes, status)| Some(Reply::Encoded(bytes, status.try_into().ok()?));
        Some(Offer {
            request: self
                .request
                .map(|bytes| bytes.try_into().map(RequestId))
                .transpose()
                .ok()?,
            output: Output {
                replies: self
                    .replies
                    .into_iter()
                    .map(decode)
                    .collect::<Option<_>>()?,
                is_stale: self.is_stale,
            },
        })
    }
}

/// The incoming frames, and the task that sends the outgoing ones. Either ends when the stream fails.
pub(super) fn exchange(
    stream: kvdb::net::Stream,
    mut outgoing: mpsc::Receiver<Frame>,
) -> (impl Stream<Item = Frame> + Unpin, impl Future<Output = ()>) {
    let framed = LengthDelimitedCodec::builder()
        .max_frame_length(2 * MAX_REPLY_BYTES)
        .new_framed(stream.compat());
    let (sink, incoming) = framed.split::<Bytes>();
    // Decoding from a slice copies, so that a small value does not keep the read buffer alive.
    let incoming = incoming.scan((), |(), bytes| {
        std::future::ready(bytes.ok().and_then(|bytes| Frame::decode(&bytes[..]).ok()))
    });
    let outgoing = futures::stream::poll_fn(move |context| outgoing.poll_recv(context));
    let sending = outgoing
        .map(|frame| Ok(frame.encode_to_vec().into()))
        .forward(sink);
    (incoming, async { drop(sending.await) })
}
