//! Released names of renamed items. Each alias is re-exported, hidden, from its original module.

pub use crate::checkers::Model as Truth;
pub use crate::fleet::FleetObservation as FleetSeen;
pub use crate::node::Reservation as Room;
pub use crate::tool::report::{SampleSet as Gathering, Samples as Figures};

impl crate::checkers::Checkers {
    #[doc(hidden)]
    pub fn truth(&self) -> &Truth {
        self.model()
    }
}

impl crate::tool::measure::Measure {
    #[doc(hidden)]
    pub fn figures(&self, equal_after: Option<crate::time::Time>) -> Figures {
        self.samples(equal_after)
    }
}

impl crate::world::World {
    #[doc(hidden)]
    pub fn fleet_picture(&self) -> String {
        self.describe_fleet()
    }
}
