//! The HTTP front end. Handlers in `routes` parse a request, call the service and render its result.

mod app;
mod body;
mod call;
mod conditions;
mod dispatch;
mod guard;
mod hangup;
mod member;
mod params;
mod response;
mod route;
mod routes;
mod server;
mod stall;
mod trace;

pub use app::App;
pub use server::Server;
