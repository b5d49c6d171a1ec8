//! The `tree` command.

use clap::{Args, value_parser};
use kvdb_client::Next;

use super::failure::Failure;
use super::list;
use super::output::{escape, note, print};
use super::read_flags::ReadArgs;
use super::server_flags::ClientArgs;

/// Drawing a branch depends on the lines below it, so all lines are kept in memory.
const MAX_LINES: i64 = 100_000;

#[derive(Args)]
pub(super) struct TreeArgs {
    /// Only keys below this prefix
    #[arg(default_value = "/")]
    prefix: String,
    /// Show this many levels, and count the keys below them
    #[arg(short = 'L', long, value_parser = value_parser!(u16).range(1..))]
    depth: Option<u16>,
    /// Stop after this many lines
    #[arg(long, default_value = "1000", value_parser = value_parser!(u32).range(1..=MAX_LINES))]
    limit: u32,
    #[command(flatten)]
    read: ReadArgs,
    #[command(flatten)]
    client: ClientArgs,
}

struct Line {
    level: usize,
    /// A segment, with a trailing slash if it is a prefix.
    name: String,
    /// The keys that end at this line or are collapsed into it.
    keys: u64,
    is_last_child: bool,
}

/// `kvdb tree`
pub(super) fn tree(args: &TreeArgs) -> Result<(), Failure> {
    let mut options = list::options(&args.prefix, None, &args.read)?;
    options.keys_only = true;
    let database = args.client.database()?;
    let mut records = database.scan(&options)?;
    let limit = args.limit as usize;
    let mut tree = Tree::default();
    while tree.lines.len() <= limit
        && let Next::Record(record, _) = records.next()?
    {
        let key = record.key.unwrap_or_default();
        let below = key.strip_prefix(&options.prefix).unwrap_or(&key);
        let segments = below.trim_start_matches('/').split_inclusive('/');
        tree.add(segments.take(args.depth.unwrap_or(u16::MAX).into()));
    }
    print(escape(&options.prefix))?;
    let mut indent: Vec<&str> = Vec::new();
    for line in tree.lines.iter().take(limit) {
        let (branch, below) = if line.is_last_child {
            ("└── ", "    ")
        } else {
            ("├── ", "│   ")
        };
        let count = match (line.name.ends_with('/'), line.keys) {
            (false, _) | (_, 0) => "",
            (_, 1) => " (1 key)",
            (_, keys) => &format!(" ({keys} keys)"),
        };
        indent.truncate(line.level);
        let name = escape(&line.name);
        print(format!("{}{branch}{name}{count}", indent.concat()))?;
        indent.push(below);
    }
    if tree.lines.is_empty() {
        list::note_empty(Some(&database), &args.client, &options);
    } else if tree.lines.len() > limit {
        note(if i64::from(args.limit) < MAX_LINES {
            "more results; raise --limit, or give a longer prefix"
        } else {
            "more results; give a longer prefix"
        });
    }
    Ok(())
}

#[derive(Default)]
struct Tree {
    lines: Vec<Line>,
    /// The indexes of the previous key's lines.
    path: Vec<usize>,
}

impl Tree {
    /// Adds the next key in byte order, in which the keys below a prefix are adjacent.
    fn add<'a>(&mut self, segments: impl Iterator<Item = &'a str>) {
        for (level, name) in segments.enumerate() {
            match self.path.get(level).and_then(|at| self.lines.get_mut(*at)) {
                Some(previous) if previous.name == name => continue,
                Some(previous) => previous.is_last_child = false,
                None => {}
            }
            self.path.truncate(level);
            self.path.push(self.lines.len());
            self.lines.push(Line {
                level,
                name: name.to_owned(),
                keys: 0,
                is_last_child: true,
            });
        }
        if let Some(line) = self.lines.last_mut() {
            line.keys += 1;
        }
    }
}
