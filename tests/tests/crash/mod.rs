//! Disk faults and crashes of a real process.

mod disk;
mod host;
mod points;
mod slow_disk;
