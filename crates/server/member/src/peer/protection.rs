//! How a member protects its ports, and whether the default listeners of another node would bypass that. A member
//! reports it in its `preflight::Description`. See decision 0070.
//!
//! Invariant: a default listener admits nobody whom the member's listeners keep out. URLs that the operator has chosen
//! are not compared.

use prost::{Enumeration, Message};
use tls::Allowed;

use crate::config::{Address, Config, Listen, PortKind, TlsMode};

/// The protection of a node's client listeners, or of its peer listeners.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Protection {
    /// Who can connect without TLS.
    #[prost(enumeration = "Reach", tag = "1")]
    plaintext: i32,
    /// Who can connect at all.
    #[prost(enumeration = "Reach", tag = "2")]
    reach: i32,
    /// What applies to connections with TLS.
    #[prost(enumeration = "Safeguard", repeated, tag = "3")]
    safeguards: Vec<i32>,
}

/// From where a listener accepts TCP connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Enumeration)]
pub enum Reach {
    /// From nowhere. The permissions of its file protect a Unix socket.
    Nowhere = 0,
    /// From its own machine.
    Loopback = 1,
    /// From other machines too.
    Network = 2,
}

/// A requirement that a listener has of its connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Enumeration)]
pub enum Safeguard {
    /// They use TLS.
    Encryption = 0,
    /// The caller presents a certificate.
    Certificate = 1,
    /// The certificate is from one of the operator's CAs, instead of the system's.
    Authority = 2,
    /// It is not revoked.
    Revocation = 3,
    /// It has one of the allowed names.
    Name = 4,
}

/// What a listener needs to be safe anywhere.
const VERIFIED: [Safeguard; 3] = [Safeguard::Encryption, Safeguard::Certificate, Safeguard::Authority];

impl Protection {
    /// The protection of these listeners of a node.
    pub fn of(config: &Config, kind: PortKind) -> Self {
        match kind {
            PortKind::Client => Self::new(&config.listen_client, config.client_tls.as_ref()),
            PortKind::Peer => Self::new(&config.listen_peer, config.peer_tls.as_ref()),
        }
    }

    /// That of a port which admits everybody.
    pub(super) fn none() -> Self {
        Self { plaintext: Reach::Network.into(), reach: Reach::Network.into(), safeguards: Vec::new() }
    }

    fn new(listeners: &[Listen], tls: Option<&tls::Settings>) -> Self {
        let plaintext = listeners.iter().filter(|listen| listen.tls_mode != TlsMode::Tls).map(Reach::of).max();
        let reach = listeners.iter().map(Reach::of).max();
        let has_tls = listeners.iter().any(|listen| listen.tls_mode != TlsMode::Plain);
        let safeguards = if has_tls { tls.map_or_default(Safeguard::all_of) } else { Vec::new() };
        Self {
            plaintext: plaintext.unwrap_or_default().into(),
            reach: reach.unwrap_or_default().into(),
            safeguards: safeguards.into_iter().map(i32::from).collect(),
        }
    }

    /// What this member requires of the callers within `reach`.
    fn required(&self, kind: PortKind, reach: Reach) -> Vec<Safeguard> {
        let reach = match kind {
            PortKind::Client => reach,
            // A node must be reachable by its peers, wherever they listen.
            PortKind::Peer => reach.min(self.reach()),
        };
        if reach <= self.plaintext() {
            return Vec::new();
        }
        let mut required: Vec<Safeguard> = self.safeguards().collect();
        if reach > self.reach() {
            required.extend(VERIFIED);
        }
        required.sort();
        required.dedup();
        required
    }

    /// The safeguards that these listeners lack, compared with those of a member.
    fn lacks(&self, member: &Self, kind: PortKind) -> Vec<Safeguard> {
        let mut lacking = member.required(kind, self.reach());
        lacking.retain(|required| !self.safeguards().any(|own| own == *required));
        lacking.extend(member.required(kind, self.plaintext()));
        lacking.sort();
        lacking.dedup();
        lacking
    }

    /// Whether these client listeners serve callers without a certificate, of whom the member requires one.
    pub(super) fn bypasses_certificates_of(&self, member: &Self) -> bool {
        let requires_one = member.safeguards().any(|safeguard| safeguard == Safeguard::Certificate);
        requires_one && self.lacks(member, PortKind::Client).contains(&Safeguard::Certificate)
    }

    /// Refuses these default listeners if they are less protected than those of a member, or if that is unknown.
    pub(super) fn check_against(&self, member: Option<&Self>, kind: PortKind) -> Result<(), String> {
        let port = match kind {
            PortKind::Client => "client",
            PortKind::Peer => "peer",
        };
        let Some(member) = member else {
            return Err(format!(
                "that member runs a release before 0.7, which does not report how it protects its {port} port, so \
                 this node's default might bypass that: choose the URLs with --listen-{port}-urls, or upgrade the \
                 members first"
            ));
        };
        let flags: Vec<&str> = self.lacks(member, kind).into_iter().map(|lacking| lacking.flags(kind)).collect();
        if flags.is_empty() {
            return Ok(());
        }
        let flags = flags.join(", ");
        if kind == PortKind::Client && self.reach() > member.reach() {
            return Err(format!(
                "this node's default client port would admit clients that cannot connect to that member at all: \
                 choose the URLs with --listen-client-urls, or require certificates with {flags}"
            ));
        }
        Err(format!(
            "this node's default {port} port would be less protected than that member's: use https:// and set {flags} \
             as on the members, or choose the URLs with --listen-{port}-urls"
        ))
    }
}

impl Reach {
    fn of(listen: &Listen) -> Self {
        match &listen.address {
            Address::Unix(_) => Self::Nowhere,
            Address::Tcp(address) if address.ip().to_canonical().is_loopback() => Self::Loopback,
            Address::Tcp(_) => Self::Network,
        }
    }
}

impl Safeguard {
    /// Those that have an effect with these settings.
    fn all_of(tls: &tls::Settings) -> Vec<Self> {
        if !tls.requires_certificate && tls.trusted.is_none() {
            return vec![Self::Encryption];
        }
        let mut safeguards = vec![Self::Encryption, Self::Certificate];
        safeguards.extend(tls.trusted.is_some().then_some(Self::Authority));
        safeguards.extend(tls.revoked.is_some().then_some(Self::Revocation));
        safeguards.extend((tls.allowed != Allowed::All).then_some(Self::Name));
        safeguards
    }

    const fn flags(self, kind: PortKind) -> &'static str {
        match (kind, self) {
            (PortKind::Client, Self::Encryption) => "--cert-file, --key-file",
            (PortKind::Client, Self::Certificate) => "--client-cert-auth",
            (PortKind::Client, Self::Authority) => "--trusted-ca-file",
            (PortKind::Client, Self::Revocation) => "--client-crl-file",
            (PortKind::Client, Self::Name) => "--client-cert-allowed-hostname",
            (PortKind::Peer, Self::Encryption) => "--peer-cert-file, --peer-key-file",
            (PortKind::Peer, Self::Certificate) => "--peer-client-cert-auth",
            (PortKind::Peer, Self::Authority) => "--peer-trusted-ca-file",
            (PortKind::Peer, Self::Revocation) => "--peer-crl-file",
            (PortKind::Peer, Self::Name) => "--peer-cert-allowed-cn or --peer-cert-allowed-hostname",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Safeguard::{Authority, Certificate, Encryption, Name, Revocation};
    use super::*;

    /// The protection of a node with these listeners and TLS settings.
    fn protection(words: &str) -> Protection {
        let has = |word| words.split(' ').any(|found| found == word);
        let listen = |word: &str| {
            let (scheme, place) = word.split_once(':')?;
            let tls_mode = match scheme {
                "http" => TlsMode::Plain,
                "https" => TlsMode::Tls,
                _ => TlsMode::Both,
            };
            let address = match place {
                "unix" => Address::Unix("socket".into()),
                "local" => Address::Tcp(([127, 0, 0, 1], 1).into()),
                _ => Address::Tcp(([0, 0, 0, 0], 1).into()),
            };
            Some(Listen { address, tls_mode })
        };
        let settings = tls::Settings {
            requires_certificate: has("auth"),
            trusted: has("ca").then(|| "ca".into()),
            revoked: has("crl").then(|| "crl".into()),
            allowed: if has("names") { Allowed::Hosts(vec!["a".into()]) } else { Allowed::All },
            ..tls::Settings::default()
        };
        Protection::new(&words.split(' ').filter_map(listen).collect::<Vec<_>>(), Some(&settings))
    }

    #[test]
    fn golden_bytes() {
        let member = protection("http:local https:all ca crl names");
        assert_eq!(member.encode_to_vec(), b"\x08\x01\x10\x02\x1a\x05\x00\x01\x02\x03\x04");
    }

    #[test]
    fn a_client_listener_needs_what_the_member_requires_of_the_same_callers() {
        for (member, own, lacking) in [
            ("http:all", "http:all http:local", &[][..]),
            ("both:all ca", "http:all", &[]),
            ("http:local", "http:local", &[]),
            ("http:local https:all ca", "http:local", &[]),
            ("http:local https:all ca", "http:all", &VERIFIED),
            ("http:unix https:all ca", "http:local", &VERIFIED),
            ("https:all", "http:all", &[Encryption]),
            ("https:all", "https:all", &[]),
            ("https:all ca", "http:all ca", &VERIFIED),
            ("https:all ca", "https:all", &[Certificate, Authority]),
            ("https:all ca", "https:all auth", &[Authority]),
            ("https:all auth ca", "https:all ca", &[]),
            ("https:all ca crl names", "https:all ca", &[Revocation, Name]),
            ("http:local", "http:all", &VERIFIED),
            ("http:local", "https:all ca", &[]),
            ("http:unix", "http:local", &VERIFIED),
            ("https:all ca", "http:unix", &[]),
        ] {
            assert_eq!(protection(own).lacks(&protection(member), PortKind::Client), lacking, "{own} and {member}");
        }
    }

    #[test]
    fn a_peer_listener_may_reach_further_but_needs_the_same_safeguards() {
        for (member, own, lacking) in [
            ("http:local", "http:all", &[][..]),
            ("https:local ca", "https:all", &[Certificate, Authority]),
            ("https:all ca names", "https:all ca", &[Name]),
        ] {
            assert_eq!(protection(own).lacks(&protection(member), PortKind::Peer), lacking, "{own} and {member}");
        }
    }

    #[test]
    fn only_a_missing_certificate_check_bypasses_certificates() {
        let bypasses = |member, own| protection(own).bypasses_certificates_of(&protection(member));
        assert!(bypasses("https:all ca", "https:all"));
        assert!(!bypasses("https:all ca crl", "https:all ca"));
        assert!(!bypasses("https:all", "http:all"));
        assert!(!bypasses("http:local", "http:all"));
    }
}
