//! Administration, monitoring, limits and resource usage.

mod admin;
mod files;
mod incidents;
mod limits;
mod metrics;
mod overload;
mod ready;
mod scale;
mod top;
