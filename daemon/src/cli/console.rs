//! The `console` command.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;

use clap::Args;
use kvdb_platform::process::OPENER;

use super::failure::Failure;
use super::output::print;
use super::own_node::users_nodes;
use super::server_flags::ServerArgs;
use crate::rendezvous::{CONSOLE_PAGE, write_private};

#[derive(Args)]
pub(super) struct ConsoleArgs {
    /// Print the link instead of running $BROWSER or the default browser; it contains your node's token if the browser needs that
    #[arg(long)]
    print: bool,
    #[command(flatten)]
    server: ServerArgs,
}

/// `kvdb console`
pub(super) fn console(args: &ConsoleArgs) -> Result<(), Failure> {
    let client = args.server.one()?.client()?;
    // Fails with the usual advice if the node does not run. The console itself asks for a missing token.
    if let Err(error) = client.full_status()
        && error.code().is_none()
    {
        return Err(error.into());
    }
    let stopped = || Failure::retry("your node has just stopped; start it again");
    let url = args.server.urls().pop().ok_or_else(stopped)?;
    let url = url.trim_end_matches('/');
    // A link without a token also works in a sandboxed browser, which cannot read the private file.
    let accepts = |token: &str| client.clone().with_token(token).current_token().is_ok();
    let node = users_nodes().at(url);
    let needs_token = || client.clone().without_token().current_token().is_err();
    let node = node.filter(|node| node.token.as_deref().is_some_and(accepts) && needs_token());
    let token = node.iter().flat_map(|it| &it.token);
    let mut link = format!("{url}/ui/");
    link.extend(token.map(|secret| format!("#token={secret}")));
    if args.print {
        return print(link);
    }
    match node {
        Some(node) => open(redirect_page(&node.directory.join(CONSOLE_PAGE), &link)?.into()),
        None => open(link.into()),
    }
}

/// Other users can read a browser's arguments, so it gets a private file that redirects to the link.
fn redirect_page(path: &Path, link: &str) -> Result<PathBuf, Failure> {
    let page = format!(
        "<!doctype html>\n<meta http-equiv=\"refresh\" content=\"0; url={link}\">\n<a href=\"{link}\">Open the kvdb console</a>\n"
    );
    drop(std::fs::remove_file(path));
    let written = write_private(path, &page).and_then(|_| std::path::absolute(path));
    written.map_err(|error| {
        Failure::retry(format!(
            "cannot write {}: {error}; `kvdb console --print` shows the link",
            path.display()
        ))
    })
}

fn open(target: OsString) -> Result<(), Failure> {
    let browser = std::env::var_os("BROWSER").filter(|it| !it.is_empty());
    let (opener, arguments) = OPENER;
    let arguments = if browser.is_some() { &[] } else { arguments };
    let browser = browser.unwrap_or_else(|| opener.into());
    let cause = match Command::new(&browser).args(arguments).arg(target).status() {
        Ok(status) if status.success() => return Ok(()),
        Ok(status) => status.to_string(),
        Err(error) => error.to_string(),
    };
    Err(Failure::bad_input(format!(
        "cannot open the console with {}: {cause}; set BROWSER, or open the link that `kvdb console --print` shows",
        browser.display()
    )))
}
