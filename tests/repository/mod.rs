//! The repository's rules, manual and packages.

mod image;
mod packaging;
mod readme;
mod symptoms;
mod tidy;
