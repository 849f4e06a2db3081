//! The command line, the configuration, the demo and the checking tools.

mod check;
mod demo;
mod etcd_tools;
mod lock;
mod nested_json;
mod settings;
mod sim;
mod subcommands;
mod terminal;
mod times;
mod unix_sockets;
