//! The shopping list on three simulated peers, under partitions, crashes and wrong clocks.
//!
//!     cargo test -p simulations --test main shopping

mod list;

use std::cell::Cell;
use std::time::Duration;

use list::List;
use simulations::app::{Db as _, Simulation};

#[test]
fn every_edit_counts_and_no_conflict_remains() {
    Simulation::peers(3).run(async |cluster| {
        // An edit that a crash interrupts may or may not count.
        let least = Cell::new(0);
        let most = Cell::new(0);
        let people = cluster.run_on_all(async |node| {
            let mut list = List::new(node.clone(), &format!("person-{}", node.id()));
            for _ in 0..5 {
                node.sleep_up_to(Duration::from_secs(4)).await;
                most.update(|it| it + 3);
                list.want("milk", 3).await?;
                least.update(|it| it + 2);
                list.buy("milk", 1).await?;
                most.update(|it| it - 1);
                list.missing().await?;
            }
            Ok(())
        });
        people.await?;
        cluster.settle().await?;

        let missing = List::new(cluster.node(0), "person-0").missing().await?;
        let milk = missing["milk"];
        let expected = least.get()..=most.get();
        assert!(
            expected.contains(&milk),
            "/list/milk is {milk}, not {expected:?}"
        );
        cluster.settle().await?;
        let siblings = cluster.node(1).siblings("/list/milk").await?;
        assert!(siblings.iter().all(|it| it.value == siblings[0].value));
        Ok(())
    });
}
