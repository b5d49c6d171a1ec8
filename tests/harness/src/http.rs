//! A minimal HTTP client that sends paths and headers exactly as given, and never retries.

use std::fmt;
use std::io::{self, Read, Write as _};
use std::net::TcpStream;

use serde_json::Value;

#[derive(Clone)]
pub struct Response {
    pub status: u16,
    pub head: String,
    pub body: Vec<u8>,
    /// The body was chunked and its last chunk is missing.
    pub truncated: bool,
}

impl Response {
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    #[track_caller]
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    /// The `code` of an error response.
    pub fn code(&self) -> String {
        self.json()["code"].as_str().unwrap_or_default().to_owned()
    }

    pub fn header(&self, name: &str) -> Option<&str> {
        let mut headers = self.head.lines().filter_map(|line| line.split_once(':'));
        let found = headers.find(|(other, _)| other.eq_ignore_ascii_case(name));
        found.map(|(_, value)| value.trim())
    }

    /// The response if its status is 200.
    pub fn ok(self) -> Option<Self> {
        (self.status == 200).then_some(self)
    }
}

impl fmt::Debug for Response {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.status, self.text())
    }
}

/// Starts a GET and returns the socket, from which the head and the unchunked body can be read at any pace.
///
/// # Errors
/// If the server does not accept the request.
pub fn stream(url: &str, path: &str, headers: &str) -> io::Result<TcpStream> {
    let address = url.strip_prefix("http://").expect("an http URL");
    let mut socket = TcpStream::connect(address)?;
    socket.set_read_timeout(Some(crate::TIMEOUT))?;
    let head = format!("GET {path} HTTP/1.0\r\nhost: {address}\r\n{headers}\r\n");
    socket.write_all(head.as_bytes())?;
    Ok(socket)
}

/// Reads a stream to its end and keeps only the last 200 bytes.
pub fn tail(mut stream: impl Read) -> String {
    let mut last = Vec::new();
    let mut buffer = vec![0; 1 << 16];
    while let length @ 1.. = stream.read(&mut buffer).unwrap() {
        last.extend_from_slice(&buffer[..length]);
        last.drain(..last.len().saturating_sub(200));
    }
    String::from_utf8_lossy(&last).into_owned()
}

/// Sends one request to `http://HOST:PORT`. Returns `None` if the connection fails or the response is cut short.
pub fn request(
    url: &str,
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: &[u8],
) -> Option<Response> {
    let address = url.strip_prefix("http://").expect("an http URL");
    let mut headers = headers.to_vec();
    let length = body.len().to_string();
    if !headers.iter().any(|(name, _)| *name == "host") {
        headers.push(("host", address));
    }
    if !headers.iter().any(|(name, _)| *name == "transfer-encoding") {
        headers.push(("content-length", &length));
    }
    let lines = headers
        .iter()
        .flat_map(|(name, value)| [name, ": ", value, "\r\n"]);
    let lines: String = lines.collect();
    let head = format!("{method} {path} HTTP/1.1\r\nconnection: close\r\n{lines}\r\n");
    let mut socket = TcpStream::connect(address).ok()?;
    socket.set_read_timeout(Some(crate::TIMEOUT)).ok()?;
    // A server may reject a body and close the connection before reading all of it.
    drop(socket.write_all(&[head.as_bytes(), body].concat()));
    let mut bytes = Vec::new();
    drop(socket.read_to_end(&mut bytes));
    parse(&bytes, method)
}

/// Parses the response to a request with this method. Returns `None` if it is cut short.
pub fn parse(bytes: &[u8], method: &str) -> Option<Response> {
    let (head, body) = split(bytes, b"\r\n\r\n")?;
    let mut response = Response {
        status: head.split(' ').nth(1)?.parse().ok()?,
        head: head.to_owned(),
        body: Vec::new(),
        truncated: false,
    };
    if response.header("transfer-encoding") == Some("chunked") {
        response.truncated = decode_chunks(body, &mut response.body).is_none();
    } else {
        response.body = body.to_vec();
    }
    let length = response.header("content-length");
    let complete = method == "HEAD" || length.is_none_or(|text| text.parse() == Ok(body.len()));
    complete.then_some(response)
}

fn split<'a>(bytes: &'a [u8], separator: &[u8]) -> Option<(&'a str, &'a [u8])> {
    let at = bytes
        .windows(separator.len())
        .position(|window| window == separator)?;
    Some((
        str::from_utf8(&bytes[..at]).ok()?,
        &bytes[at + separator.len()..],
    ))
}

fn decode_chunks(mut bytes: &[u8], body: &mut Vec<u8>) -> Option<()> {
    loop {
        let (length, rest) = split(bytes, b"\r\n")?;
        let length = usize::from_str_radix(length, 16).ok()?;
        if length == 0 {
            return Some(());
        }
        body.extend_from_slice(rest.get(..length)?);
        bytes = rest.get(length + 2..)?;
    }
}
