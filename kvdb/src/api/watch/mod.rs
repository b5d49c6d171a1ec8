//! Watches on an open database, driving [`kvdb_proto::watch`].

mod follower;
mod portable;
mod served;
mod stream;

pub use follower::Follower;
pub use portable::WatchCursors;
pub use served::{QuorumCheck, ServedWatch};
pub use stream::WatchStream;
