//! Users, roles, tokens and TLS.

mod credentials;
mod disclosure;
mod leases;
mod matrix;
mod protections;
mod refused_certificates;
mod tls;
mod tls_in_service;
mod tokens;
mod users;
