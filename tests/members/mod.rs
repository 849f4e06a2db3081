//! Members that join, leave, restart and are recovered.

mod bootstrap;
mod changes;
mod changes_with_crashes;
mod elastic;
mod handover;
mod join;
mod learners;
mod node_commands;
mod peer_calls;
mod recovery;
mod restarts;
mod settings;
