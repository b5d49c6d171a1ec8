//! NATS KV with three replicas that sync every write, through one multiplexed connection per node.

use std::sync::Arc;

use anyhow::{Context as _, Result};
use async_nats::jetstream::{self, kv};
use bytes::Bytes;
use futures_util::StreamExt as _;
use harness::Node;

use super::{Client, Consistency, DATABASE, Reply, Values, WATCHED_KEY};
use crate::processes::{NODES, until};

pub async fn start(nodes: &mut [Node], ports: &[u16]) -> Result<Vec<Arc<dyn Client>>> {
    let address = |port| format!("127.0.0.1:{port}");
    let addresses: Vec<_> = nodes.iter().map(|node| address(node.http)).collect();
    let routes: Vec<_> = ports
        .iter()
        .map(|port| format!("nats://{}", address(*port)))
        .collect();
    for (number, node) in nodes.iter_mut().enumerate() {
        let listen = address(node.http);
        let peer = address(node.peer);
        let advertised = address(ports[number]);
        let config = format!(
            "server_name: n{number}\nlisten: {listen:?}\n\
             jetstream {{ store_dir: 'data', sync_interval: always }}\n\
             cluster {{ name: bench, listen: {peer:?}, advertise: {advertised:?}, routes: {routes:?} }}\n"
        );
        std::fs::write(node.path("conf"), config)?;
        node.spawn_command(&mut node.cli(&["--config", "conf"]));
    }
    let mut clients = Vec::<Arc<dyn Client>>::new();
    for address in addresses {
        clients.push(Arc::new(
            until(nodes, async || connect(&address).await).await?,
        ));
    }
    Ok(clients)
}

async fn connect(address: &str) -> Result<Nats> {
    let connection = async_nats::connect(address).await?;
    let config = kv::Config {
        bucket: DATABASE.to_owned(),
        history: 1,
        num_replicas: NODES,
        storage: jetstream::stream::StorageType::File,
        ..kv::Config::default()
    };
    Ok(Nats {
        server: connection.server_info().server_name,
        store: jetstream::new(connection).create_key_value(config).await?,
    })
}

struct Nats {
    server: String,
    store: kv::Store,
}

impl Client for Nats {
    fn put(&self, key: String, value: Bytes) -> Reply<'_, ()> {
        Box::pin(async move {
            self.store.put(key, value).await?;
            Ok(())
        })
    }

    fn create(&self, key: String, value: Bytes) -> Reply<'_, ()> {
        Box::pin(async move { Ok(self.store.create(key, value).await.map(drop)?) })
    }

    fn get(&self, key: String, level: Consistency) -> Reply<'_, Option<Bytes>> {
        Box::pin(async move {
            if level == Consistency::Stale {
                return Ok(self.store.get(key).await?);
            }
            // The request that a get sends if `allow_direct` is off. Only the leader responds.
            let subject = format!("{}{key}", self.store.prefix);
            let message = self.store.stream.get_last_raw_message_by_subject(&subject);
            Ok(Some(message.await?.payload))
        })
    }

    fn watch(&self) -> Reply<'_, Values> {
        Box::pin(async {
            let entries = self.store.watch(WATCHED_KEY).await?;
            Ok(entries.map(|entry| Ok(entry?.value)).boxed())
        })
    }

    fn is_leader(&self) -> Reply<'_, bool> {
        Box::pin(async {
            let cluster = self.store.stream.get_info().await?.cluster;
            Ok(cluster.context("not clustered")?.leader.as_ref() == Some(&self.server))
        })
    }
}
