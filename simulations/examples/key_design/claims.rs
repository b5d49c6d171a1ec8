//! Keep competing claims, and resolve them on read. Two disconnected peers both accept a put if absent, and the later one takes
//! the name.

use std::time::Duration;

use simulations::app::{Claims, Db, ErrorKind, Failure, Op, Result, Simulation};

use crate::Layout;

const NAME: &str = "/names/ada";

async fn claims(db: &impl Db) -> Result<Claims> {
    let mut claims = Claims::new(&NAME.parse()?);
    for entry in db.list(NAME).await? {
        claims.insert(entry.key)?;
    }
    Ok(claims)
}

/// Returns whether the claim was recorded.
async fn claim(db: &impl Db, layout: Layout, user: &str) -> Result<bool> {
    let op = match layout {
        Layout::Wrong => Op::put(NAME.parse()?, user.to_owned()).if_absent(),
        Layout::Right => Op::put(claims(db).await?.key_for(user)?, ""),
    };
    match db.batch([op]).await {
        Err(error) if error.kind() == ErrorKind::ConditionFailed => Ok(false),
        written => Ok(written.map(|_| true)?),
    }
}

/// The owner, and then the users who wait for the name.
async fn claimants(db: &impl Db, layout: Layout) -> Result<Vec<String>> {
    Ok(match layout {
        Layout::Wrong => {
            let owner = db.get(NAME).await?.ok_or("the name has no owner")?;
            vec![String::from_utf8(owner.value.to_vec())?]
        }
        Layout::Right => claims(db).await?.claimants().map(String::from).collect(),
    })
}

pub(crate) fn simulate(layout: Layout, seeds: u64) -> Result<(), Failure> {
    Simulation::peers(3).seeds(seeds).try_run(async |cluster| {
        let recorded = cluster.run_on_all(async |node| {
            let user = format!("user-{}", node.id());
            node.sleep_up_to(Duration::from_secs(10)).await;
            Ok(claim(&node, layout, &user).await?.then_some(user))
        });
        let recorded = recorded.await?;
        cluster.settle().await?;
        let claimants = claimants(&cluster.node(0), layout).await?;
        match recorded.iter().flatten().find(|it| !claimants.contains(it)) {
            Some(user) => Err(format!("{user} claimed the name, but the claim is gone").into()),
            None => Ok(()),
        }
    })
}
