//! The driver of both Rust clients; see driver.py. Its argument is `blocking` or `async`.

#![expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "a test")]

use std::time::{Duration, UNIX_EPOCH};

use base64::prelude::{BASE64_STANDARD as BASE64, Engine as _};
use kvdb_client::api::{BatchOp, BatchRequest, ShareRequest, SubscribeRequest};
use kvdb_client::encoding::Encoding;
use kvdb_client::problem::{Code, Outcome, Problem};
use kvdb_client::{
    AsyncClient, AsyncDatabase, AsyncLease, AsyncRegistration, AsyncWatch, Client, ClientError,
    Condition, Database, DatabaseName, Durability, Key, Lease, ListOptions, LocalMap, Next, Prefix,
    ReadOptions, Record, Registration, Since, TlsOptions, TrashOptions, UndoOptions, Version,
    Watch, WatchEvent, WriteOptions,
};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::timeout;

use Either::{Async, Blocking};

type Result<T = Value> = std::result::Result<T, ClientError>;

#[derive(Clone)]
enum Either<B, A> {
    Blocking(B),
    Async(A),
}

type Db = Either<Database, AsyncDatabase>;

struct Connection {
    client: Either<Client, AsyncClient>,
    /// Only the blocking client has the calls for sharing.
    admin: Client,
    name: DatabaseName,
}

#[expect(clippy::large_enum_variant, reason = "a test creates few")]
enum Object {
    Database(Db, Box<Connection>),
    Watch(Box<Either<Watch, AsyncWatch>>),
    Map(LocalMap),
    Lease(Either<Lease, AsyncLease>),
    Registration(Either<Registration, AsyncRegistration>),
    Closed,
}

/// Makes a call that is the same in both clients.
macro_rules! call {
    ($on:expr, $($call:tt)+) => {
        match $on {
            Blocking(it) => it.$($call)+,
            Async(it) => it.$($call)+.await,
        }
    };
}

/// As `call`, if it returns a new object.
macro_rules! create {
    ($on:expr, $($call:tt)+) => {
        match $on {
            Blocking(it) => Blocking(it.$($call)+?),
            Async(it) => Async(it.$($call)+.await?),
        }
    };
}

#[derive(Clone, Copy)]
struct Request<'a>(&'a Value);

impl<'a> Request<'a> {
    fn get<T: Deserialize<'a>>(self, name: &str) -> Option<T> {
        Option::deserialize(&self.0[name]).unwrap()
    }

    fn text(self, name: &str) -> &'a str {
        self.get(name).unwrap_or_default()
    }

    fn flag(self, name: &str) -> bool {
        self.0[name] == true
    }

    fn time(self, name: &str) -> Option<Duration> {
        self.get(name).map(Duration::from_millis)
    }

    fn key(self) -> Result<Key> {
        Ok(Key::parse(self.text("key")).map_err(Problem::from)?)
    }

    fn value(self) -> Vec<u8> {
        BASE64.decode(self.text("value")).unwrap()
    }

    fn read(self) -> ReadOptions {
        ReadOptions {
            at: self.text("at").parse().ok(),
            wait: None,
            deadline: self.time("deadline_ms"),
            confirmed: self.flag("confirmed"),
            stale: self.flag("stale"),
        }
    }

    fn write(self) -> WriteOptions {
        let mut levels = (1..=3)
            .flat_map(|k| [Durability::Require(k), Durability::Prefer(k)])
            .chain([Durability::Local, Durability::Sync, Durability::Buffered]);
        let if_match = self.text("if_match").parse().ok().map(Condition::IfMatch);
        WriteOptions {
            durability: levels.find(|level| level.to_string() == self.text("durability")),
            deadline: self.time("deadline_ms"),
            condition: if_match.or(self.flag("if_absent").then_some(Condition::IfAbsent)),
            ttl: self.time("ttl_ms"),
            request: self.get("request"),
            ..WriteOptions::default()
        }
    }
}

fn connect(request: Request<'_>) -> Result<Object> {
    let mut tls = TlsOptions::default();
    if let Some(ca) = request.get::<&str>("ca") {
        tls = tls.with_ca_file(ca)?;
    }
    if let Some(cert) = request.get::<&str>("cert") {
        tls = tls.with_identity_files(cert, request.text("cert_key"))?;
    }
    let mut client = Client::new(request.get::<Vec<&str>>("servers").unwrap())?
        .with_tls(tls)
        .with_token(request.text("token"))
        .with_retries(request.time("retry_ms").unwrap());
    if let Some(probe) = request.time("probe_timeout_ms") {
        client = client.with_probe_timeout(Some(probe));
    }
    if let Some(delay) = request.time("max_delay_ms") {
        client = client.with_max_delay(delay);
    }
    let name = request
        .get("database")
        .unwrap_or("default")
        .parse()
        .unwrap();
    let admin = client.clone();
    let (db, client) = match std::env::args().nth(1).as_deref() {
        Some("async") => {
            let client = client.to_async()?;
            (Async(client.database(&name)), Async(client))
        }
        _ => (Blocking(client.database(&name)), Blocking(client)),
    };
    Ok(Object::Database(
        db,
        Connection {
            client,
            admin,
            name,
        }
        .into(),
    ))
}

/// Returns `None` for other ops.
fn on_group(
    Connection { admin, name, .. }: &Connection,
    request: Request<'_>,
) -> Result<Option<Value>> {
    let db = admin.database(name);
    Ok(Some(match request.text("op") {
        "share" => {
            let mut share = ShareRequest::new(name);
            share.read_only = request.flag("read_only");
            share.owned = request.flag("owned");
            share.new_group = request.flag("new_group");
            share.ttl_ms = request.get("ttl_ms");
            share.uses = request.get("uses");
            share.peer_id = request.get("peer");
            json!(admin.share(&share)?.ticket)
        }
        "subscribe" => {
            let mut subscribe =
                SubscribeRequest::new(request.get("ticket").unwrap_or(name.as_str()));
            subscribe.merge = request.flag("merge");
            subscribe.leave_group = request.flag("leave_group");
            subscribe.set_aside = request.flag("set_aside");
            match admin.subscribe(&subscribe)? {
                status if status.offline => json!(status),
                _ => json!(db.wait_caught_up(request.time("timeout_ms").unwrap_or(Duration::MAX))?),
            }
        }
        "pause" => json!(db.pause().map(drop)?),
        "unsubscribe" => json!(db.unsubscribe(request.flag("force")).map(drop)?),
        "tickets" => json!(db.tickets()?.tickets),
        "revoke_ticket" => json!(db.revoke_ticket(request.text("ticket"))?),
        "subscribers" => json!(db.subscription()?),
        "make_read_only" => json!(db.make_read_only(request.text("peer"))?),
        "remove_subscriber" => json!(db.remove_subscriber(request.text("peer"))?),
        _ => return Ok(None),
    }))
}

fn entry(record: Record) -> Value {
    let value = record.encoding.zip(record.value);
    let value = value.map(|(encoding, text)| BASE64.encode(encoding.decode(text).unwrap()));
    json!({"key": record.key.unwrap_or_default(), "value": value, "dot": record.dot, "expires_ms": record.expires_ms, "author": null})
}

fn list_options(request: Request<'_>) -> ListOptions {
    let mut options = ListOptions::default();
    options.prefix = request.get("key").unwrap();
    options.after = request.get("after");
    options.reverse = request.flag("reverse");
    options.conflicts = request.text("op") == "conflicts";
    options.read = request.read();
    options.limit = request.get("limit");
    options.keys_only = request.flag("keys_only");
    options.delimiter = request.flag("delimiter");
    options.regex.extend(request.get("regex"));
    options
}

async fn scan(db: &Db, request: Request<'_>) -> Result {
    let mut options = list_options(request);
    let mut found = Vec::new();
    let start = Key::parse(request.text("start")).ok();
    loop {
        let page = call!(db, list_page(start.as_ref(), &options))?;
        let count = u32::try_from(page.keys.len() + page.prefixes.len()).unwrap();
        found.extend(
            page.keys
                .into_iter()
                .map(|entry| (entry.key, entry.length, entry.value.unwrap_or_default())),
        );
        found.extend(
            page.prefixes
                .into_iter()
                .map(|it| (it + "/", 0, String::new())),
        );
        options.after = page.next;
        options.limit = options.limit.map(|it| it - count);
        if options.after.is_none() || options.limit == Some(0) {
            break;
        }
    }
    found.sort();
    if options.reverse {
        found.reverse();
    }
    Ok(json!(found))
}

async fn trash(db: &Db, request: Request<'_>) -> Result {
    let mut options = TrashOptions::default();
    options.prefix = request.text("key").into();
    options.exact = request.flag("exact");
    let mut entries = Vec::new();
    loop {
        let page = call!(db, trash(&options))?;
        entries.extend(page.entries.iter().map(|lost| {
            let value = lost.bytes().unwrap().map(|bytes| BASE64.encode(bytes));
            json!({"key": lost.key, "value": value, "loss": lost.loss, "change": lost.change, "remover_name": lost.remover_name})
        }));
        options.after = page.next;
        if options.after.is_none() {
            return Ok(entries.into());
        }
    }
}

async fn undo(db: &Db, request: Request<'_>) -> Result {
    let time = request
        .time("since_ms")
        .map(|time| Since::Time(UNIX_EPOCH + time));
    let mut options = UndoOptions::default();
    options.since = time.or(request.time("within_ms").map(Since::Ago));
    options.change = request.get("change");
    options.overwrite = request.flag("overwrite");
    options.force = request.flag("force");
    options.dry_run = request.flag("dry_run");
    if request.text("op") == "undo" {
        return Ok(json!(call!(db, undo(&request.key()?, &options))?));
    }
    let prefix = Prefix::parse(request.text("key")).unwrap();
    Ok(json!(call!(db, undo_prefix(&prefix, &options))?))
}

async fn on_file(db: &Db, request: Request<'_>) -> Result {
    let key = request.key()?;
    let path = request.text("path");
    let read = request.read();
    let write = request.write();
    Ok(match (request.text("op"), db) {
        // The async client takes only paths, and reads only the latest version.
        ("put_file", Blocking(db)) if request.flag("stream") => {
            let file = std::fs::File::open(path).unwrap();
            json!(db.put_file_from(&key, file, &write)?)
        }
        ("get_file", Blocking(db)) if request.0["version"].is_string() => {
            let reader = db.open_file(&key, request.get("version"), &read)?;
            json!(reader.save(path)?)
        }
        ("put_file", _) => json!(call!(db, put_file(&key, path, &write))?),
        ("get_file", _) => json!(call!(db, get_file(&key, path, &read))?),
        ("delete_file", _) => json!(call!(db, delete_file(&key, &write))?),
        ("delete_uploads", _) => {
            let force = request.flag("force");
            json!(call!(db, delete_uploads(&key, force, &write))?)
        }
        (op, _) => panic!("unknown op {op}"),
    })
}

async fn files(db: &Db, request: Request<'_>) -> Result {
    let prefix = Prefix::parse(request.text("key")).unwrap();
    let read = request.read();
    let found = match db {
        Blocking(db) => db.files(&prefix, &read).collect::<Result<Vec<_>>>()?,
        Async(db) => db.files(&prefix, &read).await?,
    };
    Ok(json!(found))
}

async fn get_many(db: &Db, request: Request<'_>) -> Result {
    let keys: Vec<&str> = request.get("keys").unwrap();
    let keys: Vec<_> = keys.iter().map(|key| Key::parse(key).unwrap()).collect();
    let found = call!(db, get_many(&keys, &request.read()))?.into_iter();
    Ok(found
        .map(|found| {
            found.map(|value| json!({"value": BASE64.encode(value.bytes), "dot": value.dot}))
        })
        .collect())
}

async fn churn(db: &Db, request: Request<'_>) -> Result {
    let key = request.key()?;
    let read = request.read();
    for round in 0..request.get("limit").unwrap() {
        drop(create!(db, watch(key.as_str(), "now", false).connect()));
        if let Async(db) = db {
            let limit = Duration::from_micros(50 * round);
            let _ = timeout(limit, db.get(&key, &read)).await;
            let _ = timeout(limit, db.watch(key.as_str(), "now", false).connect()).await;
        }
    }
    Ok(Value::Null)
}

async fn list(db: &Db, options: ListOptions) -> Result<Vec<Record>> {
    let mut records = create!(db, scan(&options));
    let mut entries = Vec::new();
    while let Next::Record(record, _) = match &mut records {
        Blocking(records) => records.next()?,
        Async(records) => records.next_record().await?,
    } {
        entries.push(record);
    }
    Ok(entries)
}

async fn on_key(db: &Db, request: Request<'_>) -> Result {
    let key = request.key()?;
    let value = request.value();
    let read = request.read();
    let write = request.write();
    let siblings = async || match db {
        Blocking(db) => db.versions(&key, &read),
        Async(db) => db.siblings(&key, &read).await,
    };
    let show = |value: &[u8], dot: String, expires_ms: Option<u64>, author: Option<String>| json!({"key": key.as_str(), "value": BASE64.encode(value), "dot": dot, "expires_ms": expires_ms, "author": author});
    let swapped =
        |new: Option<Vec<u8>>| json!(new.map(|value| json!({"value": BASE64.encode(value)})));
    Ok(match (request.text("op"), db) {
        ("get", _) => {
            let found = call!(db, get(&key, &read))?;
            // A `Value` has no expiry.
            let expires_ms = siblings().await?.first().and_then(|it| it.expires_ms);
            json!(found.map(|value| show(&value.bytes, value.dot, expires_ms, None)))
        }
        ("head", _) => {
            let found = call!(db, head(&key, &read))?;
            json!(found.map(|head| (head.dot, head.size, head.expires_ms)))
        }
        ("siblings", _) => {
            let show = |version: Version| {
                show(
                    &version.value,
                    version.dot.to_string(),
                    version.expires_ms,
                    version.author,
                )
            };
            siblings().await?.into_iter().map(show).collect()
        }
        ("author_names", _) => siblings()
            .await?
            .into_iter()
            .map(|it| json!(it.author_name))
            .collect(),
        ("put", _) => json!(call!(db, put(&key, &value, &write))?),
        ("delete", _) => json!(call!(db, delete(&key, &write))?.dot.is_some()),
        ("touch", _) => json!(call!(db, touch(&key, write.ttl, &write))?.dot.is_some()),
        ("add", _) => json!(call!(
            db,
            add(&key, request.get("amount").unwrap(), &write)
        )?),
        ("counter", _) => json!(call!(db, counter(&key, &read))?),
        ("update", _) => {
            let append = |old: Option<&[u8]>| Some([old.unwrap_or_default(), &value].concat());
            swapped(call!(db, update(&key, &write, append))?)
        }
        ("resolve", _) => {
            let merge = |all: &[Version]| {
                let mut values: Vec<_> = all.iter().map(|it| &it.value[..]).collect();
                values.sort_unstable();
                values.concat()
            };
            swapped(call!(db, resolve(&key, &write, merge))?)
        }
        ("cancelled_get", Async(db)) => {
            let got = timeout(request.time("wait_ms").unwrap(), db.get(&key, &read)).await;
            json!(got.ok().transpose()?.is_some())
        }
        (op, _) => panic!("unknown op {op}"),
    })
}

async fn put_all(db: &Db, keys: Vec<&str>) -> Result {
    let mut puts = tokio::task::JoinSet::new();
    for key in keys {
        let key = Key::parse(key).unwrap();
        let options = WriteOptions::default();
        match db.clone() {
            Blocking(db) => puts.spawn_blocking(move || db.put(&key, key.as_bytes(), &options)),
            Async(db) => puts.spawn(async move { db.put(&key, key.as_bytes(), &options).await }),
        };
    }
    puts.join_all()
        .await
        .into_iter()
        .map(|put| Ok(json!(put?)))
        .collect()
}

async fn together(db: &Db, request: Request<'_>) -> Result {
    let start = |op: Value| {
        let is_blocking = matches!(db, Blocking(_));
        let db = db.clone();
        let call = async move { on_key(&db, Request(&op)).await };
        if is_blocking {
            tokio::task::spawn_blocking(|| tokio::runtime::Handle::current().block_on(call))
        } else {
            tokio::spawn(call)
        }
    };
    let ops = |name| {
        request
            .get::<Vec<Value>>(name)
            .unwrap_or_default()
            .into_iter()
    };
    ops("unawaited").map(start).for_each(drop);
    let results = futures::future::join_all(ops("ops").map(start)).await;
    results
        .into_iter()
        .map(std::result::Result::unwrap)
        .collect()
}

async fn count_siblings(db: &Db, request: Request<'_>) -> Result {
    let key = request.key()?;
    let read = request.read();
    let mut watch = create!(db, watch_key(&key, "list", true, &read).connect());
    let mut listed = list(db, ListOptions::default()).await?.into_iter();
    Ok(json!([
        call!(db, entry(&key, &read))?.unwrap().siblings,
        call!(db, head(&key, &read))?.unwrap().siblings,
        listed
            .find(|it| it.key == request.get("key"))
            .unwrap()
            .siblings,
        call!(&mut watch, next())?.record().unwrap().siblings,
    ]))
}

async fn watch(db: &Db, request: Request<'_>) -> Result<Either<Watch, AsyncWatch>> {
    let start = request.get("start").unwrap_or("list");
    macro_rules! open {
        ($db:expr) => {{
            let watch = if request.flag("exact") {
                $db.watch_key(&request.key()?, start, false, &request.read())
            } else {
                $db.watch(request.text("key"), start, false)
            };
            if request.flag("siblings") {
                watch.with_siblings().connect()
            } else {
                watch.connect()
            }
        }};
    }
    Ok(match db {
        Blocking(db) => Blocking(open!(db)?),
        Async(db) => Async(open!(db).await?),
    })
}

async fn next(watch: &mut Either<Watch, AsyncWatch>) -> Result {
    loop {
        let event = call!(&mut *watch, next())?;
        let mut shown = entry(event.record().unwrap_or_default());
        (shown["kind"], shown["cursor"]) = match event {
            WatchEvent::BrokeOff { .. } => continue,
            WatchEvent::Reset { .. } => (json!("reset"), Value::Null),
            WatchEvent::Event { kind, token, .. } => {
                (json!(kind), json!(Some(token).filter(|it| !it.is_empty())))
            }
        };
        return Ok(shown);
    }
}

struct Driver(Vec<Object>);

impl Driver {
    fn keep(&mut self, object: Object) -> Value {
        let dot = match &object {
            Object::Lease(Blocking(lease)) => Some(lease.dot().to_string()),
            Object::Lease(Async(lease)) => Some(lease.dot().to_string()),
            _ => None,
        };
        self.0.push(object);
        json!({"handle": self.0.len() - 1, "dot": dot})
    }

    fn keep_lease(&mut self, lease: Either<Option<Lease>, Option<AsyncLease>>) -> Value {
        match lease {
            Blocking(Some(lease)) => self.keep(Object::Lease(Blocking(lease))),
            Async(Some(lease)) => self.keep(Object::Lease(Async(lease))),
            _ => Value::Null,
        }
    }

    fn batch_op(&self, op: Request<'_>) -> BatchOp {
        let is_put = op.text("op") == "put";
        match op.get::<usize>("on").map(|on| &self.0[on]) {
            Some(Object::Lease(Blocking(lease))) => lease.fence(),
            Some(Object::Lease(Async(lease))) => lease.fence(),
            _ => BatchOp {
                put: op.get("key").filter(|_| is_put),
                delete: op.get("key").filter(|_| !is_put),
                encoding: is_put.then_some(Encoding::Base64),
                value: op.get("value"),
                ttl_ms: op.get("ttl_ms"),
                if_absent: op.flag("if_absent"),
                if_match: op.get("if_match"),
                seen: op.get("seen"),
            },
        }
    }

    async fn apply(&self, db: &Db, ops: &[Value], options: WriteOptions) -> Result {
        let ops = ops.iter().map(|op| self.batch_op(Request(op))).collect();
        let batch = BatchRequest {
            ops,
            durability: None,
        };
        Ok(json!(call!(db, apply(&batch, &options))?))
    }

    async fn on_database(&mut self, db: &Db, request: Request<'_>) -> Result {
        let path = request.text("key");
        let ttl = request.time("ttl_ms").unwrap_or_default();
        let wait = request.time("wait_ms");
        let object = match request.text("op") {
            "watch" => Object::Watch(watch(db, request).await?.into()),
            "local_map" => Object::Map(call!(db, local_map(path))?),
            "register" => Object::Registration(create!(
                db,
                register(&request.key()?, &request.value(), ttl)
            )),
            "lock" | "try_lock" if request.0["value"].is_string() => {
                let key = request.key()?;
                let value = request.value();
                let wait = wait.unwrap_or(match request.text("op") {
                    "lock" => Duration::MAX,
                    _ => Duration::ZERO,
                });
                return Ok(
                    self.keep_lease(create!(db, try_lock_with_value(&key, &value, ttl, wait)))
                );
            }
            "cancelled_lock" => {
                let (Async(db), key) = (db, request.key()?) else {
                    panic!("a blocking call cannot be cancelled")
                };
                let lease = timeout(wait.unwrap(), db.lock(&key, ttl)).await;
                return Ok(self.keep_lease(Async(lease.ok().transpose()?)));
            }
            "lock" if wait.is_none() => Object::Lease(create!(db, lock(&request.key()?, ttl))),
            "lock" | "try_lock" => {
                let wait = wait.unwrap_or_default();
                return Ok(self.keep_lease(create!(db, try_lock(&request.key()?, ttl, wait))));
            }
            "list" => {
                return Ok(list(db, list_options(request))
                    .await?
                    .into_iter()
                    .map(entry)
                    .collect());
            }
            "conflicts" => {
                let found = list(db, list_options(request)).await?;
                return Ok(found
                    .iter()
                    .map(|entry| json!([entry.key, entry.siblings]))
                    .collect());
            }
            "count_siblings" => return count_siblings(db, request).await,
            "together" => return together(db, request).await,
            "scan" => return scan(db, request).await,
            "get_many" => return get_many(db, request).await,
            "churn" => return churn(db, request).await,
            "trash" => return trash(db, request).await,
            "undo" | "undo_prefix" => return undo(db, request).await,
            "put_file" | "get_file" | "delete_file" | "delete_uploads" => {
                return on_file(db, request).await;
            }
            "files" => return files(db, request).await,
            "empty_trash" => return Ok(call!(db, empty_trash())?.erased.into()),
            "delete_prefix" => {
                let prefix = Prefix::parse(path).unwrap();
                return Ok(call!(db, delete_prefix(&prefix))?.deleted.into());
            }
            "write_many" => {
                let ops = request.0["ops"].as_array().unwrap().iter();
                let ops: Vec<_> = ops.map(|op| self.batch_op(Request(op))).collect();
                let written = call!(db, write_many(&ops, &request.write()))?;
                return Ok(json!(written));
            }
            "put_all" => return put_all(db, request.get("keys").unwrap()).await,
            "batch" => {
                return self
                    .apply(db, request.0["ops"].as_array().unwrap(), request.write())
                    .await;
            }
            // In `WriteOptions`, an empty `seen` means all siblings.
            "put" if request.0["seen"].is_array() => {
                return self
                    .apply(db, std::slice::from_ref(request.0), request.write())
                    .await;
            }
            _ => return on_key(db, request).await,
        };
        Ok(self.keep(object))
    }

    async fn execute(&mut self, request: Request<'_>) -> Result {
        let Some(on) = request.get::<usize>("on") else {
            if request.text("op") == "connect" {
                return Ok(self.keep(connect(request)?));
            }
            self.0.clear();
            return Ok(Value::Null);
        };
        let until = request.time("until_ms").unwrap_or_default();
        let left = until.saturating_sub(UNIX_EPOCH.elapsed().unwrap());
        Ok(match (&mut self.0[on], request.text("op")) {
            (Object::Database(db, connection), "backlog") => {
                let it = match request.time("timeout_ms") {
                    Some(limit) => call!(db, wait_sent(limit))?,
                    None => call!(&connection.client, backlog())?,
                };
                json!({"unsent_writes": it.unsent_writes, "offline_seconds": it.offline_seconds, "excluded_writes": it.excluded_writes, "dropped_values": it.dropped_values})
            }
            (Object::Database(db, connection), op) if op != "close" => {
                if let Some(result) = on_group(connection, request)? {
                    return Ok(result);
                }
                let db = db.clone();
                Box::pin(self.on_database(&db, request)).await?
            }
            (Object::Watch(watch), "next") => next(watch).await?,
            (Object::Watch(watch), "next_count") => json!(
                call!(&mut **watch, next())?
                    .record()
                    .map(|record| (record.key, record.siblings))
            ),
            (Object::Map(map), "snapshot") => {
                let show = |(key, value): (Key, Vec<u8>)| json!({"key": key.as_str(), "value": BASE64.encode(value)});
                map.snapshot()?.into_iter().map(show).collect()
            }
            (Object::Lease(Blocking(it)), "held") => json!(it.is_held()),
            (Object::Lease(Async(it)), "held") => json!(it.is_held()),
            (Object::Lease(Blocking(it)), "wait_lost") => json!(it.wait_lost(left).is_some()),
            (Object::Lease(Async(it)), "wait_lost") => {
                json!(timeout(left, it.lost()).await.is_ok())
            }
            (Object::Lease(it), "fencing_number") if request.0["key"].is_string() => {
                json!(call!(it, fencing_number_at(&request.key()?))?)
            }
            (Object::Lease(it), "fencing_number") => json!(call!(it, fencing_number())?),
            (Object::Lease(Async(it)), "cancelled_release") => {
                let limit = request.time("wait_ms").unwrap();
                json!(timeout(limit, it.release()).await.is_ok())
            }
            (Object::Lease(it), "release") => json!(call!(it, release())?),
            (Object::Registration(Blocking(it)), "held") => json!(it.check().is_ok()),
            (Object::Registration(Async(it)), "held") => json!(it.check().is_ok()),
            (Object::Registration(it), "close") => json!(call!(it, close())?),
            (object, "close") | (object @ Object::Closed, "next") => {
                *object = Object::Closed;
                Value::Null
            }
            (_, op) => panic!("unknown op {op}"),
        })
    }
}

fn describe(error: &ClientError) -> Value {
    let kind = match (error.outcome, error.code()) {
        (Outcome::NotWritten, Some(Code::ConditionFailed)) => "condition_failed",
        (Outcome::NotWritten, _) => "other",
        _ => "maybe_written",
    };
    let condition = error.failed_condition().map(|failed| {
        let reason = failed.current.as_ref().map_or("absent", |_| "changed");
        (failed.key, reason, failed.current)
    });
    let results = error.results().iter();
    let results: Vec<Value> = results
        .map(|result| result.as_ref().map_or_else(describe, |it| json!(it)))
        .collect();
    json!({
        "kind": kind, "code": error.code(), "outcome": error.outcome, "retry": error.retry,
        "request": error.request(), "message": error.to_string(), "condition": condition,
        "final": error.is_final(), "reason": error.reason(), "results": results,
    })
}

// The main thread may block, because tasks run on the worker.
#[tokio::main(worker_threads = 1)]
async fn main() {
    tracing_subscriber::fmt()
        .with_writer(std::io::stderr)
        .init();
    let mut driver = Driver(Vec::new());
    for line in std::io::stdin().lines() {
        let request = serde_json::from_str(&line.unwrap()).unwrap();
        match driver.execute(Request(&request)).await {
            Ok(result) => println!("{}", json!({"ok": result})),
            Err(error) => println!("{}", json!({"error": describe(&error)})),
        }
    }
}
