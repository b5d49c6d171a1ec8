//! TCP proxies that cut and delay the links between members.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::PathBuf;
use std::sync::{Arc, Condvar, Mutex, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use crate::{Fleet, free_port, loopback};

/// Reads that one direction of a connection buffers before it applies backpressure.
const QUEUE: usize = 4_096;

/// Controls each direction of each link separately. Dropping it heals the links and refuses new connections.
pub struct Links {
    /// Indexed by sender, then receiver.
    directions: Vec<Vec<Arc<Direction>>>,
    /// Each proxy accepts connections while its sender is alive.
    proxies: Vec<(u16, mpsc::Sender<()>)>,
    /// The members' working directories, if connections are attributed by process.
    homes: Vec<PathBuf>,
}

#[derive(Default)]
struct Direction {
    fault: Mutex<Fault>,
    changed: Condvar,
}

#[derive(Clone, Copy, Default)]
struct Fault {
    cut: bool,
    delay: Duration,
}

impl Links {
    /// Routes all traffic between the members of a stopped fleet through proxies. Turns discovery and relays off, so that
    /// no member finds another route.
    pub fn install(fleet: &mut Fleet) -> Self {
        Self::route(fleet, Vec::new())
    }

    /// As [`Self::install`], for nodes that join by invitation and so learn of each other's proxies. A connection belongs to the
    /// process that opened it, whichever proxy it uses. Needs Linux.
    pub fn install_by_process(fleet: &mut Fleet) -> Self {
        let homes = fleet
            .nodes
            .iter()
            .map(|node| node.dir.path().canonicalize());
        let homes = homes.map(Result::unwrap).collect();
        Self::route(fleet, homes)
    }

    fn route(fleet: &mut Fleet, homes: Vec<PathBuf>) -> Self {
        let mut links = Self::new(fleet.nodes.len());
        links.homes = homes;
        for from in fleet.members() {
            let others = fleet.members().filter(|to| *to != from);
            let ports: Vec<_> = others
                .map(|to| links.proxy(from, to, fleet[to].peer))
                .collect();
            fleet[from]
                .bootstrap(&ports)
                .set("KVDB_P2P_DISCOVERY", "false")
                .set("KVDB_P2P_RELAY", "false")
                .set("KVDB_P2P_ADVERTISE", loopback(free_port()));
        }
        links
    }

    /// Puts a proxy that adds `delay` in each direction before each of these ports, and returns the proxies' ports.
    pub fn before(ports: &[u16], delay: Duration) -> (Self, Vec<u16>) {
        let mut links = Self::new(1);
        links.delay(0, 0, delay);
        let ports = ports.iter().map(|port| links.proxy(0, 0, *port)).collect();
        (links, ports)
    }

    fn new(size: usize) -> Self {
        let row = |_| (0..size).map(|_| Arc::default()).collect();
        Self {
            directions: (0..size).map(row).collect(),
            proxies: Vec::new(),
            homes: Vec::new(),
        }
    }

    /// Holds back all bytes from one member to another until [`Self::heal`]. They then arrive, as TCP would retransmit them.
    pub fn cut(&self, from: usize, to: usize) {
        self.directions[from][to].update(|fault| fault.cut = true);
    }

    /// Cuts both directions of all links of a member.
    pub fn isolate(&self, member: usize) {
        for other in 0..self.directions.len() {
            self.cut(member, other);
            self.cut(other, member);
        }
    }

    /// Adds latency from one member to another until [`Self::heal`].
    pub fn delay(&self, from: usize, to: usize, delay: Duration) {
        self.directions[from][to].update(|fault| fault.delay = delay);
    }

    /// Removes the cuts and delays between two members.
    pub fn restore(&self, one: usize, other: usize) {
        for (from, to) in [(one, other), (other, one)] {
            self.directions[from][to].update(|fault| *fault = Fault::default());
        }
    }

    /// Removes all cuts and delays.
    pub fn heal(&self) {
        for direction in self.directions.iter().flatten() {
            direction.update(|fault| *fault = Fault::default());
        }
    }

    /// Returns the port through which `from` reaches `to`, which listens on `target`.
    fn proxy(&mut self, from: usize, to: usize, target: u16) -> u16 {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let (alive, dropped) = mpsc::channel();
        self.proxies.push((port, alive));
        let directions = self.directions.clone();
        let homes = self.homes.clone();
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                if dropped.try_recv() == Err(mpsc::TryRecvError::Disconnected) {
                    return;
                }
                if let Ok(server) = TcpStream::connect(("127.0.0.1", target)) {
                    let from = dialer(&client, &homes).unwrap_or(from);
                    forward(&client, &server, Arc::clone(&directions[from][to]));
                    forward(&server, &client, Arc::clone(&directions[to][from]));
                }
            }
        });
        port
    }
}

/// The index of the working directory of the process that opened a connection.
fn dialer(client: &TcpStream, homes: &[PathBuf]) -> Option<usize> {
    homes.first()?;
    let ends = [client.peer_addr().ok()?, client.local_addr().ok()?];
    let [source, target] = ends.map(|end| format!(":{:04X}", end.port()));
    let sockets = fs::read_to_string("/proc/net/tcp").ok()?;
    let socket = sockets.lines().find_map(|line| {
        let fields: Vec<_> = line.split_whitespace().collect();
        let matches = fields[1].ends_with(&source) && fields[2].ends_with(&target);
        matches.then(|| PathBuf::from(format!("socket:[{}]", fields[9])))
    })?;
    fs::read_dir("/proc").ok()?.flatten().find_map(|process| {
        let home = fs::read_link(process.path().join("cwd")).ok()?;
        let member = homes.iter().position(|it| *it == home)?;
        let mut files = fs::read_dir(process.path().join("fd")).ok()?.flatten();
        let owns = files.any(|file| fs::read_link(file.path()).is_ok_and(|it| it == socket));
        owns.then_some(member)
    })
}

impl Drop for Links {
    fn drop(&mut self) {
        self.heal();
        for (port, alive) in self.proxies.drain(..) {
            drop(alive);
            // Wakes the thread that accepts.
            drop(TcpStream::connect(("127.0.0.1", port)));
        }
    }
}

impl Direction {
    fn update(&self, change: impl FnOnce(&mut Fault)) {
        change(&mut self.fault.lock().unwrap());
        self.changed.notify_all();
    }

    /// Blocks until bytes that were sent at this time may be delivered.
    fn wait_until_due(&self, sent: Instant) {
        let mut fault = self.fault.lock().unwrap();
        loop {
            let left = fault.delay.saturating_sub(sent.elapsed());
            fault = match (fault.cut, left.is_zero()) {
                (false, true) => return,
                (false, false) => self.changed.wait_timeout(fault, left).unwrap().0,
                (true, _) => self.changed.wait(fault).unwrap(),
            };
        }
    }
}

/// Copies one direction of a connection. Its end is delayed like any byte.
fn forward(from: &TcpStream, to: &TcpStream, direction: Arc<Direction>) {
    let mut from = from.try_clone().unwrap();
    let mut to = to.try_clone().unwrap();
    drop(to.set_nodelay(true));
    let (queue, queued) = mpsc::sync_channel(QUEUE);
    thread::spawn(move || {
        let mut buffer = [0; 16 << 10];
        loop {
            let length = from.read(&mut buffer).unwrap_or(0);
            if queue
                .send((Instant::now(), buffer[..length].to_vec()))
                .is_err()
                || length == 0
            {
                return;
            }
        }
    });
    thread::spawn(move || {
        for (sent, bytes) in queued {
            direction.wait_until_due(sent);
            if bytes.is_empty() || to.write_all(&bytes).is_err() {
                break;
            }
        }
        drop(to.shutdown(Shutdown::Write));
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fault_holds_back_one_direction_until_it_is_healed() {
        let faults: [fn(&Links); 2] = [
            |links| links.cut(0, 1),
            |links| links.delay(0, 1, Duration::from_secs(3_600)),
        ];
        for inject in faults {
            let mut links = Links::new(2);
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            let port = links.proxy(0, 1, listener.local_addr().unwrap().port());
            inject(&links);
            let mut client = TcpStream::connect(("127.0.0.1", port)).unwrap();
            let mut server = listener.accept().unwrap().0;
            client.write_all(b"held").unwrap();
            client.shutdown(Shutdown::Write).unwrap();
            // Many round trips through the proxy's other direction give the held bytes time to leak.
            for _ in 0..100 {
                server.write_all(b"x").unwrap();
                client.read_exact(&mut [0]).unwrap();
            }
            server.set_nonblocking(true).unwrap();
            assert!(server.peek(&mut [0]).is_err(), "bytes passed the fault");
            server.set_nonblocking(false).unwrap();
            links.heal();
            assert_eq!(std::io::read_to_string(server).unwrap(), "held");
        }
    }
}
