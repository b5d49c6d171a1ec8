//! API tokens.

use axum::Json;
use kvdb_client::api;
use utoipa_axum::routes;

use crate::config::Scope::Admin;
use crate::http::call::Call;
use crate::http::params::Kind::Flag;
use crate::http::params::{Param, param};
use crate::http::response::Reply;
use crate::http::route::{Route, route};
use crate::service::tokens;

const FORCE: Param = param("force", Flag, "Revoke even the last token with full access");

pub(super) fn all() -> Vec<Route> {
    let routes = [
        route("token", None, routes!(current_token)),
        route("tokens", Admin, routes!(list_tokens)),
        route("create_token", Admin, routes!(create_token)),
        route("revoke_token", Admin, routes!(revoke_token)).with(&[FORCE]),
    ];
    routes.map(Route::filtered).into()
}

/// Describes the caller's own token, whatever its scopes.
#[utoipa::path(get, path = "/v1/token", responses((status = 200, body = api::TokenInfo)))]
async fn current_token(call: Call) -> Reply<api::TokenInfo> {
    tokens::current(&call.caller).map(Json)
}

/// Lists the tokens within the caller's database and prefix.
#[utoipa::path(get, path = "/v1/tokens", responses((status = 200, body = api::Tokens)))]
async fn list_tokens(call: Call) -> Reply<api::Tokens> {
    tokens::list(&call.caller).await.map(Json)
}

/// Creates a token. Only this response contains its secret.
#[utoipa::path(post, path = "/v1/tokens/{name}", request_body = api::TokenRequest,
    responses((status = 200, body = api::TokenCreated)))]
async fn create_token(call: Call) -> Reply<api::TokenCreated> {
    let name = call.path("{name}")?.unwrap_or_default();
    let shape =
        r#"{"scopes": [word, ...]}, optionally with database, prefix, ttl_ms and require_tokens"#;
    let request = call.json(shape).await?;
    tokens::create(&call.caller, &name, &request)
        .await
        .map(Json)
}

/// Revokes a token and ends its open streams.
#[utoipa::path(delete, path = "/v1/tokens/{name}", responses((status = 200, body = api::Tokens)))]
async fn revoke_token(call: Call) -> Reply<api::Tokens> {
    let name = call.path("{name}")?.unwrap_or_default();
    tokens::revoke(&call.caller, &name, call.params.flag(FORCE))
        .await
        .map(Json)
}
