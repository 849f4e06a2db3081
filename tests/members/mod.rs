//! Members that join, leave, restart and are recovered.

mod bootstrap;
mod changes;
mod changes_with_crashes;
mod default_directory;
mod elastic;
mod founding;
mod handover;
mod join;
mod learners;
mod node_commands;
mod peer_calls;
mod protection;
mod recovery;
mod restarts;
mod settings;
