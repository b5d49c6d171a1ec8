//! Put the whole identity in the path. A delayed write to a closed cart reaches the next cart of the same user.

use std::time::Duration;

use simulations::app::{Db, Failure, Op, Result, Simulation};

use crate::Layout;

/// The id of the user's current cart, and the prefix of its items.
async fn current(db: &impl Db, layout: Layout) -> Result<Option<(String, String)>> {
    let Some(entry) = db.get("/carts/ada").await? else {
        return Ok(None);
    };
    let cart = String::from_utf8(entry.value.to_vec())?;
    let prefix = match layout {
        Layout::Wrong => "/items/ada".to_owned(),
        Layout::Right => format!("/items/{cart}"),
    };
    Ok(Some((cart, prefix)))
}

async fn open_empty_cart(db: &impl Db, layout: Layout, cart: String) -> Result {
    let mut ops = vec![Op::put("/carts/ada".parse()?, cart)];
    if let Some((_, prefix)) = current(db, layout).await? {
        let items = db.list(&prefix).await?;
        ops.extend(items.into_iter().map(|item| Op::delete(item.key)));
    }
    db.batch(ops).await?;
    Ok(())
}

async fn add_item(db: &impl Db, layout: Layout, item: u64) -> Result {
    if let Some((cart, prefix)) = current(db, layout).await? {
        db.put(&format!("{prefix}/{item}"), cart).await?;
    }
    Ok(())
}

pub(crate) fn simulate(layout: Layout, seeds: u64) -> Result<(), Failure> {
    Simulation::peers(2).seeds(seeds).try_run(async |cluster| {
        let shopping = cluster.run_on_all(async |node| {
            for _ in 0..3 {
                node.sleep_up_to(Duration::from_secs(8)).await;
                let id = node.random(1_000_000);
                match node.id() {
                    0 => open_empty_cart(&node, layout, format!("cart-{id}")).await?,
                    _ => add_item(&node, layout, id).await?,
                }
            }
            Ok(())
        });
        shopping.await?;
        cluster.settle().await?;
        let db = cluster.node(0);
        let (cart, prefix) = current(&db, layout).await?.ok_or("there is no cart")?;
        match db.list(&prefix).await?.iter().find(|it| it.value != cart) {
            Some(item) => {
                let key = &item.key;
                Err(format!("{key} belongs to a closed cart, but is in /carts/ada").into())
            }
            None => Ok(()),
        }
    })
}
