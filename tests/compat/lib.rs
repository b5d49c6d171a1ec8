//! Empty. `make t` selects this package for the features of its dependencies; see `Cargo.toml`.
