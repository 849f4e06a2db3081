//! Sockets that are bound before any thread starts.

use std::sync::Arc;

use base::Fault;
use tls::Tls;
use tracing::warn;

use super::error::StartError;
use crate::config::{Address, Listen, TlsMode};
use crate::shared::listening::{Acceptor, BindOptions, Listening};
use crate::shared::port::Port;

/// A listening socket and its TLS settings.
pub type Bound<L = Listening> = (L, Arc<Port>);

/// Binds the addresses. `who` names their purpose in errors.
pub fn listen(
    addresses: &[Listen],
    tls: Option<&Arc<Tls>>,
    options: &BindOptions,
    who: &'static str,
) -> Result<Vec<Bound>, StartError> {
    let listen = |Listen { address, tls_mode }: &Listen| {
        if *tls_mode != TlsMode::Plain && !tls.is_some_and(|tls| tls.serves()) {
            return Err(StartError::Config(format!(
                "{address} is configured to use TLS for {who}, but no certificate is configured"
            )));
        }
        let listener = Listening::bind(address, options).map_err(|cause| StartError::Listen {
            address: address.clone(),
            who,
            cause,
        })?;
        Ok((listener, Arc::new(Port::new(*tls_mode, tls.cloned()))))
    };
    addresses.iter().map(listen).collect()
}

/// Like [`listen`], but skips a Unix socket that cannot be bound. Earlier releases started with such URLs for HTTP.
pub fn listen_if_possible(
    addresses: &[Listen],
    tls: Option<&Arc<Tls>>,
    options: &BindOptions,
    who: &'static str,
) -> Result<Vec<Bound>, StartError> {
    let mut bound = Vec::new();
    for address in addresses.chunks(1) {
        match listen(address, tls, options, who) {
            Err(error @ StartError::Listen { address: Address::Unix(_), .. }) => warn!("skipping a URL: {error}"),
            listeners => bound.extend(listeners?),
        }
    }
    Ok(bound)
}

/// The addresses that the listeners are bound to.
pub fn local_addresses(listeners: &[Bound]) -> Vec<Address> {
    listeners.iter().map(|(listener, _)| listener.address.clone()).collect()
}

/// Duplicates the listeners for another client thread.
pub fn clone_all(listeners: &[Bound]) -> Result<Vec<Bound>, StartError> {
    let clone = |(listener, port): &Bound| {
        let listener = listener.try_clone().map_err(|error| StartError::Thread("client", error))?;
        Ok((listener, Arc::clone(port)))
    };
    listeners.iter().map(clone).collect()
}

/// Registers the listeners with the runtime of the current thread.
pub fn to_async(listeners: Vec<Bound>) -> Result<Vec<Bound<Acceptor>>, Fault> {
    let convert = |(listener, port): Bound| {
        let listener = listener.register().map_err(|error| Fault::io("listen", "socket", error.to_string()))?;
        Ok((listener, port))
    };
    listeners.into_iter().map(convert).collect()
}
