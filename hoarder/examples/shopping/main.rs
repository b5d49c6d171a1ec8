//! Two peers share a shopping list, edit the same item while apart, and resolve the conflict.
//!
//! Both run in this process: `cargo run --example shopping`. `list.rs` is the application, and `test.rs` simulates it.

mod list;

use std::error::Error;

use hoarder::Kvdb;
use list::List;

#[tokio::main]
pub async fn main() -> Result<(), Box<dyn Error>> {
    let directory = tempfile::tempdir()?;
    // Without `listen`, other machines can connect too.
    let device = |name: &str, address| {
        Kvdb::builder(directory.path().join(name))
            .listen(address)
            .sharing()
    };
    let free_port = || std::net::TcpListener::bind("127.0.0.1:0")?.local_addr();
    let home = free_port()?;
    let away = ([127, 0, 0, 1], 0).into();

    let laptop = device("laptop", home).open().await?;
    let mut ada = List::new(laptop.database("shopping").await?, "ada");
    ada.want("milk", 2).await?;
    let ticket = laptop.share("shopping").await?;
    let phone = device("phone", away).open().await?;
    phone.subscribe(&ticket).await?;

    // Each person edits while the other device is off.
    phone.close().await?;
    ada.want("milk", 1).await?;
    println!("ada sees {:?}", ada.missing().await?);
    laptop.close().await?;

    let phone = device("phone", away).open().await?;
    let copy = phone.database("shopping").await?;
    let mut bob = List::new(copy.clone(), "bob");
    bob.buy("milk", 2).await?;
    bob.want("tea", 1).await?;
    println!("bob sees {:?}", bob.missing().await?);

    let laptop = device("laptop", home).open().await?;
    copy.synced().await?;
    let siblings = copy.siblings("/list/milk").await?.len();
    let missing = bob.missing().await?;
    println!("after a sync, milk has {siblings} siblings, and bob sees {missing:?}");
    assert_eq!(missing, [("milk".into(), 1), ("tea".into(), 1)].into());

    phone.close().await?;
    Ok(laptop.close().await?)
}
