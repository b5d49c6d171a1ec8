//! The fleet state machines of kvdb, without I/O.
