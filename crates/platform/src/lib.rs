//! The calls that only Linux has, and their fallbacks for other Unix systems.
