//! The async client against servers whose every response the test controls.

use std::time::Duration;

use axum::Json;
use axum::http::{HeaderMap, StatusCode, Uri};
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
    headers: HeaderMap,
    body: Bytes,
    reply: oneshot::Sender<Response>,
}

impl Server {
    async fn start() -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/proxy", listener.local_addr().unwrap());
        let (sender, requests) = mpsc::unbounded_channel();
        let app = axum::Router::new().fallback(
            move |uri: Uri, headers: HeaderMap, body: Bytes| async move {
                let (reply, response) = oneshot::channel();
                drop(sender.send(Request {
                    uri,
                    headers,
                    body,
                    reply,
                }));
                response.await.unwrap_or_default()
            },
        );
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

    /// Confirms a put as this process, and returns the process that the put named.
    fn confirm_as(self, process: &'static str) -> Option<String> {
        let response = ([("kvdb-process", process)], Json(json!({"dot": "1"})));
        self.reply.send(response.into_response()).unwrap();
        let named = self.headers.get("kvdb-process")?;
        Some(named.to_str().unwrap().to_owned())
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
) -> JoinHandle<Result<Vec<Written>, ClientError>> {
    let ops = keys.map(|key| BatchOp {
        delete: Some(key.to_owned()),
        ..BatchOp::default()
    });
    let database = database.clone();
    tokio::spawn(async move { database.write_many(&ops, &WriteOptions::default()).await })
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
        let failure = call.await.unwrap().unwrap_err();
        assert_eq!(failure.outcome, Outcome::MaybeWritten);
        let [a, b, c]: [_; 3] = failure.results().to_vec().try_into().unwrap();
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
        let failure = call.await.unwrap().unwrap_err();
        assert_eq!(failure.results().len(), 2);
        for result in failure.results() {
            assert_eq!(result.as_ref().unwrap_err().outcome, Outcome::MaybeWritten);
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

async fn check_named_processes(is_blocking: bool) {
    let mut first = Server::start().await;
    let mut second = Server::start().await;
    let client = Client::new([&first.url, &second.url]).unwrap();
    let client = client.with_probe_timeout(None);
    let database = open(&client);
    // Returns the process that the put named at `server`, which responds as `process`.
    let put = async |refusing: Option<&mut Server>,
                     server: &mut Server,
                     process: &'static str,
                     request: Option<String>| {
        let options = WriteOptions {
            request,
            ..WriteOptions::default()
        };
        let call = if is_blocking {
            let database = client.database(&"d".parse().unwrap());
            tokio::task::spawn_blocking(move || database.put(&key("/a"), b"v", &options))
        } else {
            let database = database.clone();
            tokio::spawn(async move { database.put(&key("/a"), b"v", &options).await })
        };
        if let Some(refusing) = refusing {
            let problem = json!(Problem::new(Code::NotReady, ""));
            let attempt = refusing.expect("keys/a").await;
            attempt.respond(StatusCode::SERVICE_UNAVAILABLE, problem);
        }
        let named = server.expect("keys/a").await.confirm_as(process);
        call.await.unwrap().unwrap();
        named
    };
    assert_eq!(put(None, &mut first, "a1", None).await, None);
    assert_eq!(put(None, &mut first, "a1", None).await.unwrap(), "a1");
    let supplied = Some("ab".repeat(16));
    assert_eq!(put(None, &mut first, "a1", supplied).await.unwrap(), "none");
    let failed_over = put(Some(&mut first), &mut second, "b1", None).await;
    assert_eq!(failed_over.unwrap(), "a1");
    assert_eq!(put(None, &mut second, "b2", None).await.unwrap(), "b1");
    for _ in 0..100 {
        assert_eq!(put(None, &mut second, "b2", None).await, None);
    }
    assert_eq!(put(None, &mut second, "b2", None).await.unwrap(), "b2");
}

#[test]
fn all_attempts_of_a_write_name_one_steady_process() {
    for is_blocking in [false, true] {
        run(Box::pin(check_named_processes(is_blocking)));
    }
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
