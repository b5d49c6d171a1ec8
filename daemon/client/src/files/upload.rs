//! Sends a file, from its start or from the end of an upload that matches it.

use std::fs::{File, Metadata};
use std::io::{self, BufRead as _, BufReader, Read, Seek as _};
use std::path::Path;
use std::time::{Duration, Instant};

use crdt::Key;
use sha2::{Digest as _, Sha256};

use super::{Observer, PIECE_BYTES};
use crate::api::{ResumableUpload, ResumableUploads, Uploaded};
use crate::client::ExtraHeader;
use crate::problem::{Code, Outcome};
use crate::retry::Attempts;
use crate::url::Url;
use crate::{ClientError, Database, WriteOptions, read_json};

/// More than a server's disk or quota can have left after it has refused a chunk.
const PROBE_BYTES: u64 = 8 << 20;
/// A server ends a request whose body pauses for so long.
const MAX_PAUSE: Duration = Duration::from_secs(60);

impl Database {
    /// As [`Self::put_file`], with progress.
    #[doc(hidden, alias = "internal")]
    pub fn put_file_observed(
        &self,
        key: &Key,
        path: &Path,
        options: &WriteOptions,
        observer: Observer<'_>,
    ) -> Result<Uploaded, ClientError> {
        let unreadable =
            |error| ClientError::bad_input(format!("cannot read {}: {error}", path.display()));
        let mut file = File::open(path).map_err(unreadable)?;
        let before = file.metadata().map_err(unreadable)?;
        if before.is_dir() {
            return Err(unreadable(io::ErrorKind::IsADirectory.into()));
        }
        // The files of /proc claim to be empty.
        if !before.is_file() || before.len() == 0 {
            return self.put_stream(key, &mut file, options);
        }
        let length = before.len();
        let mut furthest = 0;
        let mut unanswered = None;
        let mut attempt = |attempts: &mut Attempts| {
            let url = self.file_write_url(key, options)?.with("length", length);
            let offers = self.prepare(key, Some(length), options)?;
            let resume = matching(&mut file, offers).map_err(unreadable)?;
            if resume.is_none()
                && let Some(error) = unanswered.take()
            {
                // The file may be stored, and a new upload would replace the writes in between.
                attempts.end_if_written();
                return Err(error);
            }
            let url = match &resume {
                None => url,
                Some(upload) => url
                    .with("resume", &upload.id)
                    .with("offset", upload.offset)
                    .with("sha256", &upload.sha256),
            };
            let mut unchanged = Unchanged {
                file: &file,
                before: &before,
                position: resume.map_or(0, |upload| upload.offset),
                observer: &mut *observer,
            };
            let result = self.send_body(key, &url, &mut unchanged, Some(length), options);
            if let Err(error) = &result
                && error.outcome != Outcome::NotWritten
            {
                unanswered = Some(error.clone());
            }
            if unchanged.position > furthest {
                furthest = unchanged.position;
                attempts.progressed();
            }
            result
        };
        // Without the deadline, which is for each chunk.
        self.client().retry_with("", true, |_, attempts| {
            attempt(attempts).inspect_err(|error| {
                // Another member may have space, but waiting will hardly free enough for a file.
                if matches!(error.code(), Some(Code::DiskFull | Code::HistoryFull)) {
                    attempts.try_other_servers();
                }
            })
        })
    }

    pub(super) fn put_stream(
        &self,
        key: &Key,
        reader: &mut dyn Read,
        options: &WriteOptions,
    ) -> Result<Uploaded, ClientError> {
        let url = self.file_write_url(key, options)?;
        self.prepare(key, None, options)?;
        // The server's limit on a pause applies only once the request is open.
        let mut first = Vec::new();
        let began = Read::take(&mut *reader, 1).read_to_end(&mut first);
        began.map_err(|cause| source_failure(&cause))?;
        // A terminal reports its end only once.
        let limit = if first.is_empty() { 0 } else { u64::MAX };
        let mut source = Read::chain(first.as_slice(), Read::take(reader, limit));
        self.send_body(key, &url, &mut source, None, options)
    }

    fn prepare(
        &self,
        key: &Key,
        length: Option<u64>,
        options: &WriteOptions,
    ) -> Result<Vec<ResumableUpload>, ClientError> {
        let url = self
            .file_url("uploads", key)
            .optional("length", length)
            .optional("durability", options.durability)
            .optional("attempt", options.attempt.then_some(true));
        // In the query, the deadline would also limit the wait for the server's hashes.
        let millis = options.deadline.map(|time| time.as_millis().to_string());
        let deadline = millis.map(|millis| ExtraHeader::new("kvdb-deadline-ms", millis));
        let response = self.client().post_read_with(&url, deadline.as_ref(), b"")?;
        let offers: ResumableUploads = read_json(response, true)?;
        Ok(offers.uploads)
    }

    fn send_body(
        &self,
        key: &Key,
        url: &Url,
        reader: &mut dyn Read,
        length: Option<u64>,
        options: &WriteOptions,
    ) -> Result<Uploaded, ClientError> {
        let mut body = Body {
            reader,
            max_pause: MAX_PAUSE,
            sent: 0,
            end: None,
        };
        let error = match self.client().put_stream(url, &mut body) {
            Ok(response) => return read_json(response, false),
            Err(error) => error,
        };
        match body.end {
            Some(Err(cause)) => Err(source_failure(&cause)),
            None if error.problem.is_none() && error.retry => {
                // A server that refuses a chunk closes the connection, and its response is lost.
                let needed = length.unwrap_or(body.sent + PROBE_BYTES);
                let refusal = self.prepare(key, Some(needed), options).err();
                Err(refusal.filter(|it| it.problem.is_some()).unwrap_or_else(|| {
                    ClientError::retry(format!(
                        "the upload broke off after {} bytes, and the file is unchanged; the server's log may have the cause",
                        body.sent
                    ))
                }))
            }
            _ => Err(error),
        }
    }
}

fn source_failure(cause: &io::Error) -> ClientError {
    let message = format!("cannot read the file, so it was not stored: {cause}");
    if cause.kind() == io::ErrorKind::TimedOut {
        ClientError::retry(message)
    } else {
        ClientError::bad_input(message)
    }
}

/// Finds an upload that has stored the start of the file, and leaves the file at the first byte to send.
fn matching(file: &mut File, offers: Vec<ResumableUpload>) -> io::Result<Option<ResumableUpload>> {
    for offer in offers {
        file.rewind()?;
        let mut hasher = Sha256::new();
        let mut start = BufReader::with_capacity(PIECE_BYTES, (&*file).take(offer.offset));
        while let piece @ [_, ..] = start.fill_buf()? {
            hasher.update(piece);
            let length = piece.len();
            start.consume(length);
        }
        if hex::encode(hasher.finalize()) == offer.sha256 {
            return Ok(Some(offer));
        }
    }
    file.rewind()?;
    Ok(None)
}

/// Reads a file, and fails instead of ending if it has changed. The server then sees a truncated body.
struct Unchanged<'a> {
    file: &'a File,
    before: &'a Metadata,
    position: u64,
    observer: Observer<'a>,
}

impl Read for Unchanged<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.before.len();
        let count = self.file.read(buffer)?;
        self.position += count as u64;
        (self.observer)(self.position, length)?;
        if count == 0 || self.position > length {
            let modified = self.file.metadata()?.modified().ok();
            if self.position != length || modified != self.before.modified().ok() {
                return Err(io::Error::other("it changed during the upload"));
            }
        }
        Ok(count)
    }
}

/// A request's body, which records how it has ended.
struct Body<'a> {
    reader: &'a mut dyn Read,
    max_pause: Duration,
    sent: u64,
    end: Option<io::Result<()>>,
}

impl Body<'_> {
    /// Fails after a pause at which the server has given up. Sending the end after that would leave the outcome unknown.
    fn read_in_time(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let began = Instant::now();
        let count = self.reader.read(buffer)?;
        if began.elapsed() < self.max_pause {
            return Ok(count);
        }
        let seconds = self.max_pause.as_secs();
        let cause = format!(
            "it paused for {seconds} s or more, after which a server ends an upload; write it to a local file first"
        );
        Err(io::Error::new(io::ErrorKind::TimedOut, cause))
    }
}

impl Read for Body<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            match self.read_in_time(buffer) {
                Ok(count) => {
                    self.sent += count as u64;
                    self.end = (count == 0).then_some(Ok(()));
                    return Ok(count);
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => {
                    self.end = Some(Err(error));
                    return Err(io::Error::other("the source failed"));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::problem::Outcome;

    #[test]
    fn body_does_not_end_after_a_long_pause() {
        let mut source = io::empty();
        let mut body = Body {
            reader: &mut source,
            max_pause: Duration::ZERO,
            sent: 0,
            end: None,
        };
        body.read(&mut [0; 8]).unwrap_err();
        let error = source_failure(&body.end.unwrap().unwrap_err());
        assert!(error.to_string().contains("paused for 0 s"), "{error}");
        assert!(error.retry && error.outcome == Outcome::NotWritten);
    }
}
