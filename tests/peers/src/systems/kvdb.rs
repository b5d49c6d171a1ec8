//! A kvdb fleet with default settings, through the async client.

use std::sync::Arc;

use anyhow::{Result, ensure};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use harness::{Fleet, Node};
use kvdb_client::api::DatabaseSettings;
use kvdb_client::{
    AsyncClient, AsyncDatabase, Condition, Op, ReadOptions, Record, WriteOptions, Written,
};

use super::http::Http;
use super::{Client, Consistency, DATABASE, Reply, System, Values, WATCHED_PREFIX};
use crate::Args;
use crate::processes::until;

pub async fn start(
    nodes: &mut Vec<Node>,
    ports: &[u16],
    args: &Args,
    system: System,
) -> Result<Vec<Arc<dyn Client>>> {
    let mut urls = args.fleet.clone();
    if !nodes.is_empty() {
        *nodes = Fleet::of(std::mem::take(nodes)).nodes;
        for (node, &own) in nodes.iter_mut().zip(ports) {
            if own != node.peer {
                // Members must find no route around the proxies.
                let others: Vec<u16> = ports.iter().copied().filter(|it| *it != own).collect();
                node.bootstrap(&others)
                    .set("KVDB_P2P_DISCOVERY", "false")
                    .set("KVDB_P2P_RELAY", "false")
                    .set("KVDB_P2P_ADVERTISE", harness::loopback(own));
            }
            node.spawn();
        }
        urls = nodes.iter().map(Node::url).collect();
    }
    let name = DATABASE.parse()?;
    let mut clients = Vec::<Arc<dyn Client>>::new();
    for _ in 0..urls.len() {
        let admin = kvdb_client::Client::new([&urls[0]])?;
        let create = async || Ok(admin.database(&name).create(&DatabaseSettings::default())?);
        until(nodes, create).await?;
        let ready = async || {
            let placement = admin.placement(&name)?;
            ensure!(
                placement.ready.len() >= placement.holders.into(),
                "the holders are not ready"
            );
            Ok(())
        };
        until(nodes, ready).await?;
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

impl Kvdb {
    async fn write(&self, key: String, value: Bytes, condition: Option<Condition>) -> Result<()> {
        let options = WriteOptions {
            condition,
            ..WriteOptions::default()
        };
        confirmed(&self.database.put(&key.parse()?, &value, &options).await?)
    }
}

fn confirmed(written: &Written) -> Result<()> {
    let holders = written.holders.as_ref().map_or(0, Vec::len);
    ensure!(holders >= 2, "the write is on fewer than two disks");
    Ok(())
}

impl Client for Kvdb {
    fn put(&self, key: String, value: Bytes) -> Reply<'_, ()> {
        Box::pin(self.write(key, value, None))
    }

    fn create(&self, key: String, value: Bytes) -> Reply<'_, ()> {
        Box::pin(self.write(key, value, Some(Condition::IfAbsent)))
    }

    fn batch(&self, entries: Vec<(String, Bytes)>) -> Reply<'_, ()> {
        let put = |(key, value): (String, Bytes)| Ok(Op::Put(key.parse()?, value.into()));
        let ops: Result<Vec<Op>> = entries.into_iter().map(put).collect();
        Box::pin(
            async move { confirmed(&self.database.batch(&ops?, &WriteOptions::default()).await?) },
        )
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

    fn blocks(&self) -> Option<u64> {
        let databases = self.admin.databases().ok()?;
        databases.iter().find(|it| it.name == DATABASE)?.revision
    }

    fn fails_over_at_once(&self) -> bool {
        true
    }
}
