//! A service that embeds a fleet member, and gives each TCP client the next ticket number. Three instances survive the loss of one.
//!
//! ```sh
//! cargo run --example tickets -- data/1 127.0.0.1:7201 127.0.0.1:8001          # prints a token
//! cargo run --example tickets -- data/2 127.0.0.1:7202 127.0.0.1:8002 TOKEN    # prints the next one
//! nc 127.0.0.1 8002
//! ```

use std::error::Error;

use hoarder::{Kvdb, Update};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpListener;

type Result<T = ()> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

#[tokio::main]
async fn main() -> Result {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [directory, peers, clients, token @ ..] = args.as_slice() else {
        return Err("usage: tickets DIRECTORY PEER_ADDRESS CLIENT_ADDRESS [TOKEN]".into());
    };
    let builder = Kvdb::builder(directory).listen(peers.parse()?);
    let kvdb = match token.first() {
        Some(token) => builder.join(token).open().await?,
        None => builder.found().open().await?,
    };
    match kvdb.invite().await {
        Ok(token) => println!("token for another instance: {token}"),
        Err(error) => eprintln!("cannot invite another instance: {error}"),
    }
    tokio::select! {
        served = serve(&kvdb, TcpListener::bind(clients).await?) => served?,
        stopped = tokio::signal::ctrl_c() => stopped?,
    }
    Ok(kvdb.close().await?)
}

pub(crate) async fn serve(kvdb: &Kvdb, listener: TcpListener) -> Result {
    let tickets = kvdb.database("tickets").await?;
    loop {
        let (mut client, _) = listener.accept().await?;
        let next = tickets.try_update("/last", |last| -> Result<Update> {
            let last: u64 = str::from_utf8(last.map_or(b"0", |it| &it.value))?.parse()?;
            Ok(Update::put((last + 1).to_string()))
        });
        let reply = match next.await {
            Ok(ticket) => format!("{}\n", ticket.unwrap_or_default().escape_ascii()),
            Err(error) => format!("error: {error}\n"),
        };
        // The client may have left.
        drop(client.write_all(reply.as_bytes()).await);
    }
}
