//! Limits and times of a fleet. Those that an operator may change are also fields of [`crate::controller::Options`], with
//! these as defaults.

use std::time::Duration;

/// Most members of a fleet.
pub const MAX_MEMBERS: usize = 256;
/// Most holders that a database may ask for.
pub const MAX_HOLDERS: u8 = 5;
/// Holders of a database created without settings, in a fleet of at least this many members.
pub const FAULT_TOLERANT_HOLDERS: u8 = 3;
/// The write quorum of such a database.
pub const DEFAULT_WRITE_QUORUM: u8 = 2;
/// The default number of holders otherwise.
pub const DEFAULT_HOLDERS: u8 = 2;
/// Most bytes of one frame between members, without its length: a batch of the largest size and its wrapping.
pub const MAX_FRAME_BYTES: usize = (4 << 20) + (64 << 10);
/// Most bytes of a heartbeat.
pub const MAX_BEAT_BYTES: usize = 512;
/// Most version vector entries in one frame.
pub const MAX_FRAME_ENTRIES: usize = 65_536;
/// Most bytes of a forwarded operation or of its answer.
pub const MAX_CALL_BYTES: usize = crdt::limits::MAX_BLOCK_BYTES;
/// Most bytes of a peer id.
pub const MAX_PEER_BYTES: usize = 64;
/// Most bytes of the words with which a write is refused; what is longer is cut.
pub const MAX_REASON_BYTES: usize = 512;
/// Longest time that a holder waits for a dot that is to be read at, before the next holder is asked.
pub const DOT_PATIENCE: Duration = Duration::from_secs(2);
/// Largest capacity that a member may state.
pub const MAX_CAPACITY: u64 = 1 << 20;

/// Time between heartbeats.
pub const BEAT_INTERVAL: Duration = Duration::from_secs(1);
/// Silence after which a member is probed.
pub const SUSPECT_AFTER: Duration = Duration::from_secs(3);
/// Silence after which a suspect is probed through another member.
pub const INDIRECT_AFTER: Duration = Duration::from_millis(4_500);
/// Silence, of beats and of probes, after which a member is dead.
pub const DEAD_AFTER: Duration = Duration::from_secs(6);
/// Time between two probes of one member.
pub const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Members through which one that is silent is probed at once.
pub const PROBE_HELPERS: usize = 3;
/// Time after the start, after a pause, and after fewer than half of the members were live, in which no claim is made and
/// none given up.
pub const SETTLE_WINDOW: Duration = Duration::from_secs(8);
/// Starts of one member that are remembered with their counters.
pub const MAX_BOOTS_PER_MEMBER: usize = 32;

/// Time between ticks while calls or probes are outstanding.
pub const FAILOVER_TICK: Duration = Duration::from_millis(50);
/// Shortest time between two passes over the databases that are joining or leaving.
pub const HOUSEKEEPING_INTERVAL: Duration = Duration::from_millis(200);
/// Time between probes of a member that calls depend on.
pub const LINK_PROBE_INTERVAL: Duration = Duration::from_millis(100);
/// Shortest probe timeout; on slow links it is four round trips, up to [`FORWARD_PATIENCE`].
pub const MIN_LINK_TIMEOUT: Duration = Duration::from_millis(400);
/// Largest forwarded write that moves to another holder after one probe timeout.
pub const MAX_REROUTED_BYTES: usize = 256 << 10;
/// How long a holder relies on its knowledge of the other holders. Part of the protocol: the same on every member.
pub const REGISTRY_LEASE: Duration = Duration::from_secs(1);
/// How long to wait for another member's lease to expire, allowing for clock rates that differ by 20 %.
pub const LEASE_EXPIRY: Duration = Duration::from_millis(1_200);
/// Time after which a quorum check repeats its unanswered requests.
pub const CHECK_RETRY: Duration = Duration::from_millis(200);
/// Longest time that a `prefer` or `attempt` write waits for its quorum check.
pub const BEST_EFFORT_CHECK: Duration = Duration::from_secs(1);

/// Time that a holder that is no longer desired goes on serving, unused, before it lets go.
pub const QUIET_TIME: Duration = Duration::from_secs(30);
/// Time that one attempt to let go waits for its answers.
pub const LEAVE_ATTEMPT: Duration = Duration::from_secs(10);
/// Longest time that listings and other streams from a database are waited for before the holder lets go of it; then they end with an
/// error that says so, and go on at another holder. Shorter than all attempts to let go take.
pub const READERS_PATIENCE: Duration = Duration::from_secs(20);
/// Attempts to let go after which the holder joins again.
pub const MAX_LEAVE_ATTEMPTS: u32 = 3;
/// Time after which a question between members that brought no answer is asked again.
pub const ASK_AGAIN: Duration = Duration::from_secs(2);
/// Time after which the claim of a member that is gone may be removed.
pub const DEAD_CLAIM_GRACE: Duration = Duration::from_secs(600);

/// Databases that a node joins at once.
pub const MAX_JOINING: usize = 4;
/// Databases that a node lets go of at once.
pub const MAX_LEAVING: usize = 4;
/// Free bytes on a disk below which no database is taken over any more that this node has never held.
pub const RESERVE_BYTES: u64 = 256 << 20;
/// Time after which a database that did not fit is tried once more without more room: it may be smaller by then.
pub const DECLINE_TIME: Duration = Duration::from_secs(24 * 3_600);
/// Databases looked at in one go.
pub const RECONCILE_BATCH: usize = 256;
/// Time after which every database has been looked at once, without any cause.
pub const RECONCILE_INTERVAL: Duration = Duration::from_secs(60);

/// Deadline of a call that names none.
pub const DEFAULT_DEADLINE: Duration = Duration::from_secs(10);
/// Longest deadline of a call.
pub const MAX_DEADLINE: Duration = Duration::from_secs(60);
/// Calls that a node has under way, its own and those of others.
pub const MAX_CALLS: usize = 8_192;
/// Writes of one database that wait for their confirmation.
pub const MAX_WAITING_WRITES: usize = 4_096;
/// Questions of other members that wait until they can be answered, per member.
pub const MAX_WAITING_QUESTIONS: usize = 1_024;
/// Writes of one database that are committed together.
pub const MAX_GROUP_WRITES: usize = 32;
/// A group of writes takes no further one once it has so many bytes.
pub const MAX_GROUP_BYTES: usize = 1 << 20;
/// Listings and watches that a member has open at others. Their streams share a connection with everything else, and one with more
/// than 512 is closed.
pub const MAX_READINGS: usize = 128;
/// Listings and watches that a member answers others at once; a store has limits of its own.
pub const MAX_READERS: usize = 1_024;
/// A reader of another member who takes nothing for this long is cut off: what he reads from is kept for him.
pub const READER_PAUSE: Duration = Duration::from_secs(3_600);
/// Time between probes of a holder whose listing or watch is silent.
pub const STREAM_PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// How long a holder may be unresponsive before its listing fails. Long, because no other holder has the same snapshot.
pub const LISTING_GRACE: Duration = Duration::from_secs(10);
/// How long a holder may be unresponsive before its watch moves to another holder.
pub const WATCH_GRACE: Duration = Duration::from_millis(500);
/// How long a holder that takes over a watch waits for blocks that the previous holder had.
pub const WATCH_CATCH_UP: Duration = Duration::from_secs(1);
/// Time between checks that the holder of a watch is not cut off, and the timeout of one check.
pub const WATCH_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Consecutive failed checks after which a holder ends a watch.
pub const WATCH_CHECK_FAILURES: u32 = 2;
/// How long a watch delays an event until another holder has its write. Longer than the failed checks take, so that a cut-off
/// holder ends the watch at a position from which the others can resume.
pub const WATCH_REPLICATION_TIMEOUT: Duration = Duration::from_secs(6);
/// Members that a call is forwarded to before it is given up.
pub const MAX_FORWARDS: u32 = 4;
/// Time after which a forwarded call that brought no answer tries the next holder.
pub const FORWARD_PATIENCE: Duration = Duration::from_secs(3);
/// Time after which a holder that waits for others tells so to whoever passed the write on, and time between two such words: before
/// [`FORWARD_PATIENCE`] is over, also if one is lost.
pub const UNDERWAY_INTERVAL: Duration = Duration::from_secs(1);
/// Time that a holder to which a call is passed on has less than the caller, so that its answer comes back in time; a quarter
/// of what is left, if that is less.
pub const WAY_BACK: Duration = Duration::from_millis(250);
/// Time after its deadline in which a call hears of it from its own node; one whose disk hangs may not answer at all.
pub const ANSWER_GRACE: Duration = Duration::from_secs(1);

/// Longest settings or claim in the registry, in bytes.
pub const MAX_RECORD_BYTES: usize = 1_024;
/// Most databases of a fleet; those that were dropped do not count.
pub const MAX_DATABASES: usize = 100_000;

/// Longest time that an option may state.
pub const MAX_OPTION_TIME: Duration = Duration::from_secs(365 * 24 * 3_600);
/// Frames that wait for one member; what does not fit is lost, which does no harm: whoever needs an answer asks again.
pub const MAX_WAITING_FRAMES: usize = 1_024;
/// Bytes of frames that wait for one member. At least one of the largest fits.
pub const MAX_WAITING_FRAME_BYTES: usize = 16 << 20;

/// Databases that a node of a fleet has open, the registry aside.
pub const MAX_OPEN: usize = 1_000;
/// A member that lacks something and does not have the database open is asked to open it again after this time.
pub const WAKE_AGAIN: Duration = Duration::from_millis(500);
/// Longest time that a call waits for a closed database to be opened, before another holder is asked. Shorter than
/// [`FORWARD_PATIENCE`], also by a tick: whoever passed the call on is to hear that nothing was done, not nothing.
pub const OPEN_PATIENCE: Duration = Duration::from_secs(2);
/// Open databases looked at in a search for idle ones, of which each call that finds no room begins or continues one.
pub const IDLE_LOOKS: usize = 64;
/// Time after which an open database that waits for other members makes room for one that is asked for.
pub const ROTATE_AFTER: Duration = Duration::from_secs(10);
