//! Selecting this package too makes `cargo -p` reuse the dependencies of a workspace build.
