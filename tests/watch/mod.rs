//! Watches, through the API and through `sinew watch`.

mod command;
mod streams;
