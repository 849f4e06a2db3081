//! Watches, through the API and through `sinew watch`.

mod command;
mod large_deletes;
mod remote_history;
mod streams;
