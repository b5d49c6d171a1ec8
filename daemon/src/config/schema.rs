//! Declares every setting. To add one, declare it here and read it in `resolve` (or `fleet`).
//!
//! The key `http.listen` gets the flag `--http-listen` and the variable `KVDB_HTTP_LISTEN`. The first line of a comment
//! is the flag's help, and the whole comment goes into the template. The options are methods of [`Setting`].

use std::path::PathBuf;
use std::time::Duration;

use hoarder::limits as fleet;
use kvdb::HistoryOptions;
use kvdb::limits::{EXPIRY_GRACE, MAX_OPEN_DATABASES};

use super::setting::{AnySetting, LossId, RawToken, Setting, settings};
use crate::limits::{
    BEAT_MS, DEADLINE_MS, MAX_DATABASE_LABELS, MAX_DEAD_CLAIM_SECONDS, MAX_FLEET_WAIT_MS,
    MAX_HISTORY_HOLDERS, MAX_HISTORY_SECONDS, MAX_MOVING, MAX_QUIET_MS, MAX_RESERVE_MIB,
    MAX_SIZE_MIB, MIN_LEAVE_ATTEMPT_MS, REBROADCAST_SECONDS,
};

settings! {
    node: Node = "" {
        /// Directory for the node's data and identity.
        /// Created if missing. Relative paths are resolved against this file.
        data_dir: PathBuf;
        /// Databases to create at startup if missing.
        /// Existing databases are always opened.
        databases: Vec<String>, default(vec!["default".into()]), value_name("NAME,...");
        /// Default write durability: sync, buffered, require(k) or prefer(k).
        /// "sync" acknowledges a write once it is on disk. "buffered" acknowledges it earlier: the
        /// write survives a crash of kvdb, but a power failure can lose it. With "require(2)", a standalone
        /// peer or edge replica waits until a second node has the write on disk too.
        durability: String, default("sync".into());
        /// Delay between hiding and deleting an expired value.
        /// Keeps nodes with slow clocks from losing it early.
        expiry_grace_seconds: u64, default(EXPIRY_GRACE.as_secs()), range(0, MAX_HISTORY_SECONDS);
        /// Log filter: error, warn, info, debug, trace, or per module, as in info,kvdb=debug.
        /// Values are never logged.
        log: String, default("info".into()), value_name("FILTER");
        /// Log format: text, or json for one object per line.
        log_format: String, default("text".into()), value_name("FORMAT");
    }

    http: Http = "http." {
        /// Address of the HTTP API.
        /// A non-loopback address requires tokens.
        listen: String, default("127.0.0.1:7070".into()), value_name("IP:PORT");
        /// Number of databases with their own series in /metrics.
        /// The first ones by name get a label. The rest are summed as database="(other)".
        metrics_databases: u64, default(MAX_OPEN_DATABASES as u64), range(0, MAX_DATABASE_LABELS);
        /// Bearer tokens; avoid the flag, which other local users can see.
        /// Each has at least 16 bytes and any of the scopes "read", "write" and "admin". Without
        /// tokens, the node serves only its own user and root.
        tokens: Vec<RawToken>, secret(), value_name("read+write=SECRET,..."),
            example(r#"[{ token = "...", scopes = ["read", "write"] }]"#);
        /// Refuse clients without a token even if http.tokens is empty.
        /// Allows a non-loopback address with only the tokens from `kvdb token create`.
        require_tokens: bool, default(false);
        /// Require a token even of the node's own user and root; remembered until --private false.
        /// The CLI and the clients find that token in the file `token` in the data directory.
        private: bool, switch("private"), example("true");
        /// Accept a fleet's stored tokens while this member is cut off.
        /// A revoked token can then write here until the revocation arrives.
        trust_tokens_offline: bool, default(false);
        /// Origins whose web pages may call the API (CORS).
        /// Each is a scheme, a host and an optional port. The pages still need a token; if the API has
        /// no tokens, they get the access of the browser's user.
        allowed_origins: Vec<String>, default(Vec::new()), value_name("ORIGIN,...");
        /// PEM file with the server's certificate chain; enables HTTPS and HTTP/2.
        /// SIGHUP reloads the TLS files, the tokens and the log filter.
        tls_cert: PathBuf, value_name("FILE"), example(r#""server.pem""#);
        /// PEM file with the certificate's private key.
        tls_key: PathBuf, value_name("FILE"), example(r#""server.key""#);
        /// PEM file with CAs, one of which must have signed each client's certificate.
        /// A certificate admits the connection; tokens still decide what it may do.
        tls_client_ca: PathBuf, value_name("FILE"), example(r#""clients.pem""#);
    }

    redis: Redis = "redis." {
        /// Address at which to serve a subset of the Redis protocol; off if unset.
        /// It uses the tokens and TLS files of the HTTP API. A non-loopback address requires tokens.
        listen: String, value_name("IP:PORT"), example(r#""127.0.0.1:6379""#);
        /// The databases that Redis clients select as 0, 1 and so on.
        /// Use the same list on all nodes.
        databases: Vec<String>, default(vec!["default".into()]), value_name("NAME,...");
        /// Allow INCR, SET NX and similar commands on a standalone peer or edge replica.
        /// They see only this node's copy there, so two nodes can both take a lock or lose an increment.
        local_conditions: bool, default(false);
    }

    p2p: P2p = "p2p." {
        /// Enable replication.
        enabled: bool, default(true);
        /// Multiaddrs to listen on for peers.
        /// [] allows outgoing connections only. A network key disables QUIC. By default, `kvdb peer` listens on IPv6 too.
        listen: Vec<String>, value_name("MULTIADDR,..."),
            default(vec!["/ip4/0.0.0.0/tcp/7071".into(), "/ip4/0.0.0.0/udp/7071/quic-v1".into()]);
        /// Multiaddrs of peers to stay connected to.
        /// The node redials them indefinitely. One is enough to discover the others, and a host name
        /// stands for all of its addresses.
        bootstrap: Vec<String>, default(Vec::new()), value_name("MULTIADDR,...");
        /// Multiaddrs that peers should dial instead of the listen addresses.
        /// For a node behind port forwarding or in a container.
        advertise: Vec<String>, default(Vec::new()), value_name("MULTIADDR,...");
        /// HTTP proxy for dialling peers; avoid the flag if the URL has a password.
        /// If unset, an edge replica uses HTTPS_PROXY and dials directly when that proxy fails, and `kvdb peer` uses it
        /// when a direct dial fails. Other nodes ignore the variable. "" disables the proxy.
        /// Loopback and private IP addresses are always direct.
        proxy: String, secret(), value_name("URL"), example(r#""http://user:password@proxy.example.com:3128""#);
        /// Domains, IP addresses and CIDR ranges to dial without the proxy.
        /// Defaults to NO_PROXY.
        no_proxy: Vec<String>, value_name("HOST,..."), example("[]");
        /// PEM file of certificate authorities to trust for /tls/ws addresses, besides the system's.
        ca_file: PathBuf, example(r#""ca.pem""#);
        /// Find peers through connected peers.
        discovery: bool, default(true);
        /// Relay connections for peers, and accept relayed connections.
        /// Nodes behind NAT need this to reach each other.
        relay: bool, default(true);
        /// The address that a `kvdb relay` has printed, through which other networks reach this peer.
        /// Tickets carry it, so their bearers need no setting. The relay gets no data.
        relay_address: String, secret(), flag("relay"), value_name("ADDRESS"), example(r#""...""#);
        /// Ask the router to forward the peer port, by UPnP.
        upnp: bool, default(false), switch("upnp");
        /// Pre-shared key of 64 hex digits; prefer a key file that only kvdb can read.
        /// Only nodes with the same key can connect.
        network_key: String, secret(), value_name("HEX"), example(r#""...""#);
        /// A file that contains the network key, or libp2p's swarm.key.
        network_key_file: PathBuf, example(r#""network.key""#);
        /// Peer ids that may sync without a ticket or an invitation.
        /// If unset: none, or on a standalone node with a network key, every node that has the key.
        /// SIGHUP reloads it on a standalone node.
        allow: Vec<String>, value_name("PEER_ID,..."), example("[]");
        /// Seconds between announcements.
        rebroadcast_seconds: u64, default(10), range(REBROADCAST_SECONDS.0, REBROADCAST_SECONDS.1);
        /// Seconds for which an edge replica collects writes before it sends them.
        /// A call that waits for the fleet sends them at once. Other nodes ignore this.
        send_interval_seconds: u64, default(0), range(0, kvdb::internal::MAX_SEND_INTERVAL.as_secs());
        /// Discover peers and advertise this node with mDNS; on for `kvdb peer` without a network key, while it has a group or an allow list.
        /// It uses the interfaces of p2p.listen. Any host there can then make this node dial.
        mdns: bool, default(false);
    }

    store: Store = "store." {
        /// Additional data directories on other disks.
        /// Each has its own store, and a new database goes to the least loaded one. Add directories
        /// at any time; before removing one, move its databases with `kvdb db move`.
        directories: Vec<PathBuf>, default(Vec::new()), value_name("DIR,...");
        /// Size limits for the keys and values of databases.
        /// Beyond its limit, a database refuses puts. Use the same list on all nodes; SIGHUP reloads it.
        quotas_mib: Vec<String>, default(Vec::new()), value_name("DATABASE=MIB,...");
        /// Keep deleted and replaced values for `kvdb undo`; false erases them.
        /// If unset, a standalone node with a network has a trash, and one without keeps the directory's
        /// last choice, which is off at first. Fleet members and edge replicas have none.
        trash: bool, example("true");
        /// Read cache size.
        block_cache_mib: u64, default(64), range(1, MAX_SIZE_MIB);
        /// Memtable budget, shared by all databases and directories.
        write_buffer_mib: u64, default(128), range(1, MAX_SIZE_MIB);
        /// Write-ahead log size that triggers a flush.
        /// A larger log slows crash recovery.
        max_wal_mib: u64, default(64), range(1, MAX_SIZE_MIB);
        /// Open a corrupt store without its unreadable writes; takes the number in the startup error or the status.
        /// The number applies to that one corruption only.
        accept_loss: LossId, value_name("NUMBER"), example("1234567890");
    }

    history: History = "history." {
        /// Number of other nodes that must have a block before it is compacted; ignored without known peers.
        /// History lets lagging peers catch up. Without it they need a snapshot.
        holders: u64, default(HistoryOptions::default().holders as u64), range(0, MAX_HISTORY_HOLDERS);
        /// History retention time.
        min_age_seconds: u64, range(0, MAX_HISTORY_SECONDS),
            default(HistoryOptions::default().min_age.as_secs());
        /// History size per database that overrides the retention time.
        /// 0 to hard_mib. Defaults to 256 or the size of the live data, whichever is larger,
        /// and to 64 without known peers.
        max_mib: u64, example("256");
        /// Size of under-replicated history at which puts to a database fail.
        hard_mib: u64, default(HistoryOptions::default().hard_bytes >> 20), range(1, MAX_SIZE_MIB);
        /// Compaction interval; 0 disables periodic compaction.
        /// Compaction then runs only on `kvdb compact` or above hard_mib.
        interval_seconds: u64, range(0, MAX_HISTORY_SECONDS),
            default(HistoryOptions::default().interval.unwrap_or_default().as_secs());
    }

    fleet: Fleet = "fleet." {
        /// Invitation from `kvdb invite`; prefer the variable or a file, because other local users can see flags.
        /// It is redeemed only at the first start.
        join: String, secret(), flag("join"), value_name("INVITATION"), example(r#""kvdb1_...""#);
        /// A file that contains the invitation.
        join_file: PathBuf, example(r#""join.token""#);
        /// Random secret of at least 16 bytes with which identically configured nodes form a fleet; prefer a file.
        /// Any node that knows it can join. Requires seeds and expect.
        secret: String, secret(), example(r#""...""#);
        /// A file that contains the secret.
        secret_file: PathBuf, example(r#""fleet.secret""#);
        /// Where to find the nodes that share the secret.
        /// Hosts, with port 7071 by default, or multiaddrs. A DNS name stands for all its addresses.
        seeds: Vec<String>, value_name("HOST[:PORT],..."), example(r#"["kv1", "kv2", "kv3"]"#);
        /// Number of nodes needed to form the fleet.
        /// They must include a majority of the seed addresses. Further nodes join it.
        expect: u64, range(1, fleet::MAX_MEMBERS as u64), value_name("NODES"), example("3");
        /// Peer ids of all members, including this node.
        /// A fleet places each database on some of its members and confirms a write once enough
        /// holders have it on disk. To enable it, uncomment the section header, use the same list on
        /// all members, and put at least one other in p2p.bootstrap.
        members: Vec<String>, value_name("PEER_ID,..."), example("[]");
        /// Run a single-node fleet, with no redundancy.
        single: bool, default(false), switch("single");
        /// Default number of holders for a new database, all of which must acknowledge a write.
        /// 1 to 5, and at most the number of members. If unset, databases grow with the fleet to
        /// 3 holders and require(2), which keeps serving when one holder fails.
        holders: u64, example("2");
        /// This node's name as a member or subscriber, accepted in place of its peer id.
        /// Defaults to its last name, or the host name. Members that share a name get a suffix from their peer ids.
        name: String, value_name("NAME"), example("\"node-1\"");
        /// Member names are unique, so a node that joins by the secret replaces a dead member of its name.
        /// Otherwise it replaces only one that also had its addresses. The old member is forgotten permanently.
        replace_by_name: bool, default(false);
        /// This member's failure domain, such as a rack or availability zone.
        /// Each database's holders are spread over as many zones as possible. A restart keeps the zone; "" removes it.
        zone: String, value_name("ZONE"), example("\"rack-1\"");
        /// This node's weight in placement.
        /// A member with twice the weight holds twice as many databases.
        capacity: u64, range(1, fleet::MAX_CAPACITY), value_name("WEIGHT"),
            default(hoarder::controller::Options::default().capacity);
        /// Default request deadline.
        deadline_ms: u64, default(millis(fleet::DEFAULT_DEADLINE)), range(DEADLINE_MS.0, DEADLINE_MS.1);
        /// Heartbeat interval.
        /// Lower values here and in the next two settings detect failures sooner, but can mistake a
        /// slow member for a dead one. Use the same values on all members.
        heartbeat_ms: u64, alias("fleet.beat_ms"), default(millis(fleet::BEAT_INTERVAL)),
            range(BEAT_MS.0, BEAT_MS.1);
        /// Silence after which a member is probed.
        /// Must exceed heartbeat_ms.
        suspect_ms: u64, default(millis(fleet::SUSPECT_AFTER)), range(1, MAX_FLEET_WAIT_MS);
        /// Silence after which a member is declared dead.
        /// Must exceed suspect_ms.
        dead_ms: u64, default(millis(fleet::DEAD_AFTER)), range(1, MAX_FLEET_WAIT_MS);
        /// Silence after which a member is probed through other members.
        /// suspect_ms to dead_ms; defaults to the midpoint.
        indirect_ms: u64, example("4500");
        /// Retry interval for requests between members.
        /// The default is capped at half of dead_ms.
        retry_ms: u64, alias("fleet.ask_again_ms"), default(millis(fleet::ASK_AGAIN)),
            range(BEAT_MS.0, MAX_FLEET_WAIT_MS);
        /// Longest wait for all members at startup before databases move.
        settle_ms: u64, default(millis(fleet::SETTLE_WINDOW)), range(0, MAX_FLEET_WAIT_MS);
        /// Delay before a surplus holder hands off an idle database.
        quiet_ms: u64, default(millis(fleet::QUIET_TIME)), range(0, MAX_QUIET_MS);
        /// Timeout of one handoff or eviction attempt.
        /// After three failed attempts the holder keeps the database.
        leave_attempt_ms: u64, default(millis(fleet::LEAVE_ATTEMPT)),
            range(MIN_LEAVE_ATTEMPT_MS, MAX_FLEET_WAIT_MS);
        /// Absence after which a holder is replaced and its claim evicted.
        /// A database that has no write quorum without it gets a replacement within seconds.
        dead_claim_seconds: u64, default(fleet::DEAD_CLAIM_GRACE.as_secs()),
            range(1, MAX_DEAD_CLAIM_SECONDS);
        /// Maximum number of open databases.
        /// Beyond it, idle ones are closed until their next use.
        max_open_databases: u64, range(1, MAX_OPEN_DATABASES as u64 - 1),
            default(hoarder::controller::Options::default().max_open_databases as u64);
        /// Maximum concurrent joins, and maximum concurrent handoffs.
        /// Higher values rebalance faster but add load.
        max_moving: u64, default(fleet::MAX_JOINING as u64), range(1, MAX_MOVING), value_name("DATABASES");
        /// Free disk space below which this node declines databases that it has never held.
        reserve_mib: u64, default(fleet::RESERVE_BYTES >> 20), range(0, MAX_RESERVE_MIB);
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
