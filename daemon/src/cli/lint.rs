//! The `lint` command: finds risky key layouts in a listing.

use std::collections::{BTreeMap, HashMap};

use clap::{Args, ValueEnum};
use kvdb_client::{Entry, KeyBuilder, Method};
use serde::Serialize;
use serde_json::Value;

use super::failure::Failure;
use super::hints::empty_prefix;
use super::list;
use super::output::{escape, note, print, print_json};
use super::progress::Progress;
use super::read_flags::ReadArgs;
use super::server_flags::ClientArgs;

/// Samples kept per rule.
const MAX_SAMPLES: usize = 5;
/// Memory for the names that the case rule remembers.
const MAX_NAME_BYTES: usize = 32 << 20;
/// Approximate cost of a remembered name, excluding its text.
const NAME_OVERHEAD_BYTES: usize = 128;

#[derive(Args)]
pub(super) struct LintArgs {
    /// Only keys below this prefix
    #[arg(default_value = "/")]
    prefix: String,
    /// Rules to skip
    #[arg(long, value_name = "RULE,...", value_delimiter = ',')]
    skip: Vec<Rule>,
    /// Print the report as JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    read: ReadArgs,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum, Serialize, strum::Display,
)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
enum Rule {
    /// Keys with differing siblings, a sign of an incomplete identity or of competing claims
    Conflict,
    /// JSON arrays with several items, maps of records with the same fields, and objects that only wrap either
    Collection,
    /// Outside a fleet: keys named `lock`, `.lock`, `mutex`, `leader` or `lease`, or directly below `locks`, `mutexes` or `leases`
    Lock,
    /// Neighbours out of numeric order, such as `v10` before `v9`
    Number,
    /// Segments such as `user:42` and `user_42_email`
    Compound,
    /// Names below one prefix that differ only in letter case
    Case,
}

impl Rule {
    /// The problem and its fix.
    fn advice(self) -> (&'static str, &'static str) {
        match self {
            Self::Conflict => (
                "concurrent writers shared a key, and reads return only one value",
                "put the writer or the rest of the entry's identity in the path; merge existing values with `kvdb resolve`",
            ),
            Self::Collection => (
                "a value holds a collection, so concurrent updates lose entries",
                "store one entry per key and list the prefix",
            ),
            Self::Lock => (
                "a key is named like a lock, but conditions and TTLs do not exclude other writers",
                "give each claimant its own key and choose the winner on read",
            ),
            Self::Number => (
                "numbers are listed out of order",
                "zero-pad numbers to a fixed width",
            ),
            Self::Compound => (
                "a segment joins several fields, which a prefix cannot select",
                "use one segment per field, as in /user/42/email",
            ),
            Self::Case => (
                "names differ only in case",
                "fold the case before building the key",
            ),
        }
    }
}

#[derive(Default, Serialize)]
struct Report {
    keys: u64,
    findings: BTreeMap<Rule, Finding>,
    /// Names that did not fit in [`MAX_NAME_BYTES`], so their case variants may be missed.
    untracked_names: u64,
}

#[derive(Default, Serialize)]
struct Finding {
    count: u64,
    problem: &'static str,
    fix: &'static str,
    /// Each sample is one key or prefix, or two that clash.
    samples: Vec<Vec<String>>,
}

/// `kvdb lint`
pub(super) fn lint(args: &LintArgs) -> Result<(), Failure> {
    let mut options = list::options(&args.prefix, None, &args.read)?;
    let mut linter = Linter::new(&args.skip, MAX_NAME_BYTES);
    let progress = Progress::items("checking", "keys");
    let database = args.client.database()?;
    let mut has_siblings = false;
    for entry in database.list_with(&options.prefix, &options.read)? {
        let entry = entry?;
        has_siblings |= entry.siblings > 1;
        linter.check(&entry);
        progress.advance();
    }
    // A listing does not show whether a key's siblings differ.
    if has_siblings && !args.skip.contains(&Rule::Conflict) {
        options.conflicts = true;
        options.keys_only = true;
        list::for_each(&database, &options, |record, _| {
            linter.record(Rule::Conflict, "", &[&record.key.unwrap_or_default()]);
            Ok(())
        })?;
    }
    drop(progress);
    let mut report = linter.report;
    if report.findings.contains_key(&Rule::Lock) && is_member(&args.client)? {
        report.findings.remove(&Rule::Lock);
    }
    if args.json {
        print_json(&report)?;
    } else {
        for (rule, finding) in &report.findings {
            print(format!("{rule} ({}): {}", finding.count, finding.problem))?;
            for sample in &finding.samples {
                print(format!("    {}", escape(&sample.join(" and "))))?;
            }
            print(format!("  fix: {}", finding.fix))?;
        }
        let count: u64 = report.findings.values().map(|finding| finding.count).sum();
        print(format!("keys checked: {}, findings: {count}", report.keys))?;
    }
    if report.keys == 0 {
        let cause = empty_prefix(
            Some(&database),
            &args.client,
            &options.prefix,
            &options.read,
            "kvdb get",
        );
        note(format!("nothing was checked; {cause}"));
    }
    if report.untracked_names > 0 {
        note(format!(
            "the case rule reached its memory limit and may have missed variants of {} names",
            report.untracked_names
        ));
    }
    if report.findings.is_empty() {
        return Ok(());
    }
    Err(Failure::absent(
        "found risky keys; fix them, or use --skip RULE if the layout is intended",
    ))
}

/// Whether the server is a fleet member, whose conditions do exclude other writers. Any token may ask this way.
fn is_member(args: &ClientArgs) -> Result<bool, Failure> {
    let response = args
        .server
        .client()?
        .send(Method::GET, "/healthz", "", &[])?;
    Ok(response.headers().contains_key("kvdb-served-by"))
}

struct Linter<'a> {
    skip: &'a [Rule],
    report: Report,
    /// One level per segment of the previous key. Keys with a common prefix are adjacent in a listing.
    levels: Vec<Level>,
    free_bytes: usize,
}

/// The children of one prefix so far. A child that is itself a prefix ends with a slash.
#[derive(Default)]
struct Level {
    current: String,
    last_numbered: String,
    /// Spellings by folded name.
    names: HashMap<String, String>,
    name_bytes: usize,
}

impl<'a> Linter<'a> {
    fn new(skip: &'a [Rule], free_bytes: usize) -> Self {
        Self {
            skip,
            report: Report::default(),
            levels: Vec::new(),
            free_bytes,
        }
    }

    fn check(&mut self, entry: &Entry) {
        self.report.keys += 1;
        for (rule, violated) in [
            (
                Rule::Collection,
                serde_json::from_slice(&entry.value).is_ok_and(|json| is_collection(&json)),
            ),
            (Rule::Lock, is_lock(&entry.key)),
            (Rule::Compound, entry.key.split('/').any(is_compound)),
        ] {
            if violated {
                self.record(rule, "", &[&entry.key]);
            }
        }
        let mut parent = String::new();
        for (depth, name) in entry.key.split_inclusive('/').enumerate() {
            if self
                .levels
                .get(depth)
                .is_none_or(|level| level.current != name)
            {
                let mut finished = self.levels.drain(depth..);
                let mut level = finished.next().unwrap_or_default();
                self.free_bytes += finished.map(|level| level.name_bytes).sum::<usize>();
                self.check_number(&mut level, &parent, name);
                self.check_case(&mut level, &parent, name);
                name.clone_into(&mut level.current);
                self.levels.push(level);
            }
            parent.push_str(name);
        }
    }

    fn check_number(&mut self, level: &mut Level, parent: &str, name: &str) {
        let Some((stem, number)) = numbered(name) else {
            return;
        };
        if numbered(&level.last_numbered).is_some_and(|last| last.0 == stem && last.1 > number) {
            self.record(Rule::Number, parent, &[&level.last_numbered, name]);
        }
        name.clone_into(&mut level.last_numbered);
    }

    fn check_case(&mut self, level: &mut Level, parent: &str, name: &str) {
        if self.skip.contains(&Rule::Case) {
            return;
        }
        let folded = KeyBuilder::fold_case(name);
        if let Some(other) = level.names.get(&folded) {
            return self.record(Rule::Case, parent, &[other, name]);
        }
        // Lowercase ASCII sorts after its uppercase variants, so it need not be remembered.
        if name.is_ascii() && folded == name {
            return;
        }
        let bytes = NAME_OVERHEAD_BYTES + folded.len() + name.len();
        if bytes > self.free_bytes {
            self.report.untracked_names += 1;
            return;
        }
        self.free_bytes -= bytes;
        level.name_bytes += bytes;
        level.names.insert(folded, name.to_owned());
    }

    fn record(&mut self, rule: Rule, parent: &str, names: &[&str]) {
        if self.skip.contains(&rule) {
            return;
        }
        let finding = self.report.findings.entry(rule).or_default();
        (finding.problem, finding.fix) = rule.advice();
        finding.count += 1;
        if finding.samples.len() < MAX_SAMPLES {
            finding
                .samples
                .push(names.iter().map(|name| format!("{parent}{name}")).collect());
        }
    }
}

/// An array, a map of records with the same fields, or an object that only wraps one of these.
fn is_collection(json: &Value) -> bool {
    match json {
        Value::Array(items) => items.len() > 1,
        Value::Object(fields) if fields.len() == 1 => fields.values().any(is_collection),
        Value::Object(fields) => {
            let mut records = fields.values().map(Value::as_object);
            records.next().flatten().is_some_and(|first| {
                !first.is_empty()
                    && records.all(|next| next.is_some_and(|next| next.keys().eq(first.keys())))
            })
        }
        _ => false,
    }
}

/// Matches `/jobs/lock` and `/locks/job`, but not claims stored below them.
fn is_lock(key: &str) -> bool {
    let names = [
        &["lock", ".lock", "mutex", "leader", "lease"][..],
        &["locks", "mutexes", "leases"],
    ];
    key.rsplit('/')
        .zip(names)
        .any(|(segment, names)| names.iter().any(|name| segment.eq_ignore_ascii_case(name)))
}

/// Matches `user:42` and `user_42_email`, but not UUIDs, dates, IP addresses or names such as `node-1`.
fn is_compound(segment: &str) -> bool {
    let is_word = |text: &str| {
        text.chars().all(char::is_alphabetic) && !text.chars().all(|c| c.is_ascii_hexdigit())
    };
    let parts: Vec<&str> = segment.split(['_', '-']).collect();
    segment.split_once([':', '|']).is_some_and(|(first, rest)| is_word(first) && !rest.is_empty())
        || parts.windows(3).any(|parts| matches!(parts, [kind, id, field] if is_word(kind) && id.parse::<u64>().is_ok() && is_word(field)))
}

/// The stem and number of a name such as `7`, `v7/` or `part-7.csv`. Hashes and dotted versions have none.
fn numbered(name: &str) -> Option<(&str, u128)> {
    let is_digit = |c: char| c.is_ascii_digit();
    let (stem, rest) = name.split_at(name.find(is_digit)?);
    let (digits, suffix) = rest.split_at(rest.find(|c| !is_digit(c)).unwrap_or(rest.len()));
    if suffix.contains(is_digit) || suffix.starts_with(char::is_alphabetic) {
        return None;
    }
    Some((stem, digits.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scan(keys: &str, value: &str, memory: usize) -> Report {
        let mut linter = Linter::new(&[], memory);
        let mut keys: Vec<_> = keys.split(' ').collect();
        keys.sort_unstable();
        for key in keys {
            linter.check(&Entry {
                key: key.into(),
                value: value.into(),
                dot: String::new(),
                siblings: 1,
            });
        }
        linter.report
    }

    fn rules(keys: &str, value: &str) -> Vec<Rule> {
        scan(keys, value, MAX_NAME_BYTES)
            .findings
            .into_keys()
            .collect()
    }

    #[test]
    fn risky_layouts_violate_one_rule_each() {
        for (keys, rule) in [
            ("/log/9 /log/10", Rule::Number),
            ("/v9/a /v10/a /v10/b", Rule::Number),
            ("/part-9.csv /part-10.csv", Rule::Number),
            ("/u/Ada/x /u/Bob/x /u/ada/y", Rule::Case),
            ("/ÿ /Ÿ", Rule::Case),
            ("/user:42", Rule::Compound),
            ("/user_42_email/x", Rule::Compound),
            ("/jobs/lock", Rule::Lock),
            ("/locks/job", Rule::Lock),
        ] {
            assert_eq!(rules(keys, ""), [rule], "{keys}");
        }
        for value in ["[1,2]", r#"{"ids":[1,2]}"#, r#"{"a":{"x":1},"b":{"x":2}}"#] {
            assert_eq!(rules("/a", value), [Rule::Collection], "{value}");
        }
    }

    #[test]
    fn ordinary_layouts_pass() {
        for keys in [
            "/log/09 /log/10 /a/10 /b/9",
            "/a/Ada /b/ada /A-b /A-b/c",
            "/node-1 /max_open_files /us-east-1 /Cargo.lock",
            "/10.0.0.1:80 /9.0.0.1:80 /fe80::1 /2026-01-02T03:04:05Z",
            "/123e4567-dead-4123-beef-426614174000 /1234abc /99abcde",
            "/leader/00000000000000000001/a",
        ] {
            assert_eq!(rules(keys, ""), [], "{keys}");
        }
        for value in ["[info] x", "{}", r#"{"name":"a","position":[1,2]}"#] {
            assert_eq!(rules("/a", value), [], "{value}");
        }
    }

    #[test]
    fn memory_is_bounded_and_reused_after_each_prefix() {
        let report = scan(
            "/a/X /a/Y /a/x /a/y /b/Z /b/z",
            "[1,2]",
            NAME_OVERHEAD_BYTES + 2,
        );
        assert_eq!(report.untracked_names, 1);
        assert_eq!(
            report.findings[&Rule::Case].samples,
            [["/a/X", "/a/x"], ["/b/Z", "/b/z"]]
        );
        let collections = &report.findings[&Rule::Collection];
        assert_eq!(
            (collections.count, collections.samples.len()),
            (6, MAX_SAMPLES)
        );
    }
}
