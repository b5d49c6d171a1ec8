//! etcd with default settings, through one multiplexed gRPC connection per node.

use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use etcd_client::{Compare, CompareOp, GetOptions, Txn, TxnOp};
use futures_util::{StreamExt as _, TryStreamExt as _};
use harness::Node;

use super::{Client, Consistency, Reply, Values, WATCHED_KEY};
use crate::processes::until;

pub async fn start(nodes: &mut [Node], ports: &[u16]) -> Result<Vec<Arc<dyn Client>>> {
    let peer_url = |port: u16| format!("http://127.0.0.1:{port}");
    let members = ports
        .iter()
        .map(|port| format!("n{port}={}", peer_url(*port)));
    let members = members.collect::<Vec<_>>().join(",");
    for (node, &name) in nodes.iter_mut().zip(ports) {
        let url = node.url();
        let peer = peer_url(node.peer);
        let advertised = peer_url(name);
        let flags = format!(
            "--name n{name} --log-level error --data-dir data --initial-cluster {members} \
         --listen-client-urls {url} --advertise-client-urls {url} \
         --listen-peer-urls {peer} --initial-advertise-peer-urls {advertised}"
        );
        node.spawn_command(&mut node.cli(&flags.split(' ').collect::<Vec<_>>()));
    }
    let urls: Vec<_> = nodes.iter().map(Node::url).collect();
    let mut clients = Vec::<Arc<dyn Client>>::new();
    for url in urls {
        let connect = async || Ok(etcd_client::Client::connect([&url], None).await?);
        clients.push(Arc::new(Etcd(until(nodes, connect).await?)));
    }
    Ok(clients)
}

struct Etcd(etcd_client::Client);

impl Client for Etcd {
    fn put(&self, key: String, value: Bytes) -> Reply<'_, ()> {
        Box::pin(async move {
            self.0.kv_client().put(key, value, None).await?;
            Ok(())
        })
    }

    fn create(&self, key: String, value: Bytes) -> Reply<'_, ()> {
        Box::pin(async move {
            let absent = Compare::create_revision(key.clone(), CompareOp::Equal, 0);
            let txn = Txn::new()
                .when([absent])
                .and_then([TxnOp::put(key, value, None)]);
            ensure!(
                self.0.kv_client().txn(txn).await?.succeeded(),
                "the key exists"
            );
            Ok(())
        })
    }

    fn batch(&self, entries: Vec<(String, Bytes)>) -> Reply<'_, ()> {
        let puts = entries
            .into_iter()
            .map(|(key, value)| TxnOp::put(key, value, None));
        let txn = Txn::new().and_then(puts.collect::<Vec<_>>());
        Box::pin(async move { Ok(self.0.kv_client().txn(txn).await.map(drop)?) })
    }

    fn get(&self, key: String, level: Consistency) -> Reply<'_, Option<Bytes>> {
        Box::pin(async move {
            let options =
                (level == Consistency::Stale).then(|| GetOptions::new().with_serializable());
            let mut response = self.0.kv_client().get(key, options).await?;
            Ok(response
                .take_kvs()
                .pop()
                .map(|entry| entry.into_key_value().1.into()))
        })
    }

    fn watch(&self) -> Reply<'_, Values> {
        Box::pin(async {
            let mut responses = self.0.watch_client().watch(WATCHED_KEY, None).await?;
            responses
                .message()
                .await?
                .context("the watch was not created")?;
            let values = responses.err_into().try_filter_map(|response| async move {
                let entry = response.events().last().and_then(etcd_client::Event::kv);
                Ok(entry.map(|entry| Bytes::copy_from_slice(entry.value())))
            });
            Ok(values.boxed())
        })
    }

    fn is_leader(&self) -> Reply<'_, bool> {
        Box::pin(async {
            let status = self.0.maintenance_client().status().await?;
            Ok(status.header().context("no header")?.member_id() == status.leader())
        })
    }
}
