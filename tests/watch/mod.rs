//! Watches, through the API and through `sinew watch`.

mod command;
mod remote_history;
mod streams;
