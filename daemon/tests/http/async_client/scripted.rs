//! The async client against servers whose every response the test controls.

use std::time::Duration;

use axum::Json;
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use kvdb_client::limits::MAX_QUEUED_BYTES;
use kvdb_client::problem::{Code, Outcome, Problem};
use kvdb_client::{AsyncDatabase, Client, ClientError, ReadOptions, WriteOptions, Written};
use serde_json::{Value, json};
use tokio::sync::{mpsc, oneshot};
use tokio::task::{JoinHandle, yield_now};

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

fn get(database: &AsyncDatabase, name: &str) -> JoinHandle<Vec<u8>> {
    let (database, key) = (database.clone(), key(name));
    tokio::spawn(async move {
        database
            .get(&key, &ReadOptions::default())
            .await
            .unwrap()
            .unwrap()
            .bytes
    })
}

fn put(database: &AsyncDatabase, name: &str) -> JoinHandle<Result<Written, ClientError>> {
    let (database, key) = (database.clone(), key(name));
    tokio::spawn(async move { database.put(&key, b"v", &WriteOptions::default()).await })
}

fn found(value: &str) -> Value {
    json!({"found": {"dot": "", "stamp": "", "siblings": 1, "encoding": "utf8", "value": value}})
}

fn written(dot: &str) -> Value {
    json!({"written": {"dot": dot}})
}

fn error(code: Code) -> Value {
    json!({"error": Problem::new(code, "")})
}

#[test]
fn get_never_joins_an_earlier_request() {
    run(async {
        let mut server = Server::start().await;
        let database = open(&server.client());
        let (early, first) = (get(&database, "/a"), server.expect("get-many").await);
        let (late, second) = (get(&database, "/a"), server.expect("get-many").await);
        first.results(&[found("old")]);
        second.results(&[found("new")]);
        assert_eq!(
            [early.await.unwrap(), late.await.unwrap()],
            [b"old", b"new"]
        );
    });
}

#[test]
fn only_failed_writes_are_retried_and_keep_their_ids() {
    run(async {
        let mut server = Server::start().await;
        let database = open(&server.client().with_retries(TIMEOUT));
        let [a, b, c] = ["/a", "/b", "/c"].map(|name| put(&database, name));
        let first = server.expect("write-many").await;
        let writes = first.items("writes");
        assert_ne!(writes[0]["request"], writes[1]["request"]);
        first.results(&[written("1"), error(Code::NoAnswer), error(Code::BadKey)]);
        let retry = server.expect("write-many").await;
        assert_eq!(retry.items("writes"), writes[1..2]);
        retry.results(&[error(Code::Dropped)]);
        assert_eq!(a.await.unwrap().unwrap().dot.unwrap(), "1");
        assert_eq!(b.await.unwrap().unwrap_err().outcome, Outcome::MaybeWritten);
        assert_eq!(c.await.unwrap().unwrap_err().outcome, Outcome::NotWritten);
    });
}

#[test]
fn missing_results_leave_writes_unknown() {
    run(async {
        let mut server = Server::start().await;
        let database = open(&server.client());
        let puts = ["/a", "/b"].map(|name| put(&database, name));
        server.expect("write-many").await.results(&[written("1")]);
        for put in puts {
            assert_eq!(
                put.await.unwrap().unwrap_err().outcome,
                Outcome::MaybeWritten
            );
        }
    });
}

#[test]
fn cancelled_calls_leave_the_queue_and_spare_the_others() {
    run(async {
        let mut server = Server::start().await;
        let database = open(&server.client());
        let [sent, companion] = ["/a", "/b"].map(|name| put(&database, name));
        let first = server.expect("write-many").await;
        let _second = (put(&database, "/c"), server.expect("write-many").await);
        let [queued, _kept] = ["/d", "/e"].map(|name| put(&database, name));
        yield_now().await;
        sent.abort();
        queued.abort();
        first.results(&[written("1"), written("2")]);
        assert_eq!(companion.await.unwrap().unwrap().dot.unwrap(), "2");
        let writes = server.expect("write-many").await.items("writes");
        assert_eq!((writes.len(), &writes[0]["op"]["put"]), (1, &json!("/e")));
    });
}

#[test]
fn full_queue_holds_calls_back_until_it_drains() {
    run(async {
        let mut server = Server::start().await;
        let database = open(&server.client());
        let (key, value, options) = (key("/a"), vec![b'x'; 30_000], WriteOptions::default());
        let count = MAX_QUEUED_BYTES / value.len() + 1;
        let mut puts: Vec<_> = (0..count)
            .map(|_| Box::pin(database.put(&key, &value, &options)))
            .collect();
        for put in &mut puts {
            assert!(futures::poll!(tokio::task::unconstrained(put)).is_pending());
        }
        let held_back = get(&database, "/b");
        let in_flight = [
            server.expect("write-many").await,
            server.expect("write-many").await,
        ];
        tokio::time::sleep(Duration::from_millis(100)).await;
        assert!(server.requests.is_empty());
        drop((puts, in_flight));
        server.expect("get-many").await.results(&[found("v")]);
        assert_eq!(held_back.await.unwrap(), b"v");
    });
}

#[test]
fn write_leaves_a_frozen_server_with_its_id() {
    run(async {
        let (mut frozen, mut healthy) = (Server::start().await, Server::start().await);
        let client = Client::new([&frozen.url, &healthy.url]).unwrap();
        let put = put(
            &open(&client.with_probe_timeout(Some(Duration::from_millis(200)))),
            "/a",
        );
        let first = frozen.expect("write-many").await;
        let second = healthy.expect("write-many").await;
        assert_eq!(first.body, second.body);
        second.results(&[written("1")]);
        assert_eq!(put.await.unwrap().unwrap().dot.unwrap(), "1");
    });
}

#[test]
fn callers_that_time_out_early_still_leave_a_frozen_server() {
    run(async {
        let (frozen, mut healthy) = (Server::start().await, Server::start().await);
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
        let put = put(&database, "/a");
        server
            .expect("write-many")
            .await
            .not_found(Code::RouteNotFound);
        server
            .expect("keys/a")
            .await
            .respond(StatusCode::OK, json!({"dot": "1"}));
        assert_eq!(put.await.unwrap().unwrap().dot.unwrap(), "1");
        let get = get(&database, "/a");
        server
            .expect("keys/a")
            .await
            .respond(StatusCode::OK, json!(7));
        assert_eq!(get.await.unwrap(), b"7");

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
