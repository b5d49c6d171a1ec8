//! Checks that the program accepts every command, flag, variable and setting that the user pages show.

use std::collections::BTreeSet;

use daemon::config::Settings;

use super::page::{Page, code_spans};
use super::reference::commands;
use crate::support::command;

/// Flags of other programs that the prose shows without their command.
const FOREIGN_FLAGS: &[&str] = &["--force-reinstall"];
/// Stands for the peer ids that the pages abbreviate.
const PEER: &str = "12D3KooWKVTXXoUx3P1aJiUAePK31QSgH85e4QzM6k8MQYfM9RXD";
const SECTIONS: &[&str] = &["fleet", "history", "http", "p2p", "redis", "store"];

/// The code spans of the prose, and the lines of the shell blocks without their comments.
fn shown(page: &Page) -> impl Iterator<Item = &str> {
    let scripts = page.blocks.iter().filter(|block| block.language == "sh");
    let lines = scripts.flat_map(|script| script.code.lines());
    let lines = lines.filter_map(|line| line.split("# ").next());
    code_spans(&page.prose).chain(lines)
}

/// The arguments of each call of `kvdb` in a line of shell.
fn calls(line: &str) -> impl Iterator<Item = Vec<&str>> {
    let simple_commands = line.split(['|', '&', ';', '(', ')', '>']);
    simple_commands.filter_map(|simple| {
        let words: Vec<_> = simple.split_whitespace().collect();
        let is_prefix = |word: &&str| ["sudo", "npx"].contains(word) || word.contains('=');
        let call = match words.as_slice() {
            ["sudo", "-u", _, call @ ..] => call,
            words => &words[words.iter().take_while(|word| is_prefix(word)).count()..],
        };
        let arguments = call.strip_prefix(&["kvdb"])?;
        // A shell function may take the command from its own arguments.
        if arguments.first()?.starts_with("\"$") {
            return None;
        }
        let arguments = arguments.iter().copied();
        Some(arguments.take_while(|word| *word != "--").collect())
    })
}

fn flag(word: &str) -> Option<&str> {
    let is_flag = word.starts_with('-') && word.contains(char::is_alphabetic);
    word.split('=').next().filter(|_| is_flag)
}

/// Whether the parser knows these words, which may end with a flag that lacks its value. With `-h`, nothing runs.
fn is_accepted(words: &[&str]) -> bool {
    let output = command(words).arg("-h").output().unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    output.status.success() || error.contains("a value is required")
}

#[test]
fn unknown_commands_and_flags_are_noticed() {
    let line = "A=1 kvdb db create x --db=y | sudo -u kvdb kvdb lock /a -- ls -l; rm kvdb";
    assert_eq!(
        Vec::from_iter(calls(line)),
        [&["db", "create", "x", "--db=y"][..], &["lock", "/a"]]
    );
    assert!(is_accepted(&["subscribe", "--timeout"]));
    for words in [
        &["absent"][..],
        &["db", "absent"],
        &["put", "--absent"],
        &["subscribe", "--absent"],
    ] {
        assert!(!is_accepted(words), "{words:?}");
    }
}

#[test]
fn commands_take_the_flags_that_they_are_shown_with() {
    let pages = Page::for_users();
    let mut usages = BTreeSet::new();
    for call in pages.iter().flat_map(shown).flat_map(calls) {
        // The last of these words may be arguments.
        let is_name = |word: &&str| word.starts_with(char::is_lowercase);
        let name: Vec<_> = call.iter().copied().take_while(is_name).collect();
        let flags = call.iter().copied().filter_map(flag);
        usages.extend(flags.map(|flag| [&name[..], &[flag]].concat()));
        usages.insert(name);
    }
    assert!(usages.len() > 100, "{usages:?}");
    usages.retain(|usage| !is_accepted(usage));
    assert!(usages.is_empty(), "the program refuses {usages:?}");
}

#[test]
fn flags_without_a_command_belong_to_one() {
    let pages = Page::for_users();
    let spans = pages.iter().flat_map(|page| code_spans(&page.prose));
    let spans = spans.filter(|span| span.starts_with("--"));
    let mut flags: BTreeSet<_> = spans
        .flat_map(str::split_whitespace)
        .filter_map(flag)
        .collect();
    assert!(flags.contains("--server"));
    let commands = commands();
    let listed: BTreeSet<_> = commands.values().flat_map(|help| words(help)).collect();
    flags.retain(|flag| !listed.contains(flag) && !FOREIGN_FLAGS.contains(flag));
    // The help omits some flags.
    for name in commands.keys() {
        let name: Vec<_> = name.split(' ').skip(1).collect();
        flags.retain(|flag| !is_accepted(&[&name[..], &[*flag]].concat()));
    }
    assert!(flags.is_empty(), "no command takes {flags:?}");
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|letter: char| !letter.is_alphanumeric() && !matches!(letter, '-' | '_'))
}

#[test]
fn variables_belong_to_a_command() {
    let pages = Page::for_users();
    let names = pages.iter().flat_map(shown).flat_map(words);
    let mut variables: BTreeSet<_> = names
        .filter(|name| {
            name.strip_prefix("KVDB_")
                .is_some_and(|rest| !rest.is_empty())
        })
        .collect();
    assert!(variables.contains("KVDB_SERVER"));
    for help in commands().values() {
        for word in words(help) {
            variables.remove(word);
        }
    }
    assert!(variables.is_empty(), "no command reads {variables:?}");
}

#[test]
fn examples_of_settings_are_valid() {
    let is_setting = |text: &&str| {
        let key = text.trim_start_matches('[');
        let section = key.split(['.', ']']).next().unwrap();
        SECTIONS.contains(&section) && text.contains(" = ")
    };
    let pages = Page::for_users();
    let blocks = pages.iter().flat_map(|page| &page.blocks);
    let files = blocks.filter(|block| block.language == "toml");
    let spans = pages.iter().flat_map(|page| code_spans(&page.prose));
    let examples = files.map(|file| file.code.as_str()).chain(spans);
    let examples: Vec<_> = examples.filter(is_setting).collect();
    assert!(!examples.is_empty());
    let refused: Vec<_> = examples
        .into_iter()
        .filter_map(|example| {
            let text = example.replace("12D3Koo…", PEER).replace("12D3…", PEER);
            Some((example, Settings::parse(&text, "".as_ref()).err()?))
        })
        .collect();
    assert!(refused.is_empty(), "{refused:?}");
}
