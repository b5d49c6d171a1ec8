//! A kvdb fleet with default settings, through the async client.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use kvdb_client::api::DatabaseSettings;
use kvdb_client::{AsyncClient, AsyncDatabase, ReadOptions, Record, WriteOptions};

use super::http::Http;
use super::{Client, Consistency, DATABASE, Reply, System, Values, WATCHED_PREFIX};
use crate::Args;
use crate::processes::{NODES, Processes, output, ports};

pub async fn start(
    processes: &mut Processes,
    args: &Args,
    system: System,
) -> Result<Vec<Arc<dyn Client>>> {
    let mut urls = match system.program(args) {
        Some(program) => spawn(processes, program)?,
        None => args.fleet.clone(),
    };
    let name = DATABASE.parse()?;
    let mut clients = Vec::<Arc<dyn Client>>::new();
    for _ in 0..urls.len() {
        let admin = kvdb_client::Client::new([&urls[0]])?;
        let create = async || Ok(admin.database(&name).create(&DatabaseSettings::default())?);
        processes.until(create).await?;
        let ready = async || {
            let placement = admin.placement(&name)?;
            ensure!(
                placement.ready.len() >= placement.holders.into(),
                "the holders are not ready"
            );
            Ok(())
        };
        processes.until(ready).await?;
        let database = AsyncClient::new(&urls)?.database(&name);
        let client = Kvdb { admin, database };
        clients.push(match system {
            System::KvdbHttp => Arc::new(Http::new(&urls[0], client)?),
            _ => Arc::new(client),
        });
        urls.rotate_left(1);
    }
    Ok(clients)
}

fn spawn(processes: &mut Processes, program: &Path) -> Result<Vec<String>> {
    let mut members = Vec::new();
    for node in 0..NODES {
        let text = output(
            Command::new(program)
                .args(["init", "--data-dir"])
                .arg(processes.path(node, "data")),
        )?;
        let id = text.lines().find_map(|line| line.strip_prefix("peer "));
        members.push(id.context("kvdb init printed no peer id")?.to_owned());
    }
    let [http, peers] = ports()?;
    let peers = peers.map(|port| format!("/ip4/127.0.0.1/tcp/{port}"));
    for node in 0..NODES {
        let mut command = Command::new(program);
        command
            .args(["run", "--fleet-members", &members.join(",")])
            .args(["--http-listen", &format!("127.0.0.1:{}", http[node])])
            .args(["--p2p-listen", &peers[node]])
            .args(["--p2p-bootstrap", &peers.join(",")])
            .arg("--data-dir")
            .arg(processes.path(node, "data"));
        processes.spawn(&mut command)?;
    }
    Ok(http.map(|port| format!("http://127.0.0.1:{port}")).into())
}

pub struct Kvdb {
    /// Blocks, so it is used only between measurements.
    admin: kvdb_client::Client,
    database: AsyncDatabase,
}

pub fn read_options(level: Consistency) -> ReadOptions {
    ReadOptions {
        stale: level == Consistency::Stale,
        confirmed: level == Consistency::Confirmed,
        ..ReadOptions::default()
    }
}

impl Client for Kvdb {
    fn put(&self, key: String, value: Bytes) -> Reply<'_, ()> {
        Box::pin(async move {
            let written = self
                .database
                .put(&key.parse()?, &value, &WriteOptions::default())
                .await?;
            ensure!(
                written.holders.is_some_and(|holders| holders.len() >= 2),
                "the write is on fewer than two disks"
            );
            Ok(())
        })
    }

    fn get(&self, key: String, level: Consistency) -> Reply<'_, Option<Bytes>> {
        Box::pin(async move {
            let value = self
                .database
                .get(&key.parse()?, &read_options(level))
                .await?;
            Ok(value.map(|value| value.bytes.into()))
        })
    }

    fn watch(&self) -> Reply<'_, Values> {
        Box::pin(async {
            let mut watch = self.database.watch(WATCHED_PREFIX, "list", false);
            while watch.next().await?.record().is_some() {}
            let values = stream::try_unfold(watch, |mut watch| async {
                let entry = watch.next().await?.record().and_then(Record::entry);
                Ok(entry.map(|entry| (entry.value.into(), watch)))
            });
            Ok(values.boxed())
        })
    }

    fn is_leader(&self) -> Reply<'_, bool> {
        Box::pin(async {
            let placement = self.admin.placement(&DATABASE.parse()?)?;
            Ok(placement.desired.first() == Some(&self.admin.status()?.peer_id))
        })
    }

    fn fails_over_at_once(&self) -> bool {
        true
    }
}
