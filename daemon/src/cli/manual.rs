//! Generates man pages and shell completions from the command definitions.

use std::path::Path;

use clap::{Command, CommandFactory as _};
use clap_complete::Shell;
use clap_mangen::Man;
use clap_mangen::roff::{Roff, roman};

use super::args::Cli;
use super::failure::Failure;
use super::output::print_bytes;

/// `kvdb completions`
pub(super) fn completions(shell: Shell) -> Result<(), Failure> {
    // The generator would panic on a closed pipe.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "kvdb", &mut script);
    print_bytes(&script)
}

/// `kvdb man`
pub(super) fn man(directory: &Path) -> Result<(), Failure> {
    let mut root = Cli::command().disable_help_subcommand(true);
    root.build();
    std::fs::create_dir_all(directory)
        .and_then(|()| write_pages(&root, directory))
        .map_err(|error| {
            Failure::bad_input(format!(
                "cannot write man pages to {}: {error}",
                directory.display()
            ))
        })
}

fn write_pages(command: &Command, directory: &Path) -> std::io::Result<()> {
    let man = Man::new(command.clone().after_help(None::<&str>))
        .source(concat!("kvdb ", env!("CARGO_PKG_VERSION")));
    let mut page = Vec::new();
    man.render(&mut page)?;
    // The default rendering would reflow the examples into one paragraph.
    if let Some(notes) = command.get_after_help() {
        let mut roff = Roff::new();
        roff.control("SH", ["NOTES"]).control("nf", []);
        for line in notes.to_string().lines() {
            roff.text([roman(line)]);
        }
        roff.control("fi", []).to_writer(&mut page)?;
    }
    std::fs::write(directory.join(man.get_filename()), page)?;
    let mut visible = command.get_subcommands().filter(|sub| !sub.is_hide_set());
    visible.try_for_each(|sub| write_pages(sub, directory))
}
