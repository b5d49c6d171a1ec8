//! Checks the manual against the repository and the built program.

mod accepted;
mod examples;
mod links;
mod page;
mod reference;
mod tutorial;
