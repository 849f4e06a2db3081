//! The calls that only Linux has, and their fallbacks for other Unix systems. See `docs/decisions/0067-platforms.md`.
//!
//! Invariant: the fallbacks are compiled on every system, but a release build for Linux never uses them.
//!
//! `system` lists the calls, `linux` and `portable` implement them, and `selection` chooses between the two.

#[cfg(target_os = "linux")]
mod linux;
mod portable;
mod selection;
mod signals;
mod system;
mod timer;

pub use selection::system;
pub use signals::is_signal_ignored;
pub use system::{Listener, Memory, System};
pub use timer::Timer;
