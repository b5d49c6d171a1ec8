//! Serving the web console. The browser tests are in `tests/e2e`.

use std::fs;
use std::path::PathBuf;

use crate::support::TestNode;

#[test]
fn every_console_file_is_served_without_a_token() {
    let node = TestNode::with("[[http.tokens]]\ntoken = '0123456789abcdef'\nscopes = ['read']\n");
    let root = PathBuf::from("console/src");
    let mut paths = vec![root.clone()];
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            paths.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
            continue;
        }
        let url = format!("/ui/{}", path.strip_prefix(&root).unwrap().display());
        let response = node.send("GET", &url, &[], b"");
        assert_eq!(response.status, 200, "add {url} to http/console.rs");
        assert_eq!(response.text(), fs::read_to_string(path).unwrap());
        let policy = response.header("content-security-policy").unwrap();
        assert!(policy.starts_with("default-src 'none'") && !policy.contains("unsafe"));
    }
    assert_eq!(
        node.send("GET", "/", &[], b"").header("location"),
        Some("ui/")
    );
    for (method, path) in [("GET", "/ui/../package.json"), ("PUT", "/ui/")] {
        assert_eq!(node.send(method, path, &[], b"").status, 401, "{path}");
    }
}
