//! Floods every route of a node that is killed if it ever has more than 1 GiB resident.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::net::{SocketAddr, TcpStream};
use std::sync::Mutex;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use harness::{Fleet, Node, scale, wait_for, wait_ok};
use rustix::process::{Pid, Resource, Signal, getrlimit, kill_process, setrlimit};
use serde_json::{Value, json};
use socket2::{Domain, Socket, Type};

use super::budgets::{MIB, wait_idle, with_file_limit};
use super::{ALL_SCOPES, User};
use crate::support::{Mode, until};

const MEMORY_CAP: u64 = 1 << 30;

/// One flood per line: the request, its body, and then either the status that some of the requests get, or the budget that they
/// exhaust. Paths are those of the `OpenAPI` document; relative ones are below the database. A body in angle brackets is generated,
/// and one that ends in `...` lacks its last byte. Floods that destroy data come last.
const FLOODS: &str = r#"
GET /healthz | | 200
GET /readyz | | 200
GET /metrics | | 200
GET /openapi.json | | 200
GET /v1/status | | 200
GET /v1/health | | 200
GET /v1/peers | | 200
POST /v1/peers | <json> | 400
GET /v1/token | | 200
GET /v1/tokens | | 200
POST /v1/tokens/{name} | {"scopes":["read"],"database":"d"} | 200
DELETE /v1/tokens/{name} | | 200
GET /v1/databases?limit=1000 | | 200
GET /v1/databases/{db} | | 200
PUT /v1/databases/{db} | | 200
PATCH /v1/databases/{db} | {"holders":1} | 200
GET keys/{key} | | 200
GET keys?key=/a/1&confirmed=true | | 200
GET keys?key=/a/1&at={unknown}&wait=60000 | | waits
GET wait?dot={unknown}&timeout_ms=60000 | | waits
GET siblings?key=/a/s | | bytes
POST get-many?confirmed=true | <keys> | 200
POST get-many | <large>... | bytes
GET list?prefix=/a | | listings
GET list?regex={costly} | | 200
GET list-page?limit=1000 | | 200
GET conflicts | | 200
GET watch?prefix=/a&from=list | | 200
GET watch?prefix=/a | | watches
POST /v1/watch?databases=d&prefix=/a | | watch_bytes
GET history?key=/a/s&limit=10000 | | 200
GET heads | | 200
GET partitions | | 200
GET blocks?limit=250 | | 200
GET verify | | 200
GET disagreements | | 200
POST repair?from={peer} | | 503
GET /v1/salvage | | 200
POST /v1/salvage/dismiss?file=d-1.ndjson | | 400
GET quarantine | | 200
DELETE quarantine?all=true | | 200
GET known-peers | | 200
DELETE known-peers?peer={peer} | | 200
POST /v1/backup?to={backup}&keep=10000 | | 200
PUT keys/{key} | <value> | 200
PUT keys?key=/a/slow | x... | requests
PATCH keys/{key}?ttl_ms=3600000 | | 200
PATCH keys?key=/a/s&ttl_ms=3600000 | | 200
GET counters/{key} | | 200
GET counters?key=/n | | 200
POST counters/{key} | {"add":1} | 200
POST counters?key=/n | {"add":1} | 200
POST batch | <batch> | 200
POST batch | <seen> | 400
POST write-many | <writes> | 200
POST uploads/{key}?length=1 | | 200
POST uploads?key=/f&length=1 | | 200
PUT files/{key} | x | 200
PUT files?key=/f | <value> | 200
GET files/{key} | | 200
GET files?key=/a/0 | | 200
GET list-files | | 200
DELETE files/{key} | | 200
DELETE files?key=/f | | 200
GET /v1/fleet/members | | 200
GET /v1/fleet/placement?limit=1000 | | 200
GET /v1/fleet/placement/{db} | | 200
GET /v1/fleet/claims?limit=1000 | | 200
GET /v1/fleet/replicas | | 200
DELETE /v1/fleet/replicas/{peer} | | 404
POST /v1/fleet/replicas/{peer}/grant | {"databases":["d"]} | 404
GET /v1/replica | | 409
GET /v1/replica/wait | | 409
GET /v1/replica/excluded/{db} | | 409
POST /v1/replica/excluded/{db}/discard | {"count":1} | 409
GET /v1/fleet/recovery | | 200
POST /v1/fleet/recovery | {"forget":[]} | 200
POST /v1/fleet/drain | {"draining":false} | 200
POST /v1/fleet/invitations | {"uses":1000} | 200
GET /v1/fleet/invitations | | 200
DELETE /v1/fleet/invitations/{id} | | 404
GET /v1/fleet/members/{peer}/can-stop | | 404
PUT /v1/fleet/members/{peer} | | 200
POST /v1/fleet/members/{peer}/forget | | 200
GET blocks/{cid} | | 404
GET version | | 200
POST export-car | | 200
POST import-car | x | 400
DELETE keys/{key} | | 200
DELETE keys?key=/a/s | | 200
POST compact?min_age_seconds=0&max_bytes=0&alone=true | | 200
POST delete-prefix?prefix=/w | | 200
GET trash | | 200
POST undo?prefix=/w&since_ms=0 | | 200
DELETE trash | | 200
POST purge?prefix=/&wait=0 | | 200
GET purge?wait=60000 | | 200
POST /v1/tickets | {"database":"d","uses":0} | 400
POST /v1/subscriptions | {"ticket_or_name":"kvdbticket1_"} | 400
GET tickets | | 200
POST revoke-ticket | {"ticket_or_id":"x"} | 400
GET subscribers | | 200
DELETE subscribers/{peer} | | 400
POST subscribers/{peer}/read-only | | 400
POST pause | | 200
POST unsubscribe | | 409
DELETE /v1/databases/{db} | | 200
"#;

/// The flooded node.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Target {
    Standalone,
    Holder,
    /// Forwards to a holder, which has the same cap.
    NonHolder,
}

struct Flood {
    method: &'static str,
    target: String,
    body: &'static str,
    expected: &'static str,
}

impl Flood {
    fn all() -> impl Iterator<Item = Self> {
        FLOODS.trim().lines().map(|line| {
            let columns: Vec<_> = line.split('|').map(str::trim).collect();
            let (method, target) = columns[0].split_once(' ').unwrap();
            let base = if target.starts_with('/') {
                ""
            } else {
                "/v1/databases/{db}/"
            };
            Self {
                method,
                target: [base, target].concat(),
                body: columns[1],
                expected: columns[2],
            }
        })
    }

    fn path(&self) -> &str {
        self.target.split('?').next().unwrap()
    }

    fn applies_to(&self, target: Target) -> bool {
        match target {
            Target::Standalone => {
                !self.target.starts_with("/v1/fleet") && !self.body.contains("holders")
            }
            Target::Holder => !["ticket", "/subscri", "/pause", "/trash", "/undo"]
                .iter()
                .any(|it| self.target.contains(it)),
            Target::NonHolder => ["/keys", "-many", "/batch", "/siblings", "/list"]
                .iter()
                .any(|it| self.target.contains(it)),
        }
    }

    /// The floods of one target. Costly ones take turns among their targets, unless all tests run at full size.
    fn against(target: Target) -> impl Iterator<Item = Self> {
        let all = [Target::Standalone, Target::Holder, Target::NonHolder];
        let selected = Self::all().enumerate().filter(move |(number, flood)| {
            let targets = all.into_iter().filter(|it| flood.applies_to(*it));
            let has_turn = !flood.is_costly() || targets.cycle().nth(*number) == Some(target);
            flood.applies_to(target) && scale(has_turn, true)
        });
        selected.map(|(_, flood)| flood)
    }

    /// Whether it has large bodies, reads large values, or should exhaust a budget.
    fn is_costly(&self) -> bool {
        let reads = [
            "GET /v1/databases/{db}/keys",
            "/list",
            "/conflicts",
            "/watch",
            "/blocks",
        ];
        let line = format!("{} {}", self.method, self.target);
        self.body.starts_with('<')
            || self.expected.parse::<u16>().is_err()
            || reads.iter().any(|it| line.contains(it))
    }

    /// The body, at the route's limit if it is generated.
    fn body(&self) -> String {
        let puts = |count, bytes| {
            (0..count).map(move |n| json!({ "put": format!("/w/{n}"), "value": "x".repeat(bytes) }))
        };
        match self.body.trim_end_matches("...") {
            "<value>" => "x".repeat(MIB),
            "<large>" => " ".repeat(8 * MIB - 1),
            "<json>" => json!({ "address": "x".repeat(16_000) }).to_string(),
            "<keys>" => json!({ "keys": vec!["/a/1"; 256] }).to_string(),
            "<seen>" => {
                json!({ "ops": [{ "delete": "/x", "seen": vec![""; 2 * MIB] }] }).to_string()
            }
            "<batch>" => json!({ "ops": puts(16_384, 200).collect::<Value>() }).to_string(),
            "<writes>" => {
                let writes = puts(256, 32_000).map(|op| json!({ "op": op }));
                json!({ "writes": writes.collect::<Value>() }).to_string()
            }
            literal => literal.to_owned(),
        }
    }

    /// The least powerful token that the route accepts.
    fn token(&self, document: &Value) -> Value {
        if self.target.starts_with("/v1/databases") || self.target.starts_with("/v1/token") {
            return json!({ "scopes": ALL_SCOPES, "database": "d" });
        }
        let operation = &document["paths"][self.path()][self.method.to_lowercase()];
        json!({ "scopes": [operation["security"][0]["token"][0].as_str().unwrap_or("read")] })
    }
}

/// Sends as much of a request as the server takes on each of many connections, and reads nothing.
fn send_many(url: &str, count: usize, request: &[u8]) -> Vec<TcpStream> {
    let address: SocketAddr = url["http://".len()..].parse().unwrap();
    let connect = || {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        // With loopback's large segments, the kernel would buffer gigabytes in the node's place.
        socket.set_tcp_mss(1_400).unwrap();
        socket.connect(&address.into()).unwrap();
        TcpStream::from(socket)
    };
    // The first is complete, so that the route has real work even if all others stall.
    let mut clients = vec![(connect(), request.len())];
    clients[0].0.write_all(request).unwrap();
    for _ in 1..count {
        let mut socket = connect();
        socket.set_nonblocking(true).unwrap();
        let sent = socket.write(request).unwrap_or(0);
        clients.push((socket, sent));
    }
    let mut progress = 1;
    while std::mem::take(&mut progress) > 0 {
        std::thread::sleep(Duration::from_millis(10));
        for (socket, sent) in clients.iter_mut().filter(|(_, sent)| *sent < request.len()) {
            let written = socket.write(&request[*sent..]).unwrap_or(0);
            *sent += written;
            progress += written;
        }
    }
    clients.into_iter().map(|(socket, _)| socket).collect()
}

/// The statuses of the responses that have arrived.
fn statuses(sockets: &[TcpStream]) -> BTreeSet<String> {
    let status = |socket: &TcpStream| {
        let mut start = [0; 12];
        socket.set_nonblocking(true).unwrap();
        (socket.peek(&mut start).ok()? == 12).then(|| String::from_utf8_lossy(&start[9..]).into())
    };
    sockets.iter().filter_map(status).collect()
}

/// Kills a process whose resident memory has ever exceeded the cap. An rlimit would instead count address space,
/// which the allocator and the threads reserve without using it.
fn enforce_cap(pid: u32, stop: &mpsc::Receiver<()>) {
    loop {
        let ended = stop.recv_timeout(Duration::from_millis(10)) != Err(RecvTimeoutError::Timeout);
        let peak = harness::memory(pid, "VmHWM");
        if peak > MEMORY_CAP {
            kill_process(Pid::from_raw(pid.cast_signed()).unwrap(), Signal::KILL).unwrap();
        }
        assert!(
            peak <= MEMORY_CAP,
            "killed the node at {} MiB",
            peak / (1 << 20)
        );
        if ended {
            return println!("peak: {} MiB", peak >> 20);
        }
    }
}

#[test]
fn every_documented_operation_has_a_flood() {
    let node = Mode::Standalone.start();
    let document = node.send("GET", "/openapi.json", &[], b"").json();
    let mut documented = BTreeSet::new();
    for (path, item) in document["paths"].as_object().unwrap() {
        let methods = item.as_object().unwrap().keys();
        documented.extend(methods.map(|method| format!("{} {path}", method.to_uppercase())));
    }
    let flooded = Flood::all().map(|flood| format!("{} {}", flood.method, flood.path()));
    let flooded: BTreeSet<_> = flooded.collect();
    let differing: Vec<_> = documented.symmetric_difference(&flooded).collect();
    assert!(differing.is_empty(), "update FLOODS: {differing:?}");
}

#[test]
#[ignore = "slow"]
fn no_route_lets_one_token_exhaust_a_standalone_node() {
    flood_under_the_cap(Target::Standalone);
}

#[test]
#[ignore = "slow"]
fn no_route_lets_one_token_exhaust_a_holder() {
    flood_under_the_cap(Target::Holder);
}

#[test]
#[ignore = "slow"]
fn no_route_lets_one_token_exhaust_a_holder_through_another_member() {
    flood_under_the_cap(Target::NonHolder);
}

fn flood_under_the_cap(target: Target) {
    // A flood takes most of this process's descriptors, and would starve another flood's node.
    static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
    let _turn = ONE_AT_A_TIME.lock();
    let mut files = getrlimit(Resource::Nofile);
    files.current = files.current.map(|limit| limit.max(4_096));
    setrlimit(Resource::Nofile, files).unwrap();
    let count = if target == Target::NonHolder { 2 } else { 1 };
    let mut nodes: Vec<_> = (0..count).map(|_| with_file_limit(4_096)).collect();
    if target == Target::Standalone {
        nodes[0].set("KVDB_STORE_TRASH", "true");
        nodes[0].set("KVDB_DATABASES", "d,e").start();
    } else {
        nodes = start_fleet(nodes);
    }
    std::thread::scope(|scope| {
        let watch = |node: &Node| {
            let pid = node.pid();
            let (running, stop) = mpsc::channel();
            scope.spawn(move || enforce_cap(pid, &stop));
            running
        };
        let _running: Vec<_> = nodes.iter().map(watch).collect();
        flood_every_route(&nodes[count - 1], target);
    });
    assert!(!nodes[count - 1].log().contains("Too many open files"));
}

/// Only the first member holds databases.
fn start_fleet(nodes: Vec<Node>) -> Vec<Node> {
    let mut fleet = Fleet::of(nodes)
        .with("KVDB_DATABASES", "d,e")
        .with("KVDB_FLEET_DEADLINE_MS", "60000")
        .with("KVDB_FLEET_HOLDERS", "1")
        .with("KVDB_FLEET_QUIET_MS", "500");
    fleet.start();
    if let Some(other) = fleet.nodes.get(1) {
        wait_ok("the drain", || other.request("POST", "/v1/fleet/drain", ""));
    }
    for database in ["d", "e"] {
        fleet.wait_holders(database, |holders| holders == [0]);
    }
    fleet.nodes
}

fn flood_every_route(node: &Node, target: Target) {
    for database in ["d", "e"] {
        wait_ok(database, || {
            node.request("PUT", &format!("/v1/databases/{database}/keys/b"), "")
        });
    }
    let root = User::root(&node.url());
    let other = root.create("other", &json!({ "scopes": ["read", "write"] }));
    let zeros = "\0".repeat(MIB);
    let text = "x".repeat(MIB);
    for n in 0..24 {
        assert_eq!(root.send("PUT", "keys/a/s?seen=", &zeros).status, 200);
        assert_eq!(root.send("PUT", &format!("keys/a/{n}"), &text).status, 200);
    }
    let dot = root.check("PUT", "keys/b", 200).json()["dot"].take();
    let document = root.check("GET", "/openapi.json", 200).json();
    let placeholders = [
        ("{db}", "d".to_owned()),
        ("{key}", "a/0".to_owned()),
        ("{name}", "new".to_owned()),
        ("{id}", "0".repeat(16)),
        (
            "{peer}",
            kvdb::Keypair::generate_ed25519()
                .public()
                .to_peer_id()
                .to_string(),
        ),
        ("{cid}", super::ABSENT_CID.to_owned()),
        ("{unknown}", format!("{}999999", dot.as_str().unwrap())),
        ("{costly}", format!("(?i){}", "%5Cp%7BAny%7D".repeat(16))),
        ("{backup}", node.path("backup").display().to_string()),
    ];
    let refusals = |resource: &str| {
        let series = format!("kvdb_budget_refusals_total{{resource=\"{resource}\"}}");
        let metrics = root.check("GET", "/metrics", 200).text();
        metrics
            .lines()
            .find(|line| line.starts_with(&series))
            .map(str::to_owned)
    };
    for flood in Flood::against(target) {
        let Flood {
            method, expected, ..
        } = flood;
        println!("{method} {}", flood.target);
        let fill = |target: String, (name, value): &(&str, String)| target.replace(name, value);
        let target = placeholders.iter().fold(flood.target.clone(), fill);
        let body = flood.body();
        let secret = root.create("flood", &flood.token(&document)).secret;
        let length = body.len() + usize::from(flood.body.ends_with("..."));
        let request = format!(
            "{method} {target} HTTP/1.1\r\nhost: localhost\r\nauthorization: Bearer {secret}\r\ncontent-length: {length}\r\n\r\n{body}"
        );
        // More than the node has connections, unless fewer bodies already exceed the cap.
        let count = if flood.is_costly() {
            2_100
        } else {
            scale(200, 2_100)
        };
        let count = count.min(1_200 * MIB / request.len());
        let before = refusals(expected);
        let unread = send_many(&node.url(), count, request.as_bytes());
        match before {
            Some(_) => wait_for("a refusal", || refusals(expected) != before),
            None => drop(until(|| statuses(&unread), |seen| seen.contains(expected))),
        }
        assert_eq!(node.get("/healthz").unwrap().status, 200);
        let put = other.send("PUT", "/v1/databases/e/keys/large", &text);
        assert_eq!(put.status, 200, "{put:?}");
        let got = other.send("GET", "/v1/databases/e/keys/large", "");
        assert_eq!(got.status, 200, "{got:?}");
        for path in ["siblings?key=/b", "list?regex=l"] {
            other.check("GET", &format!("/v1/databases/e/{path}"), 200);
        }
        let header = format!("authorization: Bearer {}\r\n", other.secret);
        let watch = harness::http::stream(&other.url, "/v1/databases/e/watch?from=list", &header);
        assert!(super::read_until(watch.unwrap(), "event: listed").contains("/large"));
        other.check("GET", "/metrics", 200);
        root.check("DELETE", "/v1/tokens/flood", 200);
        drop(unread);
        wait_idle(&root);
    }
}
