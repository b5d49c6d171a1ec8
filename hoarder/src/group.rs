//! Databases that standalone peers share by tickets, and their subscribers.
//!
//! [`Kvdb::share`](crate::Kvdb::share) and [`Kvdb::subscribe`](crate::Kvdb::subscribe) cover the usual case, and
//! [`Kvdb::groups`](crate::Kvdb::groups) the rest.

#[doc(inline)]
pub use kvdb::internal::sharing::{
    Groups, Link, RemainingAccess, ShareOptions, SubscribeOptions, Subscriber, Subscription,
};
#[doc(inline)]
pub use kvdb_sharing::{
    GroupError, IssuedTicket, Obstacle, Right, SubscriptionState, Ticket, TicketRefusal,
};
