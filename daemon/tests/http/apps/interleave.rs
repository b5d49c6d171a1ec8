//! Forces interleavings: an operation runs behind a proxy that forwards a request only when the test says so.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::thread::JoinHandle;
use std::time::Duration;

use daemon::testing::Cluster;
use kvdb_client::problem::{Code, Problem};
use kvdb_client::{Client, Database, new_request};

use super::{DATABASE, Result};

const RETRIES: Duration = Duration::from_secs(60);

/// An operation that is paused before a request, or has returned.
pub(super) struct Paused<T> {
    listener: TcpListener,
    server: String,
    thread: JoinHandle<Result<T>>,
    next: Option<(TcpStream, Request)>,
}

#[derive(Clone)]
pub(super) struct Request {
    server: String,
    head: String,
    body: Vec<u8>,
}

/// Wakes the proxy with an empty connection when the operation returns or panics.
struct Done(std::net::SocketAddr);

impl Drop for Done {
    fn drop(&mut self) {
        drop(TcpStream::connect(self.0));
    }
}

impl<T: Send + 'static> Paused<T> {
    /// Runs the first `requests` requests of an operation against the cluster's last member.
    pub(super) fn after(
        requests: usize,
        cluster: &Cluster,
        operation: impl FnOnce(Database) -> Result<T> + Send + 'static,
    ) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let held = listener.try_clone().unwrap();
        let thread = std::thread::spawn(move || {
            let _done = (Done(address), held);
            let client = Client::new([format!("http://{address}")])?
                .with_probe_timeout(None)
                .with_retries(RETRIES);
            operation(client.database(&DATABASE.parse()?))
        });
        let server = cluster.urls().pop().unwrap();
        let mut paused = Self {
            listener,
            server,
            thread,
            next: None,
        };
        paused.accept();
        (0..requests).for_each(|_| paused.step());
        paused
    }

    /// Runs the reads before the operation's next write, and then `requests` more requests.
    pub(super) fn after_reads(mut self, requests: usize) -> Self {
        while matches!(&self.next, Some((_, request)) if request.head.starts_with("GET")) {
            self.step();
        }
        (0..requests).for_each(|_| self.step());
        self
    }

    pub(super) fn has_returned(&self) -> bool {
        self.next.is_none()
    }

    pub(super) fn finish(mut self) -> Result<T> {
        while !self.has_returned() {
            self.step();
        }
        self.thread.join().unwrap()
    }

    /// Fails the next request with an unknown outcome, and returns it for late delivery.
    pub(super) fn abandon(mut self) -> Request {
        let (mut client, request) = self.next.take().unwrap();
        // Marked as permanent, as if the client's retries had run out.
        let problem = Problem {
            status: 501,
            retry: false,
            ..Problem::new(Code::NoAnswer, "injected")
        };
        let body = serde_json::to_string(&problem).unwrap();
        write!(
            client,
            "HTTP/1.1 501 Injected\r\nconnection: close\r\n\r\n{body}"
        )
        .unwrap();
        drop(client);
        self.accept();
        assert!(
            self.finish().is_err(),
            "an unknown outcome was acknowledged"
        );
        request
    }

    /// Finishes the operation and returns copies of its remaining requests, as a failover can leave them behind.
    pub(super) fn duplicate(mut self) -> Result<Vec<Request>> {
        let mut copies = Vec::new();
        while let Some((_, request)) = &self.next {
            copies.push(request.clone());
            self.step();
        }
        self.finish().map(|_| copies)
    }

    fn step(&mut self) {
        let Some((mut client, request)) = self.next.take() else {
            return;
        };
        client.write_all(&request.send()).unwrap();
        drop(client);
        self.accept();
    }

    fn accept(&mut self) {
        let mut client = BufReader::new(self.listener.accept().unwrap().0);
        let mut head = String::new();
        let mut body = Vec::new();
        for line in client
            .by_ref()
            .lines()
            .map(|line| line.unwrap())
            .take_while(|line| !line.is_empty())
        {
            if let Some(length) = line.strip_prefix("content-length: ") {
                body.resize(length.parse().unwrap(), 0);
            }
            if !line.starts_with("host: ") {
                head.extend([&line, "\r\n"]);
            }
        }
        client.read_exact(&mut body).unwrap();
        let server = self.server.clone();
        self.next =
            (!head.is_empty()).then(|| (client.into_inner(), Request { server, head, body }));
    }
}

impl Request {
    fn send(&self) -> Vec<u8> {
        let address = self.server.strip_prefix("http://").unwrap();
        let head = format!("{}host: {address}\r\nconnection: close\r\n\r\n", self.head);
        let mut server = TcpStream::connect(address).unwrap();
        let mut response = Vec::new();
        server
            .write_all(&[head.as_bytes(), &self.body].concat())
            .unwrap();
        server.read_to_end(&mut response).unwrap();
        response
    }

    /// Delivers a write late. A plain one gets a new id, as if its record had expired. Does nothing for a read.
    pub(super) fn deliver_late(&self) -> Result {
        let words: Vec<_> = self.head.split(' ').collect();
        let Some((path, query)) = words[1].split_once("request=") else {
            return Ok(());
        };
        if self.head.contains("\nif-") {
            self.send();
            return Ok(());
        }
        let path = format!("{path}request={}{}", new_request(), &query[32..]);
        let kind = self
            .head
            .lines()
            .find_map(|line| line.strip_prefix("content-type: "));
        let client = Client::new([&self.server])?.with_retries(RETRIES);
        client.send(words[0].parse()?, &path, kind.unwrap_or(""), &self.body)?;
        Ok(())
    }
}

/// Calls `round` with 0, 1, 2 and so on, until it reports that its operation returned within that many requests.
pub(super) fn at_every_request(mut round: impl FnMut(usize) -> Result<bool>) -> Result {
    let mut requests = 0;
    while !round(requests).map_err(|error| format!("after {requests} requests: {error}"))? {
        requests += 1;
    }
    assert!(requests > 1, "nothing was interleaved");
    Ok(())
}

/// As [`at_every_request`], for every pair of pauses in two operations.
pub(super) fn at_every_pair(mut round: impl FnMut(usize, usize) -> Result<(bool, bool)>) -> Result {
    at_every_request(|first| {
        let mut returned = (false, false);
        at_every_request(|second| {
            returned = round(first, second)?;
            Ok(returned.1)
        })?;
        Ok(returned.0)
    })
}
