//! Tests of the kernel from outside: golden traces, a random walk with invariants, and the bytes on the wire.

mod catch_up;
mod disk;
mod handover;
mod invariants;
mod lost_entries;
mod promotion;
mod repair;
mod script;
mod trace;
mod walk;
mod world;
