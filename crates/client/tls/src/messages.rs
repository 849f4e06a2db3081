//! Error messages for failed handshakes: what is wrong with which certificate, and what to do. Pure.

use std::io;

use rustls::{AlertDescription, CertificateError, Error, InvalidMessage, PeerIncompatible};

use crate::certificate::{CertificateInfo, date, printable};

/// The local side of a connection. The same error means different things to the two sides.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Side {
    /// The server side.
    Accepting,
    /// The client side.
    Dialling,
}

/// Explains why a handshake failed. `shown` is the certificate that the peer presented, if any.
#[must_use]
pub fn explain(error: &io::Error, shown: Option<&CertificateInfo>, side: Side) -> String {
    match error.get_ref().and_then(|inner| inner.downcast_ref::<Error>()) {
        Some(Error::InvalidCertificate(reason)) => match shown {
            Some(shown) => format!("its certificate {shown} is refused: {}", problem(reason, shown)),
            None => format!("its certificate is refused: {reason}"),
        },
        Some(other) => handshake(other, side),
        None if error.kind() == io::ErrorKind::UnexpectedEof => {
            "it closed the connection during the TLS handshake; its own log may say why".to_owned()
        }
        None => error.to_string(),
    }
}

fn problem(reason: &CertificateError, shown: &CertificateInfo) -> String {
    match reason {
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
            format!("it expired on {}", date(shown.not_after))
        }
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            format!("it is not valid before {}; compare the clocks of the two machines", date(shown.not_before))
        }
        CertificateError::Revoked => "it is on the revocation list".to_owned(),
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            "it is not signed by a trusted authority".to_owned()
        }
        CertificateError::NotValidForName => wrong_host("the requested host", shown),
        CertificateError::NotValidForNameContext { expected, .. } => wrong_host(&expected.to_str(), shown),
        CertificateError::ApplicationVerificationFailure => {
            "its name is not in the allowed list (--peer-cert-allowed-cn, --peer-cert-allowed-hostname, \
             --client-cert-allowed-hostname)"
                .to_owned()
        }
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            "it is not meant for this side of a connection: clients need the extended key usage clientAuth, servers \
             need serverAuth"
                .to_owned()
        }
        CertificateError::Other(rejection) => rejection.to_string(),
        other => other.to_string(),
    }
}

fn wrong_host(requested: &str, shown: &CertificateInfo) -> String {
    let hosts = if shown.hosts.is_empty() { "no host".to_owned() } else { printable(&shown.hosts.join(", ")) };
    format!("it is for {hosts}, not for {requested}")
}

fn handshake(error: &Error, side: Side) -> String {
    match error {
        Error::NoCertificatesPresented => "it presented no certificate, but one is required".to_owned(),
        Error::InvalidMessage(InvalidMessage::InvalidContentType) => match side {
            Side::Dialling => "it does not speak TLS there; use http:// in the URL".to_owned(),
            Side::Accepting => "it does not speak TLS; use https:// in the URL".to_owned(),
        },
        Error::AlertReceived(alert) => refused(*alert, side),
        Error::PeerIncompatible(PeerIncompatible::NoCipherSuitesInCommon) => "no cipher suite in common".to_owned(),
        Error::PeerIncompatible(reason) => format!("no TLS version or parameters in common: {reason:?}"),
        other => other.to_string(),
    }
}

/// Explains an alert from the peer.
fn refused(alert: AlertDescription, side: Side) -> String {
    let mine = match side {
        Side::Dialling => "our certificate",
        Side::Accepting => "the certificate of this port",
    };
    match alert {
        AlertDescription::UnknownCA | AlertDescription::DecryptError => {
            format!("it refuses {mine}: it does not trust the authority that signed it")
        }
        AlertDescription::CertificateExpired => format!("it refuses {mine}: expired, or its clock is wrong"),
        AlertDescription::CertificateRevoked => format!("it refuses {mine}: revoked"),
        AlertDescription::CertificateRequired => "it requires a client certificate, and none was presented".to_owned(),
        AlertDescription::AccessDenied => format!("it refuses {mine}: the name in it is not in its allowed list"),
        AlertDescription::UnsupportedCertificate => {
            format!("it refuses {mine}: the extended key usage of the certificate does not allow this use")
        }
        AlertDescription::CertificateUnknown => format!("it refuses {mine}, or its authority; its own log says why"),
        AlertDescription::BadCertificate => {
            format!("it refuses {mine}: perhaps because of the host name, or of an authority that it does not trust")
        }
        AlertDescription::ProtocolVersion => "no TLS version in common".to_owned(),
        AlertDescription::HandshakeFailure => {
            "no cipher suite in common, or it requires a certificate and none was presented".to_owned()
        }
        other => format!("it sent the alert {other:?}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_says_what_to_do() {
        let shown = CertificateInfo {
            common_name: "one".into(),
            hosts: vec!["a.example".into()],
            issuer: "ca".into(),
            serial: vec![0x1f],
            not_before: 0,
            not_after: 86_400,
        };
        let words = |error: Error, side| explain(&io::Error::other(error), Some(&shown), side);
        let certificate = |error: CertificateError| words(error.into(), Side::Accepting);
        for (text, expected) in [
            (certificate(CertificateError::Expired), "one (serial 1f, issued by ca) is refused: it expired on Jan  2"),
            (certificate(CertificateError::UnknownIssuer), "not signed by a trusted authority"),
            (certificate(CertificateError::NotValidForName), "it is for a.example, not for"),
            (certificate(CertificateError::Revoked), "revocation list"),
            (certificate(crate::rejection::Rejection::ChainTooLong.into()), "is refused: its chain is longer"),
            (words(Error::AlertReceived(AlertDescription::UnknownCA), Side::Dialling), "refuses our certificate"),
            (words(InvalidMessage::InvalidContentType.into(), Side::Dialling), "use http://"),
            (words(Error::NoCertificatesPresented, Side::Accepting), "presented no certificate"),
        ] {
            assert!(text.contains(expected), "{text}");
        }
        assert_eq!(explain(&io::Error::other("something else"), None, Side::Accepting), "something else");
    }
}
