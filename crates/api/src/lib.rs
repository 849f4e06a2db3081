//! The package `sinew-api` under its name in release 0.4. A program that implements `client::Store` depends on it.

pub use sinew_api::*;
