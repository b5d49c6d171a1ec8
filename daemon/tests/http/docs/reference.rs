//! Compares the reference pages with what the program accepts and reports.

use std::collections::{BTreeMap, BTreeSet};

use daemon::config::Settings;
use daemon::problem::Code;

use super::page::{Page, code_spans, released_manual};
use crate::support::{TestNode, command};

fn assert_same<T: Ord + std::fmt::Debug>(documented: &BTreeSet<T>, actual: &BTreeSet<T>) {
    let missing: Vec<_> = actual.difference(documented).collect();
    let unknown: Vec<_> = documented.difference(actual).collect();
    assert!(!actual.is_empty());
    assert!(
        missing.is_empty() && unknown.is_empty(),
        "undocumented: {missing:?}; not in the program: {unknown:?}"
    );
}

/// The last release's manual cannot list what was added since.
fn assert_documents<T: Ord + std::fmt::Debug>(documented: &BTreeSet<T>, actual: &BTreeSet<T>) {
    if released_manual().is_some() {
        let removed: Vec<_> = documented.difference(actual).collect();
        assert!(!documented.is_empty());
        assert!(removed.is_empty(), "not in the program: {removed:?}");
    } else {
        assert_same(documented, actual);
    }
}

fn first_column(page: &Page) -> impl Iterator<Item = &str> {
    page.rows().flat_map(|row| code_spans(row[0]))
}

/// The help text of a command such as `kvdb db create`.
fn help(name: &str) -> String {
    let output = command(&[])
        .args(name.split(' ').skip(1))
        .arg("-h")
        .output()
        .unwrap();
    assert!(output.status.success(), "{name} -h failed");
    String::from_utf8(output.stdout).unwrap()
}

/// A line has a command and its summary, or a capitalized task and its commands.
fn listed_commands(line: &str) -> Vec<&str> {
    let mut words = line.split([' ', ',']).filter(|it| !it.is_empty());
    match words.next() {
        Some(task) if task.starts_with(char::is_uppercase) => words.collect(),
        command => Vec::from_iter(command),
    }
}

/// Every command with its help text.
pub(super) fn commands() -> BTreeMap<String, String> {
    let mut commands = BTreeMap::new();
    let mut pending = vec!["kvdb".to_owned()];
    while let Some(name) = pending.pop() {
        let text = help(&name);
        let sections = text
            .split("\n\n")
            .filter_map(|section| section.split_once(":\n"));
        let listed = sections
            .filter(|(heading, _)| heading.to_lowercase().ends_with("commands"))
            .flat_map(|(_, list)| list.lines());
        let children = listed
            .flat_map(listed_commands)
            .filter(|child| *child != "help");
        pending.extend(children.map(|child| format!("{name} {child}")));
        commands.insert(name, text);
    }
    commands
}

/// The help is the command reference. Its list of commands is written by hand, whereas the parser generates the man pages.
#[test]
fn help_lists_and_describes_every_command() {
    let dir = tempfile::tempdir().unwrap();
    let written = command(&[]).arg("man").arg(dir.path()).status().unwrap();
    assert!(written.success());
    let pages = std::fs::read_dir(dir.path()).unwrap();
    let actual = pages.map(|page| page.unwrap().file_name().into_string().unwrap());
    let described = commands()
        .into_iter()
        .filter(|(_, help)| !help.trim_start().starts_with("Usage:"))
        .map(|(name, _)| format!("{}.1", name.replace(' ', "-")));
    assert_same(&described.collect(), &actual.collect());
}

#[test]
fn configuration_reference_has_every_setting() {
    let page = Page::read("docs/reference/configuration.md");
    let documented = first_column(&page)
        .map(|key| key.replace('.', "_").to_uppercase())
        .collect();
    let help = help("kvdb run");
    let variables = help
        .split("[env: KVDB_")
        .skip(1)
        .filter_map(|rest| rest.split(['=', ']']).next());
    assert_documents(
        &documented,
        &variables
            .filter(|name| *name != "CONFIG")
            .map(str::to_owned)
            .collect(),
    );
}

#[test]
fn setting_a_documented_default_changes_nothing() {
    let resolve = |setting: &str| {
        let text = format!("data_dir = 'data'\nfleet.single = true\n{setting}");
        let settings = Settings::parse(&text, "".as_ref()).unwrap();
        format!("{:?}", settings.resolve().unwrap())
    };
    let defaults = resolve("");
    let page = Page::read("docs/reference/configuration.md");
    let rows: Vec<_> = page
        .rows()
        .filter(|row| row[1].starts_with('`') && row[0] != "`fleet.single`")
        .collect();
    assert!(!rows.is_empty());
    for row in rows {
        let setting = format!("{} = {}", row[0], row[1]).replace('`', "");
        assert_eq!(resolve(&setting), defaults, "{setting} is not the default");
    }
}

#[test]
fn error_reference_has_every_code_with_its_status() {
    let parse = |name: &str| serde_json::from_value::<Code>(name.into());
    // Serde lists all variants when it rejects an unknown one.
    let variants = parse("?").unwrap_err().to_string();
    let actual = code_spans(&variants)
        .skip(1)
        .map(|name| (parse(name).unwrap().status().0, name))
        .collect();
    let page = Page::read("docs/reference/errors.md");
    let rows = page
        .rows()
        .filter_map(|row| Some((row[0].parse::<u16>().ok()?, row[1])));
    let documented = rows
        .flat_map(|(status, names)| code_spans(names).map(move |name| (status, name)))
        .collect();
    assert_documents(&documented, &actual);
}

#[test]
fn every_health_condition_has_its_severity_and_a_remedy() {
    let page = Page::read("docs/operations/troubleshooting.md");
    let documented = page
        .rows()
        .skip_while(|row| !row.starts_with(&["Condition", "Severity", "Meaning", "Remedy"]))
        .filter(|row| row.get(3).is_some_and(|remedy| !remedy.is_empty()))
        .filter_map(|row| Some((code_spans(row[0]).next()?, row[1])));
    let actual = kvdb::health::Reason::ALL
        .iter()
        .map(|reason| (reason.as_str(), reason.severity().as_str()));
    assert_documents(&documented.collect(), &actual.collect());
}

/// `/metrics` is its own reference, so only `metrics.txt` can show that a metric was lost or renamed.
#[test]
fn every_metric_is_listed_and_described_and_the_reference_names_only_real_ones() {
    let node = TestNode::fleet(1).remove(0);
    // The request counter appears with its first sample.
    node.send("GET", "/healthz", &[], b"");
    let metrics = node.send("GET", "/metrics", &[], b"").text();
    let actual = metrics
        .lines()
        .filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next())
        .collect();
    let described = metrics
        .lines()
        .filter_map(|line| line.strip_prefix("# HELP ")?.split_once(' '))
        .filter_map(|(name, help)| (help.len() > 1).then_some(name));
    assert_same(&described.collect(), &actual);
    assert_same(&include_str!("metrics.txt").lines().collect(), &actual);
    for name in first_column(&Page::read("docs/reference/metrics.md")) {
        assert!(actual.contains(name), "no metric {name}");
    }
}
