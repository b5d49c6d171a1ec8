//! The rules of `docs/concepts/key-design.md` that faults can break, each with a wrong and a right layout.
//!
//!     cargo run --example key_design            # the failure of each wrong layout, in one line
//!     cargo run --example key_design claims     # the whole report of one

mod claims;
mod confirmation;
mod deletes;
mod entries;
mod locks;
mod queues;
mod reused_names;
mod revocation;

use std::process::ExitCode;

use simulations::app::Failure;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Layout {
    Wrong,
    Right,
}

/// Tests a layout with this many seeds.
type Simulate = fn(Layout, u64) -> Result<(), Failure>;

/// Each rule, with a part of the message with which its wrong layout fails.
const RULES: [(&str, Simulate, &str); 8] = [
    ("entries", entries::simulate, "joined, but is missing"),
    ("reused_names", reused_names::simulate, "belongs to"),
    ("claims", claims::simulate, "claimed the name, but"),
    ("locks", locks::simulate, "the card was charged"),
    ("deletes", deletes::simulate, "deleted unread"),
    ("revocation", revocation::simulate, "is valid again"),
    ("queues", queues::simulate, "never ran"),
    ("confirmation", confirmation::simulate, "was lost"),
];

fn main() -> ExitCode {
    let wanted = std::env::args().nth(1);
    if let Some(name) =
        (wanted.as_ref()).filter(|name| RULES.iter().all(|&(rule, ..)| rule != *name))
    {
        let names = RULES.map(|(rule, ..)| rule).join(", ");
        eprintln!("there is no rule {name}; choose from {names}");
        return ExitCode::from(2);
    }
    for (name, simulate, _) in RULES {
        if wanted.as_ref().is_some_and(|it| it != name) {
            continue;
        }
        for layout in [Layout::Wrong, Layout::Right] {
            match simulate(layout, 20) {
                Ok(()) => println!("{name}, {layout:?}: passes"),
                Err(report) if wanted.is_some() => println!("{name}, {layout:?}: {report}\n"),
                Err(failure) => println!("{name}, {layout:?}: {}", failure.message()),
            }
        }
    }
    ExitCode::SUCCESS
}

#[cfg(test)]
mod tests {
    use super::{Layout, RULES};

    #[test]
    fn wrong_layouts_fail_for_the_intended_reason() {
        for (name, simulate, reason) in RULES {
            let failure = simulate(Layout::Wrong, 100).expect_err(name);
            assert!(failure.message().contains(reason), "{name}: {failure}");
        }
    }

    fn check_right_layouts(seeds: u64) {
        for (name, simulate, _) in RULES {
            simulate(Layout::Right, seeds).expect(name);
        }
    }

    #[test]
    fn right_layouts_pass() {
        check_right_layouts(5);
    }

    #[test]
    #[ignore = "slow"]
    fn right_layouts_pass_200_seeds() {
        check_right_layouts(200);
    }
}
