//! The routes. To add one, write its handler and list it in the `all` function of the same file.

mod car;
mod databases;
pub(super) mod direct;
mod files;
mod fleet;
mod groups;
mod invitations;
mod keys;
mod maintenance;
mod many;
mod node;
mod options;
mod purge;
mod replicas;
mod streams;
mod tokens;
mod trash;

use std::sync::LazyLock;

use axum::Json;
use utoipa::openapi::OpenApi;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

pub(super) use self::options::DEADLINE;
use super::call::Call;
use super::route::{build, route};
use crate::config::Scope::Read;

pub(super) fn all() -> OpenApiRouter {
    let groups = [
        keys::all(),
        files::all(),
        many::all(),
        streams::all(),
        databases::all(),
        groups::all(),
        car::all(),
        maintenance::all(),
        purge::all(),
        trash::all(),
        tokens::all(),
        invitations::all(),
        replicas::all(),
        node::all(),
        fleet::all(),
        vec![route("openapi", Read, routes!(openapi)).filtered()],
    ];
    build(groups.into_iter().flatten())
}

/// Describes this API.
#[utoipa::path(get, path = "/openapi.json", responses((status = 200, body = Object)))]
async fn openapi(_: Call) -> Json<&'static OpenApi> {
    static DOCUMENT: LazyLock<OpenApi> = LazyLock::new(|| all().into_openapi());
    Json(&DOCUMENT)
}
