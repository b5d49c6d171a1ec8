//! Turns route declarations into the router and its `OpenAPI` document.

use std::sync::Arc;

use utoipa::openapi::path::{Operation, Parameter, ParameterBuilder, ParameterIn};
use utoipa::openapi::schema::{ObjectBuilder, Schema, Type};
use utoipa::openapi::security::{Http, HttpAuthScheme, SecurityRequirement, SecurityScheme};
use utoipa::openapi::{Content, Paths, Ref, RefOr, Required, ResponseBuilder};
use utoipa::{OpenApi, PartialSchema as _};
use utoipa_axum::router::{OpenApiRouter, UtoipaMethodRouter};

use super::call::{Audience, Endpoint};
use super::conditions::CONDITIONS;
use super::params::{Kind, Param, param};
use super::response::PROBLEM_JSON;
use crate::config::Scope;

pub(super) const KEY: Param = param("key", Kind::RequiredText, "The key");
const SECURITY_SCHEME: &str = "token";

/// The output of `utoipa_axum::routes!`.
type Handler = UtoipaMethodRouter<Arc<Endpoint>>;

pub(super) struct Route {
    endpoint: Endpoint,
    handler: Handler,
}

/// Declares a route with its label in metrics and the scope that it needs, if any.
pub(super) fn route(
    label: &'static str,
    scope: impl Into<Option<Scope>>,
    handler: Handler,
) -> Route {
    let endpoint = Endpoint {
        label,
        scope: scope.into(),
        ..Endpoint::default()
    };
    Route { endpoint, handler }
}

impl Route {
    /// What the route accepts at each of its paths.
    pub(super) fn endpoints(&self) -> Vec<Endpoint> {
        let at = |path: &String| {
            let mut endpoint = Endpoint {
                path: path.clone(),
                ..self.endpoint.clone()
            };
            endpoint
                .params
                .extend(path.ends_with("/{key}").then_some(KEY));
            endpoint
        };
        self.handler.1.paths.keys().map(at).collect()
    }

    /// Accepts these parameters.
    pub(super) fn with(mut self, params: &[Param]) -> Self {
        self.endpoint.params.extend(params);
        self
    }

    /// Accepts preconditions, which the handler must evaluate.
    pub(super) fn conditional(mut self) -> Self {
        self.endpoint.conditional = true;
        self.with(CONDITIONS)
    }

    /// Accepts limited tokens although the path names no database. The operation must apply their limits.
    pub(super) fn filtered(mut self) -> Self {
        self.endpoint.audience = Audience::AnyToken;
        self
    }

    /// Serves clients without a token on a member that has never synced its registry, because that sync may depend on it.
    pub(super) fn before_sync(mut self) -> Self {
        self.endpoint.audience = Audience::BeforeSync;
        self
    }

    /// As [`Self::before_sync`], but only with a configured member list, whose first start may wait for a member that never
    /// comes. An enrolled member may have joined a fleet that requires tokens.
    pub(super) fn before_founding(mut self) -> Self {
        self.endpoint.audience = Audience::BeforeFounding;
        self
    }
}

#[derive(OpenApi)]
#[openapi(
    info(title = "kvdb", description = "The HTTP API of a kvdb node."),
    components(schemas(kvdb_client::problem::Problem))
)]
struct Document;

/// A path that ends in `/{key}` takes the rest of the request's path as the key. It is also served
/// without that segment, for `?key=`.
pub(super) fn build(declared: impl IntoIterator<Item = Route>) -> OpenApiRouter {
    let mut document = Document::openapi();
    // The released type cannot gain a field.
    let schemas = &mut document.components.get_or_insert_default().schemas;
    if let Some(RefOr::T(Schema::Object(problem))) = schemas.get_mut("Problem") {
        let about = "After a failed condition of a write: whether no call with its request id can take effect.";
        let field = ObjectBuilder::new()
            .schema_type(Type::Boolean)
            .description(Some(about));
        problem.properties.insert("final".into(), field.into());
        let about = "Why a ticket or a change of a group was refused, such as `expired_ticket`.";
        let field = ObjectBuilder::new()
            .schema_type(Type::String)
            .description(Some(about));
        problem.properties.insert("reason".into(), field.into());
    }
    let mut router = OpenApiRouter::with_openapi(document);
    for route in declared {
        let endpoints = route.endpoints();
        let (schemas, paths, methods) = route.handler;
        let document = router.get_openapi_mut();
        document
            .components
            .get_or_insert_default()
            .schemas
            .extend(schemas);
        for endpoint in endpoints {
            let path = &endpoint.path;
            let declared = Endpoint {
                path: path.clone(),
                ..route.endpoint.clone()
            };
            let documented = &mut router.get_openapi_mut().paths;
            documented.merge(describe(&paths, path, &declared));
            let mut patterns = vec![path.clone()];
            if let Some(base) = path.strip_suffix("/{key}") {
                documented.merge(describe(&paths, base, &endpoint));
                patterns = ["", "/", "/{*key}"].map(|end| [base, end].concat()).into();
            }
            let methods = methods.clone().with_state(Arc::new(endpoint));
            for pattern in patterns {
                router = router.route(&pattern, methods.clone());
            }
        }
    }
    let bearer = SecurityScheme::Http(Http::new(HttpAuthScheme::Bearer));
    let components = router.get_openapi_mut().components.get_or_insert_default();
    components.add_security_scheme(SECURITY_SCHEME, bearer);
    super::variants::name_all(components);
    router
}

/// Documents a handler's operations under `path`.
fn describe(handler: &Paths, path: &str, endpoint: &Endpoint) -> Paths {
    let mut paths = Paths::new();
    for mut item in handler.paths.values().cloned() {
        let methods = [
            &mut item.get,
            &mut item.put,
            &mut item.post,
            &mut item.patch,
            &mut item.delete,
        ];
        for operation in methods.into_iter().flatten() {
            complete(operation, path, endpoint);
        }
        paths.paths.insert(path.to_owned(), item);
    }
    paths
}

/// Adds an operation's parameters, scope and error response.
fn complete(operation: &mut Operation, path: &str, endpoint: &Endpoint) {
    if path != endpoint.path
        && let Some(id) = &mut operation.operation_id
    {
        id.push_str("_by_query");
    }
    let parameters = operation.parameters.get_or_insert_default();
    for name in path.split(['{', '}']).skip(1).step_by(2) {
        let segment = param("", Kind::RequiredText, "Percent-decoded once");
        parameters.push(parameter(name, ParameterIn::Path, &segment));
    }
    for param in &endpoint.params {
        let place = match param.kind {
            Kind::Header => ParameterIn::Header,
            _ => ParameterIn::Query,
        };
        parameters.push(parameter(param.name, place, param));
        parameters.extend(
            param
                .header
                .map(|name| parameter(name, ParameterIn::Header, param)),
        );
    }
    operation.security = endpoint.needs_token().then(|| {
        let scope = endpoint.scope.map(|scope| scope.to_string());
        vec![SecurityRequirement::new(SECURITY_SCHEME, scope)]
    });
    let responses = &mut operation.responses.responses;
    for response in responses.values_mut() {
        if let RefOr::T(response) = response
            && response.description.is_empty()
        {
            response.description.push_str("Success");
        }
    }
    let problem = Content::new(Some(Ref::from_schema_name("Problem")));
    let error = ResponseBuilder::new().description("Error");
    responses.insert(
        "default".into(),
        error.content(PROBLEM_JSON, problem).into(),
    );
}

fn parameter(name: &str, place: ParameterIn, param: &Param) -> RefOr<Parameter> {
    let of_type = |kind: Type| ObjectBuilder::new().schema_type(kind);
    let schema = match param.kind {
        Kind::Text | Kind::RequiredText | Kind::Header => String::schema(),
        Kind::RepeatedText => Vec::<String>::schema(),
        Kind::Flag => bool::schema(),
        Kind::Number(min, max) => of_type(Type::Integer)
            .minimum(Some(min))
            .maximum(Some(max))
            .into(),
        Kind::OneOf(words) => of_type(Type::String)
            .enum_values(Some(words.iter().copied()))
            .into(),
    };
    let required = match param.kind {
        Kind::RequiredText => Required::True,
        _ => Required::False,
    };
    let parameter = ParameterBuilder::new()
        .name(name)
        .parameter_in(place)
        .required(required)
        .description(Some(param.description))
        .schema(Some(schema));
    RefOr::T(parameter.build())
}
