//! The engine and replication state machines of kvdb, without I/O.
