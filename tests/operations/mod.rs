//! Administration, monitoring, limits and resource usage.

mod admin;
mod endurance;
mod files;
mod findings;
mod incidents;
mod limits;
mod memory;
mod metrics;
mod overload;
mod periodic;
mod ready;
mod request_budget;
mod scale;
mod space;
mod top;
