//! Administration, monitoring, limits and resource usage.

mod admin;
mod files;
mod findings;
mod incidents;
mod limits;
mod memory;
mod metrics;
mod overload;
mod ready;
mod scale;
mod space;
mod top;
