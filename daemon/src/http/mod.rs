//! The HTTP front end. Handlers in `routes` parse a request, call the service and render its result.

mod app;
mod audit;
mod body;
mod call;
mod charged;
mod conditions;
mod connection;
mod console;
mod cors;
mod dispatch;
mod guard;
mod hangup;
mod head_timer;
mod headers;
mod http2;
mod params;
mod range;
mod response;
mod revocation;
mod route;
mod routes;
mod server;
mod stall;
pub(crate) mod tls;
mod trace;
mod variants;

pub use app::App;
pub(crate) use connection::ConnectionSlots;
pub use server::Server;
pub(crate) use server::local_url;
