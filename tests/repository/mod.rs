//! The repository's rules, manual and packages.

mod packaging;
mod readme;
mod symptoms;
mod tidy;
