//! Builds the libp2p transport: TCP, QUIC, HTTP tunnels and relay circuits, with encryption, multiplexing and name resolution.

use std::sync::Arc;
use std::time::Duration;

use futures::{AsyncRead, AsyncWrite};
use kvdb_proto::discovery::limits::{MAX_STREAMS, UNACKNOWLEDGED_TIMEOUT};
use kvdb_proto::replication::internal::MAX_IDLE_PING_INTERVAL;
use kvdb_proto::replication::limits::HANDSHAKE_TIMEOUT;
use libp2p::core::muxing::StreamMuxerBox;
use libp2p::core::transport::Boxed;
use libp2p::core::transport::timeout::TransportTimeout;
use libp2p::core::upgrade;
use libp2p::identity::Keypair;
use libp2p::{PeerId, Transport as _, noise, pnet, quic, relay, tcp, yamux};

use super::EventLoop;
use super::coalescing::Yamux;
use super::detour::Detour;
use super::endpoint::with_timeouts;
use super::errors::{handshake_failed, socket_failed};
use super::fallback::Fallback;
use super::handshakes::Handshakes;
use super::muxer::SpawnedMuxer;
use super::names::Resolving;
use super::options::{DialOptions, NetworkKey};
use super::ping::MAX_EDGE_SILENCE;
use super::tunnels::{self, Route, Tunnels};

/// QUIC's receive window per stream.
const STREAM_WINDOW_BYTES: u32 = 512 << 10;
/// The number of unread streams that QUIC's connection window can absorb without blocking other streams: a member's 512 forwarded reads,
/// plus a margin.
const STALLED_STREAMS: u32 = 640;

/// The keep-alive interval. It exceeds an edge replica's ping interval, so that its idle connections carry only pings.
pub(super) const KEEPALIVE: Duration = Duration::from_secs(30);
/// The keep-alive interval of a standalone node. QUIC uses the shorter idle timeout of the two ends, and that end sends the keep-alives.
const STANDALONE_KEEPALIVE: Duration = MAX_IDLE_PING_INTERVAL.saturating_add(KEEPALIVE);
/// The minimum keep-alive time for TCP, over which an edge replica with a send interval stays silent for longer.
const TCP_KEEPALIVE: Duration = MAX_EDGE_SILENCE.saturating_add(Duration::from_secs(5));

type Stack = Boxed<(PeerId, StreamMuxerBox)>;

pub(super) fn build(
    identity: &Keypair,
    key: Option<NetworkKey>,
    dial: DialOptions,
    is_standalone: bool,
    circuits: relay::client::Transport,
    event_loop: &EventLoop,
) -> Result<Stack, String> {
    let noise = noise::Config::new(identity).map_err(|error| error.to_string())?;
    let tcp = tcp::tokio::Transport::new(tcp::Config::default().nodelay(true));
    let keepalive = if is_standalone {
        STANDALONE_KEEPALIVE
    } else {
        KEEPALIVE
    };
    let tcp = tcp.map(move |socket, _| with_timeouts(socket, keepalive.max(TCP_KEEPALIVE)));
    // The connect timeout expires before the handshake timeout, so a handshake timeout implies that the host was reached.
    let tcp = TransportTimeout::with_outgoing_timeout(tcp, HANDSHAKE_TIMEOUT * 4 / 5)
        .map_err(|error| socket_failed(&error));
    if key.is_some() {
        tracing::info!("a network key is set: TCP only, QUIC is off");
    }
    let mut direct = private(tcp.boxed(), key, &noise, HANDSHAKE_TIMEOUT, event_loop);
    let tunnels = |dial: &Arc<DialOptions>, route| {
        let sockets = Tunnels::new(Arc::clone(dial), route).boxed();
        let timeout = tunnels::DIAL_TIMEOUT + HANDSHAKE_TIMEOUT;
        private(sockets, key, &noise, timeout, event_loop)
    };
    let first = Arc::new(dial.first_choice());
    let proxied = tunnels(&first, Route::Proxy(Arc::default()));
    let unproxied = tunnels(&first, Route::Direct);
    let http = Fallback::new(first, proxied, unproxied).boxed();
    if key.is_none() {
        let mut config = quic::Config::new(identity);
        if is_standalone {
            // MTU probes cost 11 kB per connection, and a returning peer gets several connections. Larger packets would save only 1 %.
            config = config.disable_path_mtu_discovery();
        }
        config.max_concurrent_stream_limit = MAX_STREAMS.into();
        config.keep_alive_interval = keepalive;
        let idle_timeout = (keepalive + UNACKNOWLEDGED_TIMEOUT).as_millis();
        config.max_idle_timeout = idle_timeout.try_into().unwrap_or(u32::MAX);
        config.max_stream_data = STREAM_WINDOW_BYTES;
        config.max_connection_data = STALLED_STREAMS * STREAM_WINDOW_BYTES;
        let quic = quic::tokio::Transport::new(config)
            .map(|(peer, connection), _| (peer, StreamMuxerBox::new(connection)));
        direct = either(quic.boxed(), direct);
    }
    // Tunnels come before name resolution, because a proxy and TLS need the name.
    let mut direct = either(http, Resolving::new(direct).boxed());
    if dial.proxy.as_ref().is_some_and(|it| it.is_last_resort) {
        let options = Arc::new(dial);
        let proxied = tunnels(&options, Route::Proxy(Arc::default()));
        let detour = Detour {
            options,
            direct,
            proxied,
        };
        direct = detour.boxed();
    }
    // Both legs of a circuit are direct connections, so the network key covers it.
    let circuits = secure(circuits.boxed(), &noise, HANDSHAKE_TIMEOUT, event_loop);
    let all = either(circuits, direct);
    Ok(Handshakes::new(all).boxed())
}

/// As [`secure`], inside the encryption of the network key if there is one.
fn private<S>(
    sockets: Boxed<S>,
    key: Option<NetworkKey>,
    noise: &noise::Config,
    dial_timeout: Duration,
    event_loop: &EventLoop,
) -> Stack
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let stack = match key {
        Some(key) => {
            let config = pnet::PnetConfig::new(pnet::PreSharedKey::new(key.bytes()));
            let sockets = sockets.and_then(move |socket, _| config.handshake(socket));
            secure(sockets.boxed(), noise, dial_timeout, event_loop)
        }
        None => secure(sockets, noise, dial_timeout, event_loop),
    };
    stack.map_err(handshake_failed).boxed()
}

fn secure<S>(
    sockets: Boxed<S>,
    noise: &noise::Config,
    dial_timeout: Duration,
    event_loop: &EventLoop,
) -> Stack
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let mut yamux = yamux::Config::default();
    yamux.set_max_num_streams(MAX_STREAMS.into());
    let event_loop = event_loop.clone();
    sockets
        .upgrade(upgrade::Version::V1)
        .authenticate(noise.clone())
        .multiplex(Yamux(yamux))
        .inbound_timeout(HANDSHAKE_TIMEOUT)
        .outbound_timeout(dial_timeout)
        .map(move |(peer, muxer), _| {
            let muxer = SpawnedMuxer::new(StreamMuxerBox::new(muxer), peer, event_loop);
            (peer, StreamMuxerBox::new(muxer))
        })
        .boxed()
}

fn either(first: Stack, second: Stack) -> Stack {
    let both = first.or_transport(second);
    both.map(|either, _| either.into_inner()).boxed()
}
