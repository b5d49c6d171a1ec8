//! Store one entry per key. Two disconnected peers each extend a list, and one list wins.

use std::time::Duration;

use simulations::app::{Db, Failure, Result, Simulation};

use crate::Layout;

async fn join(db: &impl Db, layout: Layout, name: &str) -> Result {
    if layout == Layout::Wrong {
        let add =
            |old: Option<&[u8]>| Some([old.unwrap_or_default(), name.as_bytes(), b" "].concat());
        db.update("/teams/ops", add).await?;
    } else {
        db.put(&format!("/teams/ops/{name}"), name).await?;
    }
    Ok(())
}

async fn members(db: &impl Db, layout: Layout) -> Result<Vec<String>> {
    let entries = match layout {
        Layout::Wrong => Vec::from_iter(db.get("/teams/ops").await?),
        Layout::Right => db.list("/teams/ops").await?,
    };
    let mut names = Vec::new();
    for entry in entries {
        names.extend(
            str::from_utf8(&entry.value)?
                .split_whitespace()
                .map(String::from),
        );
    }
    Ok(names)
}

pub(crate) fn simulate(layout: Layout, seeds: u64) -> Result<(), Failure> {
    Simulation::peers(3).seeds(seeds).try_run(async |cluster| {
        let joined = cluster.run_on_all(async |node| {
            let name = format!("user-{}", node.id());
            node.sleep_up_to(Duration::from_secs(10)).await;
            join(&node, layout, &name).await?;
            Ok(name)
        });
        let joined = joined.await?;
        cluster.settle().await?;
        let members = members(&cluster.node(0), layout).await?;
        match joined.iter().find(|name| !members.contains(name)) {
            Some(name) => Err(format!("{name} joined, but is missing from the team").into()),
            None => Ok(()),
        }
    })
}
