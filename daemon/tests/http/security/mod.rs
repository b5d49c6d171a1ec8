//! Tokens, TLS, reloading and private fleets.

mod allow_list;
mod budgets;
#[cfg(target_os = "linux")]
mod floods;
mod limits;
mod operations;
mod origins;
mod private;
mod process;
mod renewal;
mod revocation;
mod tls;
mod tokens;
mod waiters;

use std::io::{BufRead as _, BufReader, Read};

use harness::http::Response;
use kvdb_client::{Client, Method};
use serde_json::{Value, json};

use crate::support::send;

const ABSENT_CID: &str = "bafyreihyrpefhacm6kkp4ql6j6udakdit7g3dmkzfriqfykhjw6cad5lrm";
const ALL_SCOPES: [&str; 3] = ["read", "write", "admin"];

/// A token holder who uses one node over plain HTTP.
struct User {
    url: String,
    secret: String,
}

impl User {
    fn new(url: &str, secret: &str) -> Self {
        Self {
            url: url.into(),
            secret: secret.into(),
        }
    }

    /// Creates the first token of an open node.
    fn root(url: &str) -> Self {
        Self::new(url, "").create(
            "root",
            &json!({ "scopes": ALL_SCOPES, "require_tokens": true }),
        )
    }

    fn at(&self, url: &str) -> Self {
        Self::new(url, &self.secret)
    }

    /// A path without a leading slash is below the database `d`.
    fn send(&self, method: &str, path: &str, body: &str) -> Response {
        let base = if path.starts_with('/') {
            ""
        } else {
            "/v1/databases/d/"
        };
        let token = format!("Bearer {}", self.secret);
        send(
            &self.url,
            method,
            &format!("{base}{path}"),
            &[("authorization", &token)],
            body.as_bytes(),
        )
    }

    #[track_caller]
    fn check(&self, method: &str, path: &str, status: u16) -> Response {
        let response = self.send(method, path, "");
        assert_eq!(
            response.status,
            status,
            "{method} {path}: {}",
            response.text()
        );
        response
    }

    fn try_create(&self, name: &str, request: &Value) -> Response {
        self.send("POST", &format!("/v1/tokens/{name}"), &request.to_string())
    }

    fn create(&self, name: &str, request: &Value) -> Self {
        let response = self.try_create(name, request);
        assert_eq!(response.status, 200, "{response:?}");
        Self::new(&self.url, response.json()["secret"].as_str().unwrap())
    }

    /// Creates a token with all scopes for `/a` in `d`.
    fn create_tenant(&self) -> Self {
        self.create(
            "tenant",
            &json!({ "scopes": ALL_SCOPES, "database": "d", "prefix": "/a" }),
        )
    }

    fn client(&self) -> Client {
        Client::new([&self.url]).unwrap().with_token(&self.secret)
    }
}

fn open_stream(client: &Client, route: &str) -> impl Read + use<> {
    let response = client.send(Method::GET, &format!("/v1/databases/d/{route}"), "", &[]);
    response.unwrap().into_body().into_reader()
}

/// Reads through the first line that contains `wanted`, or to the end. Fails if a watch only sends keep-alives.
fn read_until(stream: impl Read, wanted: &str) -> String {
    let mut text = String::new();
    let mut keep_alives = 0;
    for line in BufReader::new(stream).lines().map_while(Result::ok) {
        text += &line;
        keep_alives += usize::from(line.starts_with(':'));
        assert!(keep_alives < 6, "the stream continues: {text}");
        if line.contains(wanted) {
            break;
        }
    }
    text
}

#[track_caller]
fn assert_ends_unauthorized(stream: impl Read) {
    let text = read_until(stream, "/after");
    assert!(text.contains(r#""code":"unauthorized""#) && !text.contains("/after"));
}
