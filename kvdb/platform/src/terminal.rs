//! The standard streams, and the shell in which the user types commands.

use std::fmt::Write as _;
use std::fs::File;
use std::io::{self, IsTerminal as _};

use crate::system::terminal as system;

/// The keys that end the input at a terminal.
pub const END_OF_INPUT: &str = if cfg!(windows) {
    "Ctrl-Z and Enter"
} else {
    "Ctrl-D"
};

/// The regular file from which standard input is redirected. It shares its position with standard input.
pub fn input_file() -> Option<File> {
    system::input_file()
}

/// Whether standard output is redirected to a regular file.
pub fn is_output_a_file() -> bool {
    system::is_output_a_file()
}

/// Syncs the file to which standard output is redirected.
pub fn sync_output() -> io::Result<()> {
    crate::fs::sync_file(&system::output()?)
}

/// Prepares standard error for ANSI colours. Returns `false` if it is not a terminal that shows them.
pub fn enable_colours() -> bool {
    io::stderr().is_terminal() && system::enable_colours()
}

/// Whether a script, and not the user's shell, is known to have started this process. Windows cannot tell.
#[cfg(feature = "program")]
pub fn is_run_by_script() -> bool {
    system::is_run_by_script()
}

/// Quotes one word of a command that the user may paste into a shell. Unless the word `is_printable`, only ASCII is left of it.
pub fn quote(word: &str, is_printable: bool) -> String {
    if cfg!(windows) {
        quote_for_windows(word, is_printable)
    } else {
        quote_for_unix(word, is_printable)
    }
}

fn quote_for_unix(word: &str, is_printable: bool) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"/._-:,+@".contains(&byte);
    if !word.is_empty() && word.bytes().all(is_plain) {
        return word.to_owned();
    }
    if is_printable {
        return format!("'{}'", word.replace('\'', r"'\''"));
    }
    let mut quoted = "$'".to_owned();
    for byte in word.bytes() {
        if is_plain(byte) {
            quoted.push(byte.into());
        } else {
            // Octal, because some shells read more than two hex digits.
            let _ = write!(quoted, "\\{byte:03o}");
        }
    }
    quoted + "'"
}

/// The result is inert in PowerShell and in `cmd`. Only PowerShell reads the escapes, which few words need.
pub(crate) fn quote_for_windows(word: &str, is_printable: bool) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || r"/\._-:+".contains(c);
    if !word.is_empty() && word.chars().all(is_plain) {
        return word.to_owned();
    }
    let mut quoted = "\"".to_owned();
    for (at, c) in word.char_indices() {
        // PowerShell takes typographic quotes for plain ones, and a final backslash would escape the closing quote.
        let is_active =
            "\"$`%!\u{201c}\u{201d}\u{201e}".contains(c) || c == '\\' && at + 1 == word.len();
        if !is_active && (is_printable || is_plain(c)) {
            quoted.push(c);
            continue;
        }
        for unit in c.encode_utf16(&mut [0; 2]) {
            let _ = write!(quoted, "$([char]{unit})");
        }
    }
    quoted + "\""
}
