//! Lists and dismisses this node's salvage files.

use hoarder::{ErrorKind, SalvagedWrites};
use kvdb_client::api;

use super::auth::Caller;
use crate::config::Scope;
use crate::problem::{Code, Problem};

pub(crate) async fn list(caller: &Caller) -> Result<api::SalvageFiles, Problem> {
    let service = caller.authorize(Scope::Read)?;
    document(service.kvdb.salvage_files().await)
}

pub(crate) async fn dismiss(caller: &Caller, file: &str) -> Result<api::SalvageFiles, Problem> {
    let service = caller.after_startup().await.authorize(Scope::Admin)?;
    document(service.kvdb.dismiss_salvage(file).await)
}

fn document(
    files: Result<Vec<SalvagedWrites>, hoarder::Error>,
) -> Result<api::SalvageFiles, Problem> {
    let files = files.map_err(|error| match error.kind() {
        ErrorKind::Invalid => Problem::bad_request(error.to_string()),
        _ => Problem::new(Code::DirectoryUnavailable, error.to_string()),
    })?;
    let mut document = api::SalvageFiles::default();
    for file in files {
        let mut listed = api::SalvageFile::default();
        listed.bytes = file.bytes;
        listed.database = file.database;
        listed.name = file.name;
        listed.path = file.path.display().to_string();
        document.files.push(listed);
    }
    Ok(document)
}
