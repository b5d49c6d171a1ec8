//! Replication limits: bounds on the memory, traffic and time that a peer can consume.

use std::time::Duration;

use crdt::limits::MAX_BLOCK_BYTES;

/// Maximum size of a sync frame, excluding its length prefix: the largest block plus its envelope.
pub const MAX_FRAME_BYTES: usize = MAX_BLOCK_BYTES + (64 << 10);
/// Blocks of up to this many bytes share a frame; a larger block, or an edge replica's rebase, has its own.
pub const BLOCKS_FRAME_BYTES: usize = 64 << 10;
/// Most blocks in one frame.
pub const MAX_FRAME_BLOCKS: usize = 4_096;
/// Most version vector entries in one frame; longer lists are sent in parts.
pub const MAX_FRAME_ENTRIES: usize = 2_048;
/// Maximum unknown writers retained from a peer's version vector. The excess only sets an overflow flag.
pub const MAX_STRANGE_ENTRIES: usize = 4_096;
/// Burst limit for new writers per peer, across all databases. The excess is deferred.
pub const NEW_WRITERS_PER_PEER: u64 = 8_192;
/// Sustained rate of new writers per peer.
pub const NEW_WRITERS_PER_PEER_PER_SECOND: u64 = 4;
/// Burst limit for new writers from all unconfigured peers combined, since identities are free to create.
pub const NEW_WRITERS: u64 = 32_768;
/// Sustained rate of new writers from those peers combined.
pub const NEW_WRITERS_PER_SECOND: u64 = 8;
/// Maximum admitted writers whose first block is in flight to the engine.
pub const MAX_WRITERS_LET_IN: usize = 16_384;
/// Per-peer burst limit for blocks with missing dependencies, in bytes. Beyond it, credit is delayed.
pub const UNREADY_BYTES_PER_PEER: u64 = 1 << 20;
/// Refill rate for [`UNREADY_BYTES_PER_PEER`].
pub const UNREADY_BYTES_PER_PEER_PER_SECOND: u64 = 64 << 10;
/// As `UNREADY_BYTES_PER_PEER`, for all peers combined.
pub const UNREADY_BYTES: u64 = 4 << 20;
/// Refill rate for [`UNREADY_BYTES`].
pub const UNREADY_BYTES_PER_SECOND: u64 = 512 << 10;
/// Maximum delay in returning credit.
pub const MAX_CREDIT_DELAY: Duration = Duration::from_secs(10);
/// Per-peer gossip burst limit, in units of one announcement. Beyond it, reading from the peer is throttled.
pub const GOSSIP_COST_PER_PEER: u64 = 500;
/// Refill rate for [`GOSSIP_COST_PER_PEER`].
pub const GOSSIP_COST_PER_PEER_PER_SECOND: u64 = 1_000;
/// Gossip burst limit for all peers combined. Excess messages are ignored and recovered by sync.
pub const GOSSIP_COST: u64 = 2_000;
/// Refill rate for [`GOSSIP_COST`].
pub const GOSSIP_COST_PER_SECOND: u64 = 2_000;
/// Cost of a gossiped block, in announcements.
pub const GOSSIP_BLOCK_COST: u64 = 5;
/// Maximum gossip rate-limit debt per peer. Further messages are ignored and recovered by sync.
pub const MAX_GOSSIP_AHEAD: Duration = Duration::from_secs(1);
/// Longest single pause in reading a peer's gossip. Outgoing messages also wait, and would time out after one second.
pub const MAX_GOSSIP_PAUSE: Duration = Duration::from_millis(500);
/// Maximum messages in one gossip frame. kvdb itself sends one message per frame.
pub const MAX_GOSSIP_FRAME_MESSAGES: usize = 4;
/// Bytes of blocks that one session hands to the engine at a time, or one larger block.
pub const DELIVERY_BYTES: u64 = 64 << 10;
/// Longest text of an error frame, in bytes.
pub const MAX_ERROR_TEXT_BYTES: usize = 512;
/// Bytes of blocks in flight for one database to one peer, before the receiver has merged some.
pub const SYNC_CREDIT_BYTES: u64 = 256 << 10;
/// Most credit that a peer may grant for one database.
pub const MAX_SYNC_CREDIT_BYTES: u64 = 16 << 20;
/// Per-peer limit on the bytes of frames queued for writing. Above it, the node stops reading the log for that peer.
pub const PEER_QUEUE_BYTES: usize = 512 << 10;
/// Per-peer limit on the bytes of received blocks that wait to be merged, across all databases. Above it, the node stops reading from that
/// peer.
pub const PEER_UNMERGED_BYTES: usize = 8 << 20;
/// Maximum databases tracked per peer that are not open locally. The excess only sets an overflow flag.
pub const MAX_STRANGE_DATABASES: usize = 4_096;
/// Maximum topics per peer. Gossip fails beyond it, so it exceeds the limit on open databases.
pub const MAX_SUBSCRIPTIONS: usize = 4_096;
/// Maximum gossipsub peers per database that also get a live feed, on which sync pushes each new block immediately.
pub const MAX_FEEDS_PER_DATABASE: usize = 8;
/// Maximum offline peers whose progress is tracked per database.
pub const MAX_KNOWN_HOLDERS: usize = 64;
/// Maximum dropped databases tracked for notifying peers that offer them.
pub const MAX_DROPPED_DATABASES: usize = 4_096;
/// Maximum point lookups to find the first log revision that a peer lacks. If more writers have gaps, the log is read from its start.
pub const MAX_START_LOOKUPS: usize = 1_024;

/// Blocks up to this size are published whole by gossip.
pub const MAX_GOSSIP_BLOCK_BYTES: usize = 32 << 10;
/// Maximum size of a gossip message: the largest published block plus its envelope.
pub const MAX_GOSSIP_MESSAGE_BYTES: usize = MAX_GOSSIP_BLOCK_BYTES + 1_024;
/// Blocks that one database publishes by gossip each second; above it they are only announced.
pub const GOSSIP_BLOCKS_PER_SECOND: u64 = 50;
/// Bytes of blocks that one database publishes by gossip each second.
pub const GOSSIP_BYTES_PER_SECOND: u64 = 1 << 20;
/// Shortest time between two announcements of one database.
pub const MIN_ANNOUNCE_GAP: Duration = Duration::from_millis(200);
#[doc(hidden)]
pub const RELAY_ANNOUNCE_GAP: Duration = Duration::from_secs(1);
/// Publishers of announcements that are remembered per database.
pub const MAX_PUBLISHERS_PER_DATABASE: usize = 1_024;
/// Boot ids remembered per publisher, so that replayed announcements from its earlier runs are recognized as stale.
pub const MAX_BOOTS_PER_PUBLISHER: usize = 4;
/// The longest announcement interval of an idle database, as a multiple of the rebroadcast interval and capped at [`MAX_SYNC_GAP`]. Outside
/// a fleet, the result is multiplied by a quarter of the number of subscribers.
pub const MAX_ANNOUNCE_INTERVALS: u32 = 30;
/// Advertised intervals of silence before resyncing and reconnecting to a subscriber. With jitter, one lost announcement can
/// cause a gap of 4.3 intervals.
pub const DEAF_AFTER_INTERVALS: u32 = 5;
/// Largest gossip frame, of messages or of control data. One frame may carry more than one message.
pub const GOSSIP_FRAME_BYTES: usize = 1 << 20;

/// Shortest time between two exchanges of version vectors with one peer about one database.
pub const MIN_SYNC_GAP: Duration = Duration::from_millis(500);
/// Anti-entropy requests per second, per peer and database. Each may cost a full version vector.
pub const MAX_QUESTIONS_PER_SECOND: u32 = 20;
/// Sessions that a peer may start per database and second. Each costs a full version vector and at
/// least one request.
pub const MAX_SESSIONS_PER_SECOND: u32 = 4;
/// Minimum time between full log scans for a peer that lacks compacted blocks.
pub const BELOW_FLOOR_READ_INTERVAL: Duration = Duration::from_secs(5);
/// Longest backoff between anti-entropy rounds that make no progress. Also the time between the rounds of equal copies in a small group.
pub const MAX_SYNC_GAP: Duration = Duration::from_secs(600);

/// A partly received frame must be complete, or have grown by another 16 KiB, within this time.
pub const FRAME_TIMEOUT: Duration = Duration::from_secs(30);
/// A peer that accepts no byte of a queued frame for this long is disconnected, unless its link shows progress on a slow transfer.
pub const WRITE_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for the peer's `Hello` on a new stream.
pub const HELLO_TIMEOUT: Duration = Duration::from_secs(20);
/// A connection must be encrypted, authenticated and multiplexed within this time.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Connections per peer: two, so that simultaneous dials do not kill each other.
pub const MAX_CONNECTIONS_PER_PEER: u32 = 2;
/// Maximum connections in total; bootstrap peers are exempt.
pub const MAX_CONNECTIONS: u32 = 512;
/// Connected guests. Beyond it, the oldest is evicted.
pub const MAX_GUESTS: usize = 32;
/// How long a guest may stay connected.
pub const GUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a guest may stay connected while an exchange is in progress.
pub const PIN_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum pending inbound handshakes. Beyond it, the oldest from the address with the most is evicted.
pub const MAX_PENDING_INCOMING: usize = 64;
/// Connections being dialled at once.
pub const MAX_PENDING_OUTGOING: u32 = 64;
/// Longest backoff before a bootstrap peer is redialled. The backoff doubles, starting at [`MIN_REDIAL`].
pub const MAX_REDIAL: Duration = Duration::from_secs(30);
/// Initial backoff before a bootstrap peer is redialled.
pub const MIN_REDIAL: Duration = Duration::from_secs(1);
/// A connection that closes sooner was probably rejected.
pub(crate) const SHORT_CONNECTION: Duration = Duration::from_millis(500);
/// A connection or stream that has lasted this long counts as stable. When a stable stream ends, the next is opened without backoff.
pub const STABLE_CONNECTION: Duration = Duration::from_secs(30);
/// How long a peer's streams are refused after it broke the protocol, doubling each time.
pub const MIN_PENALTY: Duration = Duration::from_secs(5);
/// Longest refusal of a peer that broke the protocol.
pub const MAX_PENALTY: Duration = Duration::from_secs(600);
/// Peers whose misbehaviour is remembered.
pub const MAX_REMEMBERED_PEERS: usize = 1_024;
/// Addresses kept per peer.
pub const MAX_PEER_ADDRESSES: usize = 16;
/// Maximum bootstrap addresses, listen addresses and allow-list entries; the limit applies to each list separately.
pub const MAX_CONFIGURED_ADDRESSES: usize = 1_024;
/// Maximum mDNS addresses to dial while they are advertised.
pub const MAX_FOUND_ADDRESSES: usize = 64;
/// Shortest and longest rebroadcast interval.
pub const REBROADCAST_INTERVAL: (Duration, Duration) =
    (Duration::from_millis(100), Duration::from_secs(3_600));
/// Send queue limit per peer, in bytes. A peer that lets its queue exceed this is disconnected.
pub const WRITE_QUEUE_BYTES: usize = 32 << 20;
/// Send queue limit for all peers combined. Beyond it, the peer with the largest backlog is disconnected.
pub const ALL_WRITE_QUEUES_BYTES: usize = 256 << 20;
/// How long a stream must be quiet before an anti-entropy round requests missing blocks, which may still be in flight until then.
pub const SYNC_QUIET: Duration = Duration::from_millis(300);
/// Maximum delay of a due anti-entropy round on a busy stream.
pub const MAX_SYNC_DELAY: Duration = Duration::from_secs(10);
/// How long the node with the larger peer id waits for the other node to start a session's first anti-entropy round.
pub const FIRST_QUESTION_WAIT: Duration = Duration::from_secs(5);

/// Time allowed for a closing stream to flush its queue.
pub const FAREWELL: Duration = Duration::from_secs(5);

/// Time allowed for a peer to read its protocol error before it is disconnected.
pub const LAST_WORDS: Duration = Duration::from_millis(500);

/// How long opening a node waits for its listeners' addresses.
pub const LISTEN_WAIT: Duration = Duration::from_secs(2);

/// Maximum gossiped blocks in flight to the engine. The excess is dropped and recovered by sync.
pub const MAX_GOSSIP_DELIVERIES: usize = 256;

/// Maximum snapshot cursor size in bytes: the longest key and a dot.
pub const MAX_PLACE_BYTES: usize = 1_100;
/// Longest head of a snapshot, in bytes.
pub const MAX_SNAPSHOT_HEAD_BYTES: usize = 128;
/// Maximum snapshot chunks that are sent but not yet staged by the receiver; usually 2 MiB in total.
pub const SNAPSHOT_WINDOW_CHUNKS: u64 = 8;
/// Maximum concurrent outgoing snapshots; further peers must retry.
pub const MAX_SNAPSHOTS_SERVED: usize = 2;
/// Maximum views kept for outgoing snapshots, including those of disconnected receivers that may resume.
pub const MAX_SNAPSHOT_VIEWS: usize = 8;
/// How long a snapshot view and the later history are retained for a stalled receiver.
pub const SNAPSHOT_KEEP: Duration = Duration::from_secs(600);
/// Maximum average time per chunk before a receiver is dropped; equivalent to 35 kbit/s.
pub const SNAPSHOT_CHUNK_TIME: Duration = Duration::from_secs(60);
/// Timeout for a stalled sender, and for a stalled receiver that blocks others.
pub const SNAPSHOT_STALL: Duration = Duration::from_secs(60);
/// Time to wait for a disconnected snapshot sender before trying another peer.
pub const SNAPSHOT_PATIENCE: Duration = Duration::from_secs(5);

/// Maximum parts in a range response.
pub const MAX_RANGE_PARTS: usize = 64;
/// Maximum keys read per range response; the remainder needs another request.
pub const MAX_RANGE_KEYS: u64 = 65_536;
/// Maximum concurrent range reads for peers; further peers must retry.
pub const MAX_RANGE_READS: usize = 2;
/// Shortest time between two range requests of one comparison.
pub const RANGE_GAP: Duration = Duration::from_millis(100);
/// Initial retry delay after a version vector mismatch; doubles up to 8 times this value.
pub const RANGE_RETRY: Duration = Duration::from_millis(50);
/// Maximum ranges that one comparison may have queued. A peer whose responses exceed this violates the protocol.
pub const MAX_RANGES_LEFT: usize = 512;
/// Attempts per range before a comparison of changing replicas is abandoned.
pub const MAX_RANGE_TRIES: u32 = 50;
/// Consecutive attempts with unequal, unchanged version vectors before a comparison is abandoned.
pub const MAX_RANGE_STILL: u32 = 6;
/// Timeout for a range response.
pub const RANGE_PATIENCE: Duration = Duration::from_secs(60);
/// Maximum differing keys that a comparison lists; further ones are only counted.
pub const MAX_DIFFERING_KEYS: usize = 1_000;
/// Comparisons with peers that are remembered, those under way included.
pub const MAX_COMPARISONS: usize = 256;
/// Maximum conflicting dots tracked per peer and database.
pub const MAX_TWO_BLOCKS: usize = 256;
/// Capacity of the driver's queues of stream and task events. Also limits the streams that arrive before their connection is reported.
pub const EVENT_QUEUE: usize = 256;
/// Capacity of the durability notification queue. On overflow, the consumer rechecks all databases.
pub const MAX_DURABLE_CHANGES: usize = 4_096;
/// Time per version vector entry between the rounds of a healthy session. Under constant writes each
/// round exchanges whole vectors, so this keeps their share of the CPU independent of their size.
pub const SYNC_GAP_PER_WRITER: Duration = Duration::from_micros(200);

/// Longest delay of an acknowledgement for which none of the peer's writes is waiting.
pub const ACK_DELAY: Duration = Duration::from_millis(5);
/// How long a relayed block waits for the peer to acknowledge a copy from another source.
pub const RELAY_DELAY: Duration = Duration::from_millis(25);
/// A database with more gossipsub peers than this is *wide*: most peers get each block from its author, and delay their acknowledgements to
/// the other peers.
pub(crate) const WIDE_PEERS: usize = 2 * MAX_FEEDS_PER_DATABASE;
/// In a wide database, the time between acknowledgements that no write or relay waits for.
pub(crate) const WIDE_ACK_DELAY: Duration = Duration::from_secs(2);
/// The time between a selective node's (see `sync::spread`) acknowledgements to a peer that is not waiting for one.
pub(crate) const REPORT_INTERVAL: Duration = Duration::from_secs(60);
/// In a wide database, how long a session that has relayed a block keeps using the short relay and acknowledgement delays.
pub(crate) const RELAY_MEMORY: Duration = Duration::from_secs(5);
/// The time between an edge replica's anti-entropy rounds while it is in sync. Each partition has its own rounds.
pub(crate) const REPLICA_SYNC_GAP: Duration = Duration::from_secs(3_600);
/// Between standalone peers with equal copies, the time between rounds is [`MAX_SYNC_GAP`] multiplied by the database's number of peers
/// divided by this. For example, 24 peers give 30 minutes.
pub(crate) const PEERS_PER_SYNC_GAP: usize = 8;
/// Longest time between the rounds of standalone peers with equal copies.
pub(crate) const MAX_IDLE_SYNC_GAP: Duration = Duration::from_secs(3_600);
/// The time between an edge replica's rate-limited acknowledgements under steady writes. A stall is reported only after three times that.
pub(crate) const REPLICA_ACK_GAP: Duration = Duration::from_secs(10);
/// As `REPLICA_ACK_GAP`, for a member on standby. It is longer, so that the member normally only responds to the replica's
/// acknowledgements.
pub(crate) const STANDBY_ACK_GAP: Duration = Duration::from_secs(12);
/// Burst limit: the number of acknowledgements that may ignore `REPLICA_ACK_GAP` or `STANDBY_ACK_GAP` after an idle period.
pub(crate) const ACK_BURST: u32 = 8;
/// On an edge replica's link or at a selective node, how long the return of credit is delayed so that it can share a frame with the
/// acknowledgement that follows the disk sync.
pub(crate) const PACED_CREDIT_DELAY: Duration = Duration::from_millis(500);
/// Initial interval between an edge replica's checks of its source. A source that makes no progress between two checks is replaced.
pub(crate) const SOURCE_CHECK: Duration = Duration::from_secs(3);
/// The rate at which a slow link still counts as working: 32 kbit/s.
pub(crate) const SLOWEST_BYTES_PER_SECOND: u64 = 4_000;
/// A frame of at least this size counts as bulk data, because it can noticeably delay the frames behind it.
pub(crate) const BULK_FRAME_BYTES: u64 = 8 << 10;
/// Maximum databases whose gossip topics a fleet member joins. For the other databases, it pushes blocks directly to the few holders.
pub(crate) const MAX_MEMBER_TOPICS: usize = 64;
/// Rate limit on connecting edge replicas: the time between two with which a node starts syncing, once the burst is used up.
pub(crate) const REPLICA_START_GAP: Duration = Duration::from_millis(20);
/// The number of edge replicas that may start syncing at once, before `REPLICA_START_GAP` applies.
pub(crate) const REPLICA_START_BURST: u32 = 16;
/// Maximum deliveries from edge replicas in the engine's queue. It is low because members' blocks wait behind them.
pub(crate) const MAX_REPLICA_DELIVERIES: usize = 2;

/// The databases that a node fetches from one sender at a time.
pub(crate) const MAX_FETCHES_PER_PEER: usize = 4;
/// The longest history that is sent as blocks to a member with an empty copy.
pub(crate) const NEW_HOLDER_BYTES: usize = 64 << 10;
/// Maximum key ranges or values in one catch-up request.
pub(crate) const MAX_ASKED_ITEMS: usize = 1_024;
/// Maximum bytes of positions or keys in one catch-up request, not counting its last item.
pub(crate) const MAX_ASKED_BYTES: usize = 128 << 10;
/// The target transfer time of a catch-up response. The receiver adapts the response size to it.
pub(crate) const RESPONSE_TIME: Duration = Duration::from_secs(2);
/// The initial and smallest size budget of a catch-up response: [`RESPONSE_TIME`] at 64 kbit/s.
pub(crate) const MIN_RESPONSE_BYTES: usize = 16 << 10;
/// The largest size budget of a catch-up response.
pub(crate) const MAX_RESPONSE_BYTES: usize = 2 << 20;
/// The bytes of catch-up responses that the engine stages in one turn.
pub(crate) const STAGED_BYTES: usize = 128 << 10;
/// The minimum time between the anti-entropy rounds of a session that is catching up by rows.
pub(crate) const CATCH_UP_SYNC_GAP: Duration = Duration::from_secs(5);
/// Maximum concurrent store reads for catch-up responses.
pub(crate) const MAX_CATCH_UP_READS: usize = 3;
/// Maximum open views for catch-up passes. At the limit, a receiver that counts as a copy evicts a view that only edge replicas use, and an
/// edge replica shares an existing view or waits.
pub(crate) const MAX_VIEWS: usize = 256;
/// Once a database has this many views, an edge replica shares the newest, or waits if it already has all of that view's blocks.
pub(crate) const MAX_VIEWS_PER_DATABASE: usize = 4;
/// Maximum receivers for which a node keeps a view or history. Beyond it, a receiver that counts as a copy evicts another.
pub(crate) const MAX_LEASES: usize = 4_096;
/// Maximum leases on views per peer, including those for databases whose fetched rows the peer is still applying.
pub(crate) const MAX_LEASES_PER_PEER: usize = 4 * MAX_FETCHES_PER_PEER;
/// The base lifetime of a catch-up view, which `VIEW_LIFETIME_PER_KEY` extends.
pub(crate) const VIEW_LIFETIME: Duration = Duration::from_secs(600);
/// Extra lifetime of a view per key, so that a pass has time to compare all keys.
pub(crate) const VIEW_LIFETIME_PER_KEY: Duration = Duration::from_millis(1);
/// A view without requests closes after this time.
pub(crate) const VIEW_IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// The pause between the expiry of a view and the next catch-up pass.
pub(crate) const VIEW_RETRY: Duration = Duration::from_millis(250);
