//! Empty: only its dependencies matter, as Cargo.toml says.
