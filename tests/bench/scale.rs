//! How costs grow with the number of members, peers and databases, on real processes with default settings.

use std::ops::Range;
use std::thread::sleep;
use std::time::{Duration, Instant};

use harness::{Fleet, Node, program, stdout, wait_for, wait_ok};

use crate::report::{Bound, Report, median};
use crate::rows::{Scale, value};

/// The size of the small cluster.
const FEW_NODES: usize = 4;
const FEW_DATABASES: usize = 300;
const CREATORS: usize = 8;
const WRITE_INTERVAL: Duration = Duration::from_millis(100);

#[expect(clippy::cast_precision_loss, reason = "small counts")]
fn float(count: usize) -> f64 {
    count as f64
}

/// The mean CPU seconds that a node uses during `work`.
fn cpu_per_node(nodes: &[Node], work: impl FnOnce()) -> f64 {
    let total = || -> f64 {
        nodes
            .iter()
            .map(|node| harness::cpu_seconds(node.pid()))
            .sum()
    };
    let before = total();
    work();
    (total() - before) / float(nodes.len())
}

/// In percent of a core.
fn idle_cpu(nodes: &[Node], scale: &Scale) -> f64 {
    sleep(scale.settled);
    let window = scale.idle / 2;
    100.0 * cpu_per_node(nodes, || sleep(window)) / window.as_secs_f64()
}

fn add_pair(
    report: &mut Report,
    name: &str,
    [few, many]: [f64; 2],
    unit: &'static str,
    bound: Bound,
) {
    report.add(name, many / few, "x", bound);
    report.add(format!("{name}.few"), few, unit, Bound::None);
    report.add(format!("{name}.many"), many, unit, Bound::None);
}

/// Returns the median time from the start of a process to its readiness, among the last three joins.
fn grow(nodes: &mut Vec<Node>, size: usize) -> f64 {
    let mut times = Vec::new();
    while nodes.len() < size {
        let token = stdout(&mut nodes[0].cli(&["invite"]));
        let mut node = Node::new(program());
        let start = Instant::now();
        node.spawn_command(&mut node.server(&["up", "--join", &token]));
        node.wait_ready();
        times.push(start.elapsed().as_secs_f64());
        nodes.push(node);
    }
    median(times.into_iter().rev().take(3).collect())
}

pub(crate) fn members(scale: &Scale, report: &mut Report) {
    let mut nodes = Fleet::invited(program(), 1).nodes;
    let [few, many] =
        [FEW_NODES, scale.nodes].map(|size| (grow(&mut nodes, size), idle_cpu(&nodes, scale)));
    add_pair(
        report,
        "many-members.join",
        [few.0, many.0],
        "s",
        Bound::AtMost(3.0),
    );
    add_pair(
        report,
        "many-members.idle",
        [few.1, many.1],
        "% core",
        Bound::AtMost(2.0),
    );
}

/// The cost of a series of writes.
struct WriteCost {
    /// Per write and node.
    cpu_ms: f64,
    /// Until the last write is on every node.
    everywhere_seconds: f64,
}

/// Writes at each node in turn.
fn write_cost(nodes: &[Node], scale: &Scale) -> WriteCost {
    let writes = scale.latencies / 5;
    let path = |number| format!("/v1/databases/default/keys/{}/{number}", nodes.len());
    let cpu = cpu_per_node(nodes, || {
        for (number, node) in (0..writes).zip(nodes.iter().cycle()) {
            sleep(WRITE_INTERVAL);
            wait_ok("a put", || {
                node.request("PUT", &path(number), value(number))
            });
        }
    });
    let start = Instant::now();
    for node in nodes {
        wait_ok("the last write", || node.get(&path(writes - 1)));
    }
    WriteCost {
        cpu_ms: 1_000.0 * cpu / float(writes),
        everywhere_seconds: start.elapsed().as_secs_f64(),
    }
}

pub(crate) fn peers(scale: &Scale, report: &mut Report) {
    let mut nodes: Vec<Node> = Vec::new();
    let [(few_idle, few), (many_idle, many)] = [FEW_NODES, scale.nodes].map(|size| {
        while nodes.len() < size {
            let mut node = Node::new(program()).keyed();
            node.bootstrap(nodes.first().map(|seed| seed.peer).as_slice());
            node.start();
            nodes.push(node);
        }
        (idle_cpu(&nodes, scale), write_cost(&nodes, scale))
    });
    add_pair(
        report,
        "many-peers.idle",
        [few_idle, many_idle],
        "% core",
        Bound::AtMost(2.0),
    );
    add_pair(
        report,
        "many-peers.write",
        [few.cpu_ms, many.cpu_ms],
        "ms",
        Bound::AtMost(1.5),
    );
    report.add(
        "many-peers.everywhere",
        many.everywhere_seconds,
        "s",
        Bound::None,
    );
}

/// Creates each database and writes to it. Returns the databases per second.
fn create(nodes: &[Node], numbers: Range<usize>) -> f64 {
    let start = Instant::now();
    std::thread::scope(|scope| {
        for (creator, node) in (0..CREATORS).zip(nodes.iter().cycle()) {
            let own = numbers.clone().skip(creator).step_by(CREATORS);
            scope.spawn(move || {
                for path in own.map(|number| format!("/v1/databases/idle-{number}")) {
                    // If a response is lost, the retry finds that the database exists.
                    let exists = |status| status < 300 || status == 409;
                    wait_for("a database", || {
                        node.request("PUT", &path, "{}")
                            .is_some_and(|it| exists(it.status))
                    });
                    wait_ok("a put", || {
                        node.request("PUT", &format!("{path}/keys/k"), value(0))
                    });
                }
            });
        }
    });
    float(numbers.len()) / start.elapsed().as_secs_f64()
}

pub(crate) fn databases(scale: &Scale, report: &mut Report) {
    let mut nodes = Fleet::invited(program(), 3).nodes;
    nodes.iter_mut().for_each(Node::wait_ready);
    let few = FEW_DATABASES.min(scale.databases / 2);
    let rates = [0..few, few..scale.databases].map(|numbers| create(&nodes, numbers));
    add_pair(
        report,
        "idle-databases.create",
        rates,
        "per s",
        Bound::AtLeast(0.7),
    );
    report.add(
        "idle-databases.made",
        float(scale.databases),
        "",
        Bound::None,
    );
    report.add(
        "idle-databases",
        idle_cpu(&nodes, scale),
        "% core",
        Bound::AtMost(1.0),
    );
    let node = &mut nodes[2];
    node.stop();
    let start = Instant::now();
    node.spawn_command(&mut node.server(&["up"]));
    node.wait_ready();
    report.add(
        "idle-databases.restart",
        start.elapsed().as_secs_f64(),
        "s",
        Bound::AtMost(5.0),
    );
}
