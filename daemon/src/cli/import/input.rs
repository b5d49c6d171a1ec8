//! The file, stream or directory that an import reads.

use std::fs::File;
use std::io::{IsTerminal as _, Read, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};

use kvdb_import::{Options, Report, Sink};
use kvdb_platform::terminal::{END_OF_INPUT, input_file};

use crate::cli::failure::Failure;
use crate::cli::input::open_file;
use crate::cli::output::note;
use crate::cli::progress::Progress;

pub(super) enum Input {
    /// A regular file, which can be read twice. Standard input may `start` after the beginning of its file.
    File {
        file: File,
        start: u64,
        length: u64,
    },
    Stream(Box<dyn Read>),
    Terminal,
    Directory(PathBuf),
}

impl Input {
    /// `-` is standard input.
    pub(super) fn open(path: &Path) -> Result<Self, Failure> {
        Ok(if path.as_os_str() == "-" {
            match input_file() {
                Some(file) => Self::of_file(file),
                None if std::io::stdin().is_terminal() => Self::Terminal,
                None => Self::Stream(Box::new(std::io::stdin().lock())),
            }
        } else if path.is_dir() {
            Self::Directory(path.to_owned())
        } else {
            Self::of_file(open_file(path)?)
        })
    }

    fn of_file(mut file: File) -> Self {
        if let Ok(metadata) = file.metadata()
            && metadata.is_file()
            && let Ok(start) = file.stream_position()
        {
            let length = metadata.len();
            return Self::File {
                file,
                start,
                length,
            };
        }
        Self::Stream(Box::new(file))
    }

    /// A bar for [`Self::read`].
    pub(super) fn progress(&self, action: &str) -> Progress {
        match self {
            Self::File { start, length, .. } => {
                let progress = Progress::bytes(action);
                progress.set(*start, *length);
                progress
            }
            Self::Stream(_) => Progress::bytes(action),
            // A bar would overwrite what the user types.
            Self::Terminal => Progress::hidden(),
            Self::Directory(_) => Progress::items(action, "files"),
        }
    }

    pub(super) fn read(
        &mut self,
        options: &Options,
        progress: &Progress,
        sink: Sink<'_>,
    ) -> Result<Report, Failure> {
        Ok(match self {
            Self::File { file, start, .. } => {
                file.seek(SeekFrom::Start(*start)).map_err(|error| {
                    Failure::bad_input(format!("cannot read the input: {error}"))
                })?;
                kvdb_import::read(&mut progress.reader(file), options, sink)
            }
            Self::Stream(stream) => kvdb_import::read(&mut progress.reader(stream), options, sink),
            Self::Terminal => {
                note(format!(
                    "reading records from the terminal; press {END_OF_INPUT} to finish"
                ));
                kvdb_import::read(&mut std::io::stdin().lock(), options, sink)
            }
            Self::Directory(path) => kvdb_import::read_directory(path, options, &mut |entry| {
                progress.advance();
                sink(entry)
            }),
        })
    }
}
