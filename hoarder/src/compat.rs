//! Released paths and names of items that are now in `hoarder-proto`.

#[doc(hidden)]
pub use hoarder_proto::{
    Controller, Epoch, Input, Moment, Outcome, Output, StoreId, barrier, placement, reconcile,
    registry, replay, routing,
};

#[doc(hidden)]
pub mod claims {
    pub use hoarder_proto::claims::{Eviction as Burial, *};
}

#[doc(hidden)]
pub mod controller {
    pub use hoarder_proto::controller::{FleetStats as Figures, *};
}

#[doc(hidden)]
pub mod membership {
    pub use hoarder_proto::membership::{MemberState as Standing, *};
}

#[doc(hidden)]
pub mod wire {
    pub use hoarder_proto::wire::{Heartbeat as Beat, *};
}

// `Fleet` was unwind safe through `std`'s locks; `parking_lot`'s do not implement these traits.
impl std::panic::UnwindSafe for crate::Fleet {}
impl std::panic::RefUnwindSafe for crate::Fleet {}
