//! Replication limits: bounds on the memory, traffic and time that a peer can consume.

use std::time::Duration;

use crdt::limits::MAX_BLOCK_BYTES;

/// Most bytes of one sync frame without its length: a block of the largest size and its wrapping.
pub const MAX_FRAME_BYTES: usize = MAX_BLOCK_BYTES + (64 << 10);
/// Blocks of up to this many bytes share a frame; a larger block has its own.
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
/// The same for all peers together.
pub const UNREADY_BYTES: u64 = 4 << 20;
/// Refill rate for [`UNREADY_BYTES`].
pub const UNREADY_BYTES_PER_SECOND: u64 = 512 << 10;
/// Maximum delay in returning credit.
pub const MAX_CREDIT_DELAY: Duration = Duration::from_secs(10);
/// Per-peer gossip burst limit, in announcements. Beyond it, reads are throttled.
pub const GOSSIP_COST_PER_PEER: u64 = 500;
/// Refill rate for [`GOSSIP_COST_PER_PEER`].
pub const GOSSIP_COST_PER_PEER_PER_SECOND: u64 = 1_000;
/// Gossip burst limit for all peers combined. Excess messages are ignored and recovered by sync.
pub const GOSSIP_COST: u64 = 2_000;
/// Refill rate for [`GOSSIP_COST`].
pub const GOSSIP_COST_PER_SECOND: u64 = 2_000;
/// Cost of a gossiped block, in announcements.
pub const GOSSIP_BLOCK_COST: u64 = 5;
/// Maximum rate-limit debt per peer. Further messages are ignored and recovered by sync.
pub const MAX_GOSSIP_AHEAD: Duration = Duration::from_secs(1);
/// Maximum single read pause. Outgoing messages also wait, and would time out after one second.
pub const MAX_GOSSIP_PAUSE: Duration = Duration::from_millis(500);
/// Messages in one frame of gossip; nodes send one in each.
pub const MAX_GOSSIP_FRAME_MESSAGES: usize = 4;
/// Bytes of blocks that one session hands to the engine at a time, or one larger block.
pub const DELIVERY_BYTES: u64 = 64 << 10;
/// Longest text of an error frame, in bytes.
pub const MAX_ERROR_TEXT_BYTES: usize = 512;
/// Bytes of blocks in flight for one database to one peer, before the receiver has merged some.
pub const SYNC_CREDIT_BYTES: u64 = 256 << 10;
/// Most credit that a peer may grant for one database.
pub const MAX_SYNC_CREDIT_BYTES: u64 = 16 << 20;
/// Bytes of frames handed to the writer of one peer and not yet written; above it no more of the log is read for it.
pub const PEER_QUEUE_BYTES: usize = 512 << 10;
/// Bytes of blocks of one peer, over all databases, that wait to be merged; above it nothing more is read from it.
pub const PEER_UNMERGED_BYTES: usize = 8 << 20;
/// Maximum databases tracked per peer that are not open locally. The excess only sets an overflow flag.
pub const MAX_STRANGE_DATABASES: usize = 4_096;
/// Maximum topics per peer. Gossip fails beyond it, so it exceeds the limit on open databases.
pub const MAX_SUBSCRIPTIONS: usize = 4_096;
/// Live feeds per database.
pub const MAX_FEEDS_PER_DATABASE: usize = 8;
/// Maximum offline peers whose progress is tracked per database.
pub const MAX_KNOWN_HOLDERS: usize = 64;
/// Maximum dropped databases tracked for notifying peers that offer them.
pub const MAX_DROPPED_DATABASES: usize = 4_096;
/// Most point look-ups to find where a peer's gap begins; with more gaps the log is read from its start.
pub const MAX_START_LOOKUPS: usize = 1_024;

/// Blocks up to this size are published whole by gossip.
pub const MAX_GOSSIP_BLOCK_BYTES: usize = 32 << 10;
/// Maximum size of a gossip message: the largest published block plus its envelope.
pub const MAX_GOSSIP_MESSAGE_BYTES: usize = MAX_GOSSIP_BLOCK_BYTES + 1_024;
/// Blocks that one database publishes by gossip each second; above it they are only announced.
pub const GOSSIP_BLOCKS_PER_SECOND: u64 = 50;
/// Bytes of blocks that one database publishes by gossip each second.
pub const GOSSIP_BYTES_PER_SECOND: u64 = 1 << 20;
/// Shortest time between two announcements of one database: 5 each second.
pub const MIN_ANNOUNCE_GAP: Duration = Duration::from_millis(200);
#[doc(hidden)]
pub const RELAY_ANNOUNCE_GAP: Duration = Duration::from_secs(1);
/// Publishers of announcements that are remembered per database.
pub const MAX_PUBLISHERS_PER_DATABASE: usize = 1_024;
/// Boots remembered per publisher, so that announcements of an earlier run are known as stale.
pub const MAX_BOOTS_PER_PUBLISHER: usize = 4;
/// The longest time between two announcements of a database in which nothing changes, in rebroadcast intervals; but no longer
/// than [`MAX_SYNC_GAP`]. Outside a fleet, it applies for every four subscribers.
pub const MAX_ANNOUNCE_INTERVALS: u32 = 30;
/// Advertised intervals of silence before resyncing and reconnecting to a subscriber. With jitter, one lost announcement can
/// cause a gap of 4.3 intervals.
pub const DEAF_AFTER_INTERVALS: u32 = 5;
/// Largest gossip frame, for the data and the control side: one burst may be larger than one message.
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
/// Longest back-off of exchanges that bring nothing, and the time between the rounds of equal copies in a small group.
pub const MAX_SYNC_GAP: Duration = Duration::from_secs(600);

/// Within this time a frame that has begun must be complete, or have brought another 16 KiB.
pub const FRAME_TIMEOUT: Duration = Duration::from_secs(30);
/// A peer that takes no byte of a waiting frame for this long is disconnected, unless its link is moving.
pub const WRITE_TIMEOUT: Duration = Duration::from_secs(60);
/// A stream must bring its Hello within this time.
pub const HELLO_TIMEOUT: Duration = Duration::from_secs(20);
/// A connection must be encrypted, authenticated and multiplexed within this time.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Connections per peer: two, so that simultaneous dials do not kill each other.
pub const MAX_CONNECTIONS_PER_PEER: u32 = 2;
/// Connections in all; bootstrap peers are exempt.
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
/// Longest wait until a bootstrap peer is dialled again; doubling from [`MIN_REDIAL`].
pub const MAX_REDIAL: Duration = Duration::from_secs(30);
/// First wait until a bootstrap peer is dialled again.
pub const MIN_REDIAL: Duration = Duration::from_secs(1);
/// A connection that closes sooner was probably rejected.
pub(crate) const SHORT_CONNECTION: Duration = Duration::from_millis(500);
/// A connection that lasted this long was a good one, and so was a stream: the next is opened at once.
pub const STABLE_CONNECTION: Duration = Duration::from_secs(30);
/// How long a peer's streams are refused after it broke the protocol, doubling each time.
pub const MIN_PENALTY: Duration = Duration::from_secs(5);
/// Longest refusal of a peer that broke the protocol.
pub const MAX_PENALTY: Duration = Duration::from_secs(600);
/// Peers whose misbehaviour is remembered.
pub const MAX_REMEMBERED_PEERS: usize = 1_024;
/// Addresses kept per peer.
pub const MAX_PEER_ADDRESSES: usize = 16;
/// Bootstrap addresses, listen addresses and allow-list entries, each.
pub const MAX_CONFIGURED_ADDRESSES: usize = 1_024;
/// Maximum mDNS addresses to dial while they are advertised.
pub const MAX_FOUND_ADDRESSES: usize = 64;
/// Shortest and longest rebroadcast interval.
pub const REBROADCAST_INTERVAL: (Duration, Duration) =
    (Duration::from_millis(100), Duration::from_secs(3_600));
/// Bytes of frames that wait for the writer of one peer; a peer that reads so little is disconnected.
pub const WRITE_QUEUE_BYTES: usize = 32 << 20;
/// Send queue limit for all peers combined. Beyond it, the peer with the largest backlog is disconnected.
pub const ALL_WRITE_QUEUES_BYTES: usize = 256 << 20;
/// How long a stream must be quiet before a replica with waiting blocks asks again.
pub const SYNC_QUIET: Duration = Duration::from_millis(300);
/// Maximum delay of a due anti-entropy round on a busy stream.
pub const MAX_SYNC_DELAY: Duration = Duration::from_secs(10);
/// How long the larger peer id waits for the smaller one's first question.
pub const FIRST_QUESTION_WAIT: Duration = Duration::from_secs(5);

/// Time allowed for a closing stream to flush its queue.
pub const FAREWELL: Duration = Duration::from_secs(5);

/// Time allowed for a peer to read its protocol error before it is disconnected.
pub const LAST_WORDS: Duration = Duration::from_millis(500);

/// How long opening a node waits for its listeners' addresses.
pub const LISTEN_WAIT: Duration = Duration::from_secs(2);

/// Gossip blocks on their way to the engine; beyond, they are dropped and sync brings them.
pub const MAX_GOSSIP_DELIVERIES: usize = 256;

/// Maximum snapshot cursor size in bytes: the longest key and a dot.
pub const MAX_PLACE_BYTES: usize = 1_100;
/// Longest head of a snapshot, in bytes.
pub const MAX_SNAPSHOT_HEAD_BYTES: usize = 128;
/// Chunks of a snapshot on their way, before the receiver has staged some: 2 MiB as a rule.
pub const SNAPSHOT_WINDOW_CHUNKS: u64 = 8;
/// Maximum concurrent outgoing snapshots; further peers must retry.
pub const MAX_SNAPSHOTS_SERVED: usize = 2;
/// Views kept for snapshots in all, those of peers that may come back included.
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
/// Shortest time between two questions of one comparison.
pub const RANGE_GAP: Duration = Duration::from_millis(100);
/// Initial retry delay after a version vector mismatch; doubles up to 8 times this value.
pub const RANGE_RETRY: Duration = Duration::from_millis(50);
/// Ranges that one comparison has still to ask about.
pub const MAX_RANGES_LEFT: usize = 512;
/// Attempts per range before a comparison of changing replicas is abandoned.
pub const MAX_RANGE_TRIES: u32 = 50;
/// Consecutive attempts with unequal, unchanged version vectors before a comparison is abandoned.
pub const MAX_RANGE_STILL: u32 = 6;
/// Timeout for a range response.
pub const RANGE_PATIENCE: Duration = Duration::from_secs(60);
/// Keys of one comparison that are listed; the others are counted.
pub const MAX_DIFFERING_KEYS: usize = 1_000;
/// Comparisons with peers that are remembered, those under way included.
pub const MAX_COMPARISONS: usize = 256;
/// Maximum conflicting dots tracked per peer and database.
pub const MAX_TWO_BLOCKS: usize = 256;
/// Events of streams and tasks that wait for the driver, and streams that came before their connection was heard of.
pub const EVENT_QUEUE: usize = 256;
/// Capacity of the durability notification queue. On overflow, the consumer rechecks all databases.
pub const MAX_DURABLE_CHANGES: usize = 4_096;
/// Time per version vector entry between the rounds of a healthy session. Under constant writes each
/// round exchanges whole vectors, so this keeps their share of the CPU independent of their size.
pub const SYNC_GAP_PER_WRITER: Duration = Duration::from_micros(200);

/// Longest delay of an acknowledgement that no write of the peer waits for.
pub const ACK_DELAY: Duration = Duration::from_millis(5);
/// How long a relayed block waits for the peer to acknowledge a copy from another source.
pub const RELAY_DELAY: Duration = Duration::from_millis(25);
/// A database with more peers than this is wide: most peers get each block from its author, and acknowledge it late.
pub(crate) const WIDE_PEERS: usize = 2 * MAX_FEEDS_PER_DATABASE;
/// In a wide database, the time between acknowledgements that no write or relay waits for.
pub(crate) const WIDE_ACK_DELAY: Duration = Duration::from_secs(2);
/// The time between the acknowledgements that a selective node sends to a peer that waits for none.
pub(crate) const REPORT_INTERVAL: Duration = Duration::from_secs(60);
/// How long a session that has relayed a block keeps the short delays.
pub(crate) const RELAY_MEMORY: Duration = Duration::from_secs(5);
/// The time between an edge replica's rounds while it is in sync. Each of its partitions has its own.
pub(crate) const REPLICA_SYNC_GAP: Duration = Duration::from_secs(3_600);
/// Between standalone peers with equal copies, rounds are [`MAX_SYNC_GAP`] apart for every this many peers of the database.
pub(crate) const PEERS_PER_SYNC_GAP: usize = 8;
/// The limit of that time.
pub(crate) const MAX_IDLE_SYNC_GAP: Duration = Duration::from_secs(3_600);
/// The time between an edge replica's paced acknowledgements under steady writes. A stall is reported only after three times that.
pub(crate) const REPLICA_ACK_GAP: Duration = Duration::from_secs(10);
/// The same for a member. It is longer, so that its responses to the replica's acknowledgements are normally all that it sends.
pub(crate) const STANDBY_ACK_GAP: Duration = Duration::from_secs(12);
/// The acknowledgements that go without those gaps after an idle period.
pub(crate) const ACK_BURST: u32 = 8;
/// How long credit waits on an edge replica's link, or at a selective node, for the acknowledgement that follows the disk sync.
pub(crate) const PACED_CREDIT_DELAY: Duration = Duration::from_millis(500);
/// How long an edge replica's source may make no progress.
pub(crate) const SOURCE_CHECK: Duration = Duration::from_secs(3);
/// The rate at which a slow link still counts as working: 32 kbit/s.
pub(crate) const SLOWEST_BYTES_PER_SECOND: u64 = 4_000;
/// Other frames can wait behind one of this size for a noticeable time.
pub(crate) const BULK_FRAME_BYTES: u64 = 8 << 10;
/// Databases whose gossip a fleet member joins. It feeds the few holders of the others directly.
pub(crate) const MAX_MEMBER_TOPICS: usize = 64;
/// Time between the edge replicas that a node starts syncing with, after a burst.
pub(crate) const REPLICA_START_GAP: Duration = Duration::from_millis(20);
/// The size of that burst.
pub(crate) const REPLICA_START_BURST: u32 = 16;
/// Deliveries of edge replicas in the engine's queue, where members' blocks wait behind them.
pub(crate) const MAX_REPLICA_DELIVERIES: usize = 2;

/// The databases that a node fetches from one sender at a time.
pub(crate) const MAX_FETCHES_PER_PEER: usize = 4;
/// The spans or values of one catch-up request.
pub(crate) const MAX_ASKED_ITEMS: usize = 1_024;
/// The bytes of their positions or keys, apart from the last.
pub(crate) const MAX_ASKED_BYTES: usize = 128 << 10;
/// The time that a response should take on its link.
pub(crate) const RESPONSE_TIME: Duration = Duration::from_secs(2);
/// The first and smallest budget of a response: [`RESPONSE_TIME`] at 64 kbit/s.
pub(crate) const MIN_RESPONSE_BYTES: usize = 16 << 10;
/// The largest budget of a response.
pub(crate) const MAX_RESPONSE_BYTES: usize = 2 << 20;
/// The bytes of responses that the engine stages in one turn.
pub(crate) const STAGED_BYTES: usize = 128 << 10;
/// The time between the rounds of a session that waits for a pass.
pub(crate) const CATCH_UP_SYNC_GAP: Duration = Duration::from_secs(5);
/// The responses that a node reads at a time.
pub(crate) const MAX_CATCH_UP_READS: usize = 3;
/// The open views for passes. Beyond it, a copy evicts an edge replica's view, and a replica shares one or waits.
pub(crate) const MAX_VIEWS: usize = 256;
/// With this many views of a database, edge replicas share the newest, or wait if they have all its blocks.
pub(crate) const MAX_VIEWS_PER_DATABASE: usize = 4;
/// The receivers that a node keeps views or history for, beyond which it accepts only copies.
pub(crate) const MAX_LEASES: usize = 4_096;
/// The same for one peer, including the databases that it is applying.
pub(crate) const MAX_LEASES_PER_PEER: usize = 4 * MAX_FETCHES_PER_PEER;
/// How long a view of an empty database lasts.
pub(crate) const VIEW_LIFETIME: Duration = Duration::from_secs(600);
/// What each key adds, so that a pass has the time to compare all of them.
pub(crate) const VIEW_LIFETIME_PER_KEY: Duration = Duration::from_millis(1);
/// A view without requests closes after this time.
pub(crate) const VIEW_IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// The pause between a view's end and the next pass.
pub(crate) const VIEW_RETRY: Duration = Duration::from_millis(250);
