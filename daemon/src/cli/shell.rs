//! Quotes the words of a command that a user may paste into a shell.

use std::fmt::Write as _;

use super::output::escape;

/// One word, without any character that would control a terminal.
pub(super) fn quote(word: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"/._-:,+@".contains(&byte);
    if !word.is_empty() && word.bytes().all(is_plain) {
        return word.to_owned();
    }
    if escape(word) == word {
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

/// A flag with its value.
pub(super) fn flag(name: &str, value: &str) -> String {
    let separator = if value.starts_with('-') { '=' } else { ' ' };
    format!("--{name}{separator}{}", quote(value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoted_words_are_inert_in_shells_and_terminals() {
        assert_eq!(quote("/notes/a-1"), "/notes/a-1");
        assert_eq!(quote("/it's $HOME"), r"'/it'\''s $HOME'");
        assert_eq!(quote("/a\n'\u{1b}1"), r"$'/a\012\047\0331'");
        assert_eq!(flag("db", "-x"), "--db=-x");
    }
}
