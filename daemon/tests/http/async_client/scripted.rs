//! The async client against servers whose every response the test controls.

use std::time::Duration;

use axum::Json;
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use kvdb_client::api::BatchOp;
use kvdb_client::problem::{Code, Outcome, Problem};
use kvdb_client::{AsyncDatabase, Client, ClientError, ReadOptions, WriteOptions, Written};
use serde_json::{Value, json};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;

use super::{TIMEOUT, key, open, run};

struct Server {
    url: String,
    requests: mpsc::UnboundedReceiver<Request>,
}

struct Request {
    uri: Uri,
    body: Bytes,
    reply: oneshot::Sender<Response>,
}

impl Server {
    async fn start() -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/proxy", listener.local_addr().unwrap());
        let (sender, requests) = mpsc::unbounded_channel();
        let app = axum::Router::new().fallback(move |uri: Uri, body: Bytes| async move {
            let (reply, response) = oneshot::channel();
            drop(sender.send(Request { uri, body, reply }));
            response.await.unwrap_or_default()
        });
        tokio::spawn(axum::serve(listener, app).into_future());
        Self { url, requests }
    }

    fn client(&self) -> Client {
        Client::new([&self.url]).unwrap().with_probe_timeout(None)
    }

    async fn expect(&mut self, route: &str) -> Request {
        let mut request = self.requests.recv().await.unwrap();
        while request.uri == "/proxy/healthz" {
            request = self.requests.recv().await.unwrap();
        }
        assert_eq!(request.uri.path(), format!("/proxy/v1/databases/d/{route}"));
        request
    }
}

impl Request {
    fn items(&self, field: &str) -> Vec<Value> {
        let body: Value = serde_json::from_slice(&self.body).unwrap();
        body[field].as_array().unwrap().clone()
    }

    fn respond(self, status: StatusCode, body: Value) {
        self.reply
            .send((status, Json(body)).into_response())
            .unwrap();
    }

    fn results(self, results: &[Value]) {
        self.respond(StatusCode::OK, json!({"results": results}));
    }

    fn not_found(self, code: Code) {
        self.respond(StatusCode::NOT_FOUND, json!(Problem::new(code, "")));
    }
}

fn put(database: &AsyncDatabase, name: &str) -> JoinHandle<Result<Written, ClientError>> {
    let database = database.clone();
    let key = key(name);
    tokio::spawn(async move { database.put(&key, b"v", &WriteOptions::default()).await })
}

fn delete_many<const N: usize>(
    database: &AsyncDatabase,
    keys: [&str; N],
) -> JoinHandle<[Result<Written, ClientError>; N]> {
    let ops = keys.map(|key| BatchOp {
        delete: Some(key.to_owned()),
        ..BatchOp::default()
    });
    let database = database.clone();
    tokio::spawn(async move {
        let results = database.write_many(&ops, &WriteOptions::default()).await;
        results.unwrap().try_into().unwrap()
    })
}

fn written(dot: &str) -> Value {
    json!({"written": {"dot": dot}})
}

fn error(code: Code) -> Value {
    json!({"error": Problem::new(code, "")})
}

#[test]
fn only_failed_writes_are_retried_and_keep_their_ids() {
    run(async {
        let mut server = Server::start().await;
        let database = open(&server.client().with_retries(TIMEOUT));
        let call = delete_many(&database, ["/a", "/b", "/c"]);
        let first = server.expect("write-many").await;
        let writes = first.items("writes");
        assert_ne!(writes[0]["request"], writes[1]["request"]);
        first.results(&[written("1"), error(Code::NoAnswer), error(Code::BadKey)]);
        let retry = server.expect("write-many").await;
        assert_eq!(retry.items("writes"), writes[1..2]);
        retry.results(&[error(Code::Dropped)]);
        let [a, b, c] = call.await.unwrap();
        assert_eq!(a.unwrap().dot.unwrap(), "1");
        assert_eq!(b.unwrap_err().outcome, Outcome::MaybeWritten);
        assert_eq!(c.unwrap_err().outcome, Outcome::NotWritten);
    });
}

#[test]
fn missing_results_leave_writes_unknown() {
    run(async {
        let mut server = Server::start().await;
        let database = open(&server.client());
        let call = delete_many(&database, ["/a", "/b"]);
        server.expect("write-many").await.results(&[written("1")]);
        for result in call.await.unwrap() {
            assert_eq!(result.unwrap_err().outcome, Outcome::MaybeWritten);
        }
    });
}

#[test]
fn write_leaves_a_frozen_server_with_its_id() {
    run(async {
        let mut frozen = Server::start().await;
        let mut healthy = Server::start().await;
        let client = Client::new([&frozen.url, &healthy.url]).unwrap();
        let put = put(
            &open(&client.with_probe_timeout(Some(Duration::from_millis(200)))),
            "/a",
        );
        let first = frozen.expect("keys/a").await;
        let second = healthy.expect("keys/a").await;
        assert_eq!(first.uri, second.uri);
        second.respond(StatusCode::OK, json!({"dot": "1"}));
        assert_eq!(put.await.unwrap().unwrap().dot.unwrap(), "1");
    });
}

#[test]
fn callers_that_time_out_early_still_leave_a_frozen_server() {
    run(async {
        let frozen = Server::start().await;
        let mut healthy = Server::start().await;
        let brief = Duration::from_millis(200);
        let client = Client::new([&frozen.url, &healthy.url]).unwrap();
        let database = open(&client.with_probe_timeout(Some(brief)));
        let options = WriteOptions::default();
        while healthy.requests.is_empty() {
            tokio::time::timeout(brief, database.batch(&[], &options))
                .await
                .unwrap_err();
        }
        healthy.expect("batch").await;
    });
}

#[test]
fn both_clients_fall_back_to_single_key_routes() {
    run(async {
        let mut server = Server::start().await;
        let database = open(&server.client());
        let values = tokio::spawn(async move {
            database
                .get_many(&[key("/a")], &ReadOptions::default())
                .await
        });
        server
            .expect("get-many")
            .await
            .not_found(Code::RouteNotFound);
        server.expect("keys/a").await.not_found(Code::KeyNotFound);
        assert_eq!(values.await.unwrap().unwrap(), [None]);

        let blocking = server.client().database(&"d".parse().unwrap());
        let values = tokio::task::spawn_blocking(move || {
            blocking.get_many(&[key("/a")], &ReadOptions::default())
        });
        server
            .expect("get-many")
            .await
            .not_found(Code::RouteNotFound);
        server.expect("keys/a").await.not_found(Code::KeyNotFound);
        assert_eq!(values.await.unwrap().unwrap(), [None]);
    });
}
