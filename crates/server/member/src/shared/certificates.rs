//! This member's TLS certificates, for the client port and for the peer port.

use std::sync::Arc;

use tls::certificate::{Expiry, date, now};
use tls::{LoadedCertificate, Refreshed, Settings, Tls};
use tracing::info;

use crate::duties::{Duties, Duty};

/// The TLS state of the client and peer ports.
#[derive(Debug, Default)]
pub struct Certificates {
    /// For clients.
    pub client: Option<Arc<Tls>>,
    /// For other members.
    pub peer: Option<Arc<Tls>>,
}

impl Certificates {
    /// Loads the files that the settings name.
    pub fn load(client: Option<&Settings>, peer: Option<&Settings>) -> Result<Self, String> {
        let load = |who: &str, settings: Option<&Settings>| {
            let loaded = settings.cloned().map(Tls::load).transpose();
            loaded.map(|loaded| loaded.map(Arc::new)).map_err(|reason| format!("TLS for {who}: {reason}"))
        };
        Ok(Self { client: load("clients", client)?, peer: load("other members", peer)? })
    }

    /// Reloads the files that have changed. This blocks.
    pub(crate) fn refresh(&self, duties: &Duties) {
        let client = ("clients", &self.client, Duty::ReloadClientCertificates);
        let peer = ("members", &self.peer, Duty::ReloadPeerCertificates);
        for (who, tls, duty) in [client, peer] {
            match tls.as_deref().map(Tls::refresh) {
                None | Some(Refreshed::Unchanged) => {}
                Some(Refreshed::Renewed) => {
                    info!(used_for = who, "reloaded the certificates");
                    duties.on_success(duty);
                }
                Some(Refreshed::Failed(reason)) => {
                    let reason = format!("{reason}; the previous ones stay in use until the files are fixed");
                    duties.on_lasting_failure(duty, &reason);
                }
            }
        }
    }

    /// All certificates that are read from files, with what they are used for.
    pub fn kept(&self) -> Vec<(&'static str, LoadedCertificate)> {
        self.all().flat_map(|(who, tls)| tls.kept().into_iter().map(move |kept| (who, kept))).collect()
    }

    /// A message for each file with an expired certificate.
    pub fn expired(&self) -> Vec<String> {
        let expired = self.kept().into_iter().filter(|(_, kept)| kept.facts.expiry(now()) == Expiry::Expired);
        let describe = |(who, LoadedCertificate { file, facts }): (&str, _)| {
            let (file, date) = (file.display(), date(facts.not_after));
            format!("the certificate {file}, used for {who}, expired on {date}: replace the file")
        };
        expired.map(describe).collect()
    }

    fn all(&self) -> impl Iterator<Item = (&'static str, &Arc<Tls>)> {
        let client = self.client.iter().map(|tls| ("clients", tls));
        client.chain(self.peer.iter().map(|tls| ("members", tls)))
    }
}
