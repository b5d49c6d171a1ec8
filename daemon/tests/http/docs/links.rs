//! References between files. External URLs are not fetched.

use super::page::{Page, root};

#[test]
fn relative_links_and_anchors_resolve() {
    let mut broken = Vec::new();
    for page in Page::all() {
        for link in page.links().filter(|link| !link.contains("://")) {
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() {
                page.path.clone()
            } else {
                page.path.with_file_name(file)
            };
            let resolves = target.exists()
                && (anchor.is_empty() || Page::read(target).anchors().any(|found| found == anchor));
            if !resolves {
                broken.push(format!("{}: {link}", page.path.display()));
            }
        }
    }
    assert!(broken.is_empty(), "broken links: {broken:#?}");
}

#[test]
fn pages_with_rust_examples_are_doctests() {
    let doctests = [
        "tests/src/lib.rs",
        "daemon/src/lib.rs",
        "simulations/tests/app/mod.rs",
    ]
    .map(|path| std::fs::read_to_string(root().join(path)).unwrap())
    .concat();
    for page in Page::all().iter().filter(|page| {
        page.blocks
            .iter()
            .any(|block| block.language.starts_with("rust") && block.language != "rust,ignore")
    }) {
        let path = page.path.strip_prefix(root()).unwrap().display();
        assert!(
            doctests.contains(&format!("../../{path}\"")),
            "include {path} in tests/src/lib.rs"
        );
    }
}
