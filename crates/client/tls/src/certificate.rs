//! The fields of a certificate that log messages and access rules need.

use std::fmt;
use std::net::IpAddr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use x509_parser::prelude::{ASN1Time, FromDer as _, GeneralName, X509Certificate, X509Name};

/// An operator is warned this long before a certificate expires.
const WARN_BEFORE: Duration = Duration::from_secs(30 * 24 * 3600);

/// Characters shown of a name; certificates of 60 KB are possible.
const SHOWN_CHARS_MAX: usize = 256;

/// The parsed fields of a certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateInfo {
    /// The common name (CN) of its subject; empty if it has none.
    pub common_name: String,
    /// Host names and IP addresses that it is for.
    pub hosts: Vec<String>,
    /// The issuer's name.
    pub issuer: String,
    /// Its serial number, without leading zeros.
    pub serial: Vec<u8>,
    /// From when it is valid, in seconds since 1970.
    pub not_before: i64,
    /// Until when it is valid, in seconds since 1970.
    pub not_after: i64,
}

impl CertificateInfo {
    /// Reads a certificate in its binary form (DER).
    ///
    /// # Errors
    /// The bytes are not a certificate.
    pub fn read(der: &[u8]) -> Result<Self, String> {
        let (_, certificate) = X509Certificate::from_der(der).map_err(|error| format!("not a certificate: {error}"))?;
        let hosts = match certificate.subject_alternative_name() {
            Ok(Some(names)) => names.value.general_names.iter().filter_map(host).collect(),
            Ok(None) | Err(_) => Vec::new(),
        };
        let validity = certificate.validity();
        Ok(Self {
            common_name: common_name(certificate.subject()),
            hosts,
            issuer: match common_name(certificate.issuer()) {
                name if name.is_empty() => certificate.issuer().to_string(),
                name => name,
            },
            serial: without_zeros(certificate.raw_serial()).to_vec(),
            not_before: validity.not_before.timestamp(),
            not_after: validity.not_after.timestamp(),
        })
    }

    /// How close it is to expiry.
    #[must_use]
    pub fn expiry(&self, now: i64) -> Expiry {
        // Short-lived certificates are due for renewal in the last third of their validity period.
        let whole = self.not_after.saturating_sub(self.not_before);
        let notice = (whole / 3).min(seconds(WARN_BEFORE));
        match self.not_after.saturating_sub(now) {
            left if left <= 0 => Expiry::Expired,
            left if left <= notice => Expiry::Soon,
            _ => Expiry::Distant,
        }
    }
}

impl fmt::Display for CertificateInfo {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = if self.common_name.is_empty() { "no name" } else { &printable(&self.common_name) };
        write!(out, "{name} (serial {}, issued by {})", hexadecimal(&self.serial), printable(&self.issuer))
    }
}

/// How close a certificate is to expiry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Expiry {
    /// Not due for renewal.
    Distant,
    /// Due for renewal.
    Soon,
    /// Expired.
    Expired,
}

/// The wall clock, in seconds since 1970.
#[must_use]
pub fn now() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, seconds)
}

/// Formats a time given in seconds since 1970.
#[must_use]
pub fn date(seconds: i64) -> String {
    ASN1Time::from_timestamp(seconds).map_or_else(|_| format!("{seconds} seconds since 1970"), |time| time.to_string())
}

/// Sanitizes untrusted text from a certificate for a log line or a terminal.
pub(crate) fn printable(text: &str) -> String {
    let mut out = String::new();
    for letter in text.chars().take(SHOWN_CHARS_MAX) {
        if letter.is_control() { out.extend(letter.escape_default()) } else { out.push(letter) }
    }
    if text.chars().nth(SHOWN_CHARS_MAX).is_some() {
        out.push_str("...");
    }
    out
}

/// The serial number in hexadecimal.
pub(crate) fn hexadecimal(serial: &[u8]) -> String {
    serial.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Strips the leading zeros that mark a DER integer as positive.
pub(crate) fn without_zeros(number: &[u8]) -> &[u8] {
    let zeros = number.iter().take_while(|byte| **byte == 0).count();
    &number[zeros..]
}

fn seconds(duration: Duration) -> i64 {
    i64::try_from(duration.as_secs()).unwrap_or(i64::MAX)
}

/// The last one counts, as in Go.
fn common_name(name: &X509Name<'_>) -> String {
    name.iter_common_name().filter_map(|name| name.as_str().ok()).last().unwrap_or_default().to_owned()
}

fn host(name: &GeneralName<'_>) -> Option<String> {
    match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        GeneralName::IPAddress(bytes) => match **bytes {
            [a, b, c, d] => Some(IpAddr::from([a, b, c, d]).to_string()),
            _ => <[u8; 16]>::try_from(*bytes).ok().map(|bytes| IpAddr::from(bytes).to_string()),
        },
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_in_names_are_escaped() {
        assert_eq!(printable("a\nWARN b\u{1b}[2J"), "a\\nWARN b\\u{1b}[2J");
        assert_eq!(printable("Jürgen's Ca"), "Jürgen's Ca");
        assert_eq!(printable(&"x".repeat(70_000)).len(), SHOWN_CHARS_MAX + 3);
    }

    #[test]
    fn an_operator_is_warned_in_time() {
        const DAY: i64 = 24 * 3600;
        let facts = |days: i64| CertificateInfo {
            common_name: String::new(),
            hosts: Vec::new(),
            issuer: String::new(),
            serial: Vec::new(),
            not_before: 0,
            not_after: days * DAY,
        };
        for (valid, at, term) in [
            (365, 0, Expiry::Distant),
            (365, 334, Expiry::Distant),
            (365, 335, Expiry::Soon),
            (365, 365, Expiry::Expired),
            (3, 1, Expiry::Distant),
            (3, 2, Expiry::Soon),
            (3, 4, Expiry::Expired),
        ] {
            assert_eq!(facts(valid).expiry(at * DAY), term, "valid for {valid} days, day {at}");
        }
    }
}
