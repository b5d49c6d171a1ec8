//! A minimal Redis client that never retries, and returns replies as text.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;

use crate::{Node, TIMEOUT, free_port};

/// Makes a node serve the Redis protocol from its next start.
pub fn enable(node: &mut Node) {
    node.set("KVDB_REDIS_LISTEN", format!("127.0.0.1:{}", free_port()));
}

/// The address that [`enable`] chose.
pub fn address(node: &Node) -> String {
    node.env["KVDB_REDIS_LISTEN"].to_str().unwrap().to_owned()
}

/// A command as an array of bulk strings.
pub fn encode(words: impl IntoIterator<Item: AsRef<[u8]>>) -> Vec<u8> {
    let bulk = |word: &[u8]| [format!("${}\r\n", word.len()).as_bytes(), word, b"\r\n"].concat();
    let words: Vec<_> = words.into_iter().map(|word| bulk(word.as_ref())).collect();
    [format!("*{}\r\n", words.len()).into(), words.concat()].concat()
}

pub struct Connection(BufReader<TcpStream>);

#[expect(clippy::missing_errors_doc, reason = "all are errors of the socket")]
impl Connection {
    pub fn open(address: &str) -> io::Result<Self> {
        let stream = TcpStream::connect(address)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.set_write_timeout(Some(TIMEOUT))?;
        Ok(Self(BufReader::new(stream)))
    }

    #[track_caller]
    pub fn to(node: &Node) -> Self {
        Self::open(&address(node)).unwrap()
    }

    pub fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.get_mut().write_all(bytes)
    }

    /// The next reply: `+OK`, `-ERR …`, `:1`, `nil`, the text of a bulk string, or `[a b]` for any aggregate.
    pub fn receive(&mut self) -> io::Result<String> {
        let mut line = String::new();
        self.0.read_line(&mut line)?;
        let line = line
            .strip_suffix("\r\n")
            .ok_or(io::ErrorKind::UnexpectedEof)?;
        match (&line[..1], line[1..].parse::<usize>()) {
            ("_", _) | ("$" | "*", Err(_)) => Ok("nil".into()),
            ("$", Ok(length)) => {
                let mut bytes = vec![0; length + 2];
                self.0.read_exact(&mut bytes)?;
                Ok(String::from_utf8_lossy(&bytes[..length]).into())
            }
            (kind @ ("*" | ">" | "%"), Ok(count)) => {
                let items = (0..count * (1 + usize::from(kind == "%"))).map(|_| self.receive());
                Ok(format!(
                    "[{}]",
                    items.collect::<io::Result<Vec<_>>>()?.join(" ")
                ))
            }
            _ => Ok(line.into()),
        }
    }

    /// Sends a command whose words are separated by spaces.
    pub fn call(&mut self, command: &str) -> io::Result<String> {
        self.send(&encode(command.split(' ')))?;
        self.receive()
    }

    /// Sends the commands, separated by `; `, as one pipeline. Returns the replies in the same form.
    #[track_caller]
    pub fn ask(&mut self, commands: &str) -> String {
        let commands: Vec<_> = commands
            .split("; ")
            .map(|command| encode(command.split(' ')))
            .collect();
        self.send(&commands.concat()).unwrap();
        let replies: Vec<_> = commands.iter().map(|_| self.receive().unwrap()).collect();
        replies.join("; ")
    }

    /// Whether the server closes the connection without another reply.
    pub fn is_closed(&mut self) -> bool {
        self.receive()
            .is_err_and(|error| error.kind() == io::ErrorKind::UnexpectedEof)
    }
}
