//! A bounded queue of log lines, and the only thread that waits for their reader.
//!
//! `tracing-appender` bounds lines instead of bytes, and prints to standard output if its last flush times out. Under systemd, that
//! is the same stalled socket.

use std::io::{self, Write};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, mpsc};
use std::time::Duration;

/// Lines are dropped while this much waits.
const MAX_QUEUED_BYTES: usize = 4 << 20;
/// The longest wait for a stalled reader at startup and at exit.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);

static DROPPED: AtomicU64 = AtomicU64::new(0);

/// The log lines that this process could not write.
pub(crate) fn dropped_lines() -> u64 {
    DROPPED.load(Relaxed)
}

enum Message {
    Line(Vec<u8>),
    Flush(mpsc::Sender<()>),
}

/// Each write is one line, which is queued or dropped whole.
pub(crate) struct Queue {
    messages: mpsc::Sender<Message>,
    backlog: Arc<Backlog>,
}

#[derive(Default)]
struct Backlog {
    bytes: AtomicUsize,
    /// Lines dropped since the last warning.
    unreported: AtomicU64,
}

impl Queue {
    pub(super) fn start(output: impl Write + Send + 'static) -> io::Result<Self> {
        let ((messages, received), backlog) = (mpsc::channel(), Arc::<Backlog>::default());
        let shared = Arc::clone(&backlog);
        std::thread::Builder::new()
            .name("kvdb-log".to_owned())
            .spawn(move || write_lines(&received, &shared, output))?;
        Ok(Self { messages, backlog })
    }

    pub(crate) fn push(&self, line: &[u8]) {
        let add = |bytes| (bytes < MAX_QUEUED_BYTES).then_some(bytes + line.len());
        if self
            .backlog
            .bytes
            .fetch_update(Relaxed, Relaxed, add)
            .is_ok()
        {
            drop(self.messages.send(Message::Line(line.to_vec())));
        } else {
            self.backlog.unreported.fetch_add(1, Relaxed);
            DROPPED.fetch_add(1, Relaxed);
        }
    }

    /// Blocks until the queued lines are written, or the timeout ends.
    pub(crate) fn wait(&self) {
        let (done, written) = mpsc::channel();
        drop(self.messages.send(Message::Flush(done)));
        let _ = written.recv_timeout(FLUSH_TIMEOUT);
    }
}

impl Write for &Queue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.push(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn write_lines(messages: &mpsc::Receiver<Message>, backlog: &Backlog, mut output: impl Write) {
    for message in messages {
        let line = match message {
            Message::Line(line) => line,
            Message::Flush(done) => {
                let _ = done.send(());
                continue;
            }
        };
        if output.write_all(&line).is_err() {
            DROPPED.fetch_add(1, Relaxed);
        }
        if backlog.bytes.fetch_sub(line.len(), Relaxed) < MAX_QUEUED_BYTES / 2
            && let lines @ 1.. = backlog.unreported.swap(0, Relaxed)
        {
            tracing::warn!(
                lines,
                "dropped log lines; check the reader of standard error"
            );
        }
    }
}
