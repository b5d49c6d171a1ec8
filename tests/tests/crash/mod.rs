//! Disk faults and crashes of a real process.

mod disk;
mod points;
mod slow_disk;
