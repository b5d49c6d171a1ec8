//! A shop's till keeps selling while head office is unreachable, and syncs when it returns.
//!
//! Both run in this process: `cargo run --example till`.

use std::error::Error;

use futures::TryStreamExt as _;
use hoarder::Kvdb;

#[tokio::main]
pub async fn main() -> Result<(), Box<dyn Error>> {
    let directory = tempfile::tempdir()?;
    let address = std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?;
    let head_office = || Kvdb::builder(directory.path().join("office")).listen(address);

    let office = head_office().found().open().await?;
    office
        .database("shop")
        .await?
        .put("/prices/tea", "3.50")
        .await?;
    let token = office.invite_replica(&["shop"]).await?;

    let till = Kvdb::builder(directory.path().join("till")).join(&token);
    let till = till.open().await?;
    let shop = till.database("shop").await?;
    shop.synced().await?;

    office.close().await?;
    for receipt in 1..=3 {
        let price = shop.get("/prices/tea").await?.ok_or("tea has no price")?;
        // Each till writes below its own prefix, so sales never conflict.
        shop.put(&format!("/sales/till-1/{receipt}"), price.value)
            .await?;
        println!("sold tea offline, receipt {receipt}");
    }

    println!("{} sales await head office", shop.unsent().await?);

    let office = head_office().open().await?;
    shop.synced().await?;
    let sales = office.database("shop").await?.list("/sales").await?;
    let sales: Vec<_> = sales.try_collect().await?;
    println!("head office has {} sales", sales.len());
    assert_eq!(sales.len(), 3);

    till.close().await?;
    Ok(office.close().await?)
}
