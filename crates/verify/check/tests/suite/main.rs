//! Tests that the checkers accept every legal history, however odd, and refuse every illegal one, however small the
//! mistake.
//!
//! `legal` and `broken` are histories written by hand, one thing odd or wrong in each. `mutation` corrupts generated
//! histories; `generate` makes them with a store of its own, so that one mistake cannot be in both.

mod broken;
mod build;
mod generate;
mod leases;
mod legal;
mod locks;
mod model;
mod mutation;
mod partitions;
mod random;
mod speed;
mod watches;
