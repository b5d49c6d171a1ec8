//! Reads the Markdown subset that the manual uses: fenced code, `#` headings, inline links and tables.

use std::fs;
use std::path::{Path, PathBuf};

pub(super) struct Page {
    pub(super) path: PathBuf,
    /// Everything outside code blocks.
    pub(super) prose: String,
    pub(super) blocks: Vec<CodeBlock>,
}

pub(super) struct CodeBlock {
    pub(super) language: String,
    pub(super) code: String,
}

/// Resolved at run time, because one target directory serves several checkouts.
pub(super) fn root() -> PathBuf {
    let package = std::env::var("CARGO_MANIFEST_DIR").expect("cargo runs this test");
    Path::new(&package).parent().unwrap().to_owned()
}

/// A directory with the last release's manual, if that is to be checked instead of today's.
pub(super) fn released_manual() -> Option<PathBuf> {
    std::env::var_os("KVDB_TEST_MANUAL").map(PathBuf::from)
}

fn manual_root() -> PathBuf {
    released_manual().unwrap_or_else(root)
}

impl Page {
    pub(super) fn read(path: impl AsRef<Path>) -> Self {
        let path = manual_root().join(path);
        let text = fs::read_to_string(&path).unwrap();
        let mut page = Self {
            path,
            prose: String::new(),
            blocks: Vec::new(),
        };
        let mut lines = text.split_inclusive('\n');
        while let Some(line) = lines.next() {
            match line.trim_start().strip_prefix("```") {
                Some(language) => {
                    let code = lines
                        .by_ref()
                        .take_while(|line| !line.trim_start().starts_with("```"))
                        .collect();
                    page.blocks.push(CodeBlock {
                        language: language.trim().to_owned(),
                        code,
                    });
                }
                None => page.prose.push_str(line),
            }
        }
        page
    }

    pub(super) fn all() -> Vec<Self> {
        let mut pages = Vec::new();
        let mut directories = vec![manual_root()];
        while let Some(directory) = directories.pop() {
            for entry in fs::read_dir(directory).unwrap().map(Result::unwrap) {
                let path = entry.path();
                if entry.file_name().to_string_lossy().starts_with('.')
                    || path.ends_with("target")
                    || path.ends_with("node_modules")
                {
                    continue;
                }
                if entry.file_type().unwrap().is_dir() {
                    directories.push(path);
                } else if path.extension().is_some_and(|extension| extension == "md") {
                    pages.push(Self::read(path));
                }
            }
        }
        assert!(
            !pages.is_empty(),
            "no Markdown under {}",
            manual_root().display()
        );
        pages
    }

    /// The README and the manual, without the design pages, and without the upgrade steps, which name what has been removed.
    pub(super) fn for_users() -> Vec<Self> {
        let root = manual_root();
        let mut pages = Self::all();
        pages.retain(|page| {
            let path = page.path.strip_prefix(&root).unwrap();
            let is_manual = path.starts_with("docs") || path == Path::new("README.md");
            is_manual && !path.starts_with("docs/design") && !path.ends_with("upgrade.md")
        });
        pages
    }

    pub(super) fn links(&self) -> impl Iterator<Item = &str> {
        self.prose
            .split("](")
            .skip(1)
            .filter_map(|rest| rest.split(')').next())
    }

    /// The anchors that GitHub derives from the headings.
    pub(super) fn anchors(&self) -> impl Iterator<Item = String> {
        self.prose
            .lines()
            .filter(|line| line.starts_with('#'))
            .map(|line| {
                let title = line
                    .trim_start_matches('#')
                    .trim()
                    .to_lowercase()
                    .replace(' ', "-");
                title
                    .chars()
                    .filter(|c| c.is_alphanumeric() || matches!(c, '-' | '_'))
                    .collect()
            })
    }

    /// The cells of every table row.
    pub(super) fn rows(&self) -> impl Iterator<Item = Vec<&str>> {
        self.prose
            .lines()
            .filter_map(|line| line.strip_prefix('|'))
            .map(|row| row.split('|').map(str::trim).collect())
    }
}

pub(super) fn code_spans(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}
