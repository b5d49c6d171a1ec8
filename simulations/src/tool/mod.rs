//! Parallel runs, shrinking, reports and diagrams.

pub mod diagram;
pub mod measure;
pub mod plot;
pub mod pool;
pub mod record;
pub mod report;
pub mod shrink;
