//! Positions, errors, and the summary of what an import left out.

use std::fmt::{self, Display};
use std::path::PathBuf;

use crate::Format;

/// Distinct notes in a report. Further ones are counted together.
const MAX_NOTES: usize = 50;
/// Characters of a key or field name that a message quotes.
const MAX_QUOTED_CHARS: usize = 100;

/// A place in the input. Numbers start at 1.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Position {
    /// The line on which a record starts.
    Line(u64),
    /// An element of a JSON array, which may share its line with others.
    Element { line: u64, number: u64 },
    /// A file in a directory tree.
    File(PathBuf),
}

impl Position {
    /// An error at this position.
    pub fn error(&self, cause: impl Display) -> ImportError {
        ImportError {
            position: self.clone(),
            cause: cause.to_string(),
        }
    }
}

impl Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Line(line) => write!(f, "line {line}"),
            Self::Element { line, number } => write!(f, "line {line}, record {number}"),
            Self::File(path) => write!(f, "{}", path.display()),
        }
    }
}

/// Invalid or unreadable input.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{position}: {cause}")]
pub struct ImportError {
    /// Where the problem is.
    pub position: Position,
    /// The field and what is wrong with it.
    pub cause: String,
}

/// One kind of skipped or doubtful input.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Note {
    /// What happened.
    pub message: String,
    /// How often it happened.
    pub count: u64,
    /// Where it first happened.
    pub first: Position,
}

impl Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.first, self.message)?;
        if self.count > 1 {
            write!(f, " (and {} more)", self.count - 1)?;
        }
        Ok(())
    }
}

/// What a reader found besides entries and errors.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Report {
    /// The format that was read. `None` for a directory, or if there was nothing to detect it from.
    pub format: Option<Format>,
    /// Everything that was not carried over.
    pub notes: Vec<Note>,
    /// Why the input may be only a part of its source.
    pub incomplete: Option<String>,
}

impl Report {
    /// Adds a note, or counts another occurrence of it.
    pub fn note(&mut self, position: &Position, message: &str) {
        const OVERFLOW: &str = "further warnings are not shown";
        let mut notes = self.notes.iter_mut();
        if let Some(note) = notes.find(|note| note.message == message || note.message == OVERFLOW) {
            note.count += 1;
        } else {
            let message = if self.notes.len() < MAX_NOTES {
                message
            } else {
                OVERFLOW
            };
            self.notes.push(Note {
                message: message.to_owned(),
                count: 1,
                first: position.clone(),
            });
        }
    }
}

/// Quotes a key or name, shortened if it is long.
pub(crate) fn quote(name: &str) -> String {
    let short: String = name.chars().take(MAX_QUOTED_CHARS).collect();
    let more = if short.len() < name.len() { "..." } else { "" };
    format!("{short:?}{more}")
}
