//! The URLs of Unix sockets, as etcd and etcdctl spell them.
//!
//! Everything after the scheme is the path of the socket file. So `unix://localhost:2379` is a file named
//! `localhost:2379` in the working directory, and `unix:///run/sinew/client.sock` has an absolute path. The scheme
//! `unixs` selects TLS.

use std::fmt;

/// The longest path that fits into a Linux socket address, in bytes.
const PATH_BYTES_MAX: usize = 107;

/// A `unix://` or `unixs://` URL.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct UnixUrl {
    path: String,
    is_secure: bool,
    is_localhost: bool,
}

impl UnixUrl {
    /// Parses `unix://PATH` or `unix:PATH`, or the same with `unixs`. Returns `None` if `text` has another scheme.
    ///
    /// # Errors
    /// The path cannot be that of a socket. The message continues a sentence whose subject is the URL.
    pub fn parse(text: &str) -> Result<Option<Self>, String> {
        let Some((scheme, rest)) = text.split_once(':') else { return Ok(None) };
        let is_secure = match scheme.to_ascii_lowercase().as_str() {
            "unix" => false,
            "unixs" => true,
            _ => return Ok(None),
        };
        let path = rest.trim_prefix("//");
        if path.is_empty() || path.ends_with('/') {
            return Err(String::from("does not name a socket file"));
        }
        if path.starts_with('@') {
            return Err(String::from("names an abstract socket instead of a socket file"));
        }
        // Lists of URLs are separated by commas.
        if path.contains(|character: char| character == ',' || character.is_control()) {
            return Err(String::from("contains a comma or a control character"));
        }
        if path.len() > PATH_BYTES_MAX {
            return Err(format!("has a path of {} bytes, but the limit for sockets is {PATH_BYTES_MAX}", path.len()));
        }
        Ok(Some(Self { path: path.to_owned(), is_secure, is_localhost: false }))
    }

    /// The same socket, whose server's certificate must be valid for `localhost`, as in gRPC's own libraries.
    #[must_use]
    pub fn at_localhost(self) -> Self {
        Self { is_localhost: true, ..self }
    }

    /// The path of the socket file: absolute, or relative to the working directory.
    #[must_use]
    pub fn path(&self) -> &str {
        &self.path
    }

    /// Whether the scheme is `unixs`.
    #[must_use]
    pub fn is_secure(&self) -> bool {
        self.is_secure
    }

    /// The name for which the server's certificate must be valid. As in etcd, it is the file name without any `:port`.
    #[must_use]
    pub fn host(&self) -> &str {
        if self.is_localhost {
            return "localhost";
        }
        let name = self.path.rsplit_once('/').map_or(&*self.path, |(_, name)| name);
        name.rsplit_once(':').map_or(name, |(host, _)| host).trim_matches(['[', ']'])
    }
}

impl fmt::Display for UnixUrl {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}://{}", if self.is_secure { "unixs" } else { "unix" }, self.path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn everything_after_the_scheme_is_the_path() {
        for (text, path, host, normalized) in [
            ("unix://localhost:2379", "localhost:2379", "localhost", "unix://localhost:2379"),
            ("unixs://[::1]:0", "[::1]:0", "::1", "unixs://[::1]:0"),
            ("unix:///run/Sinew/a.sock", "/run/Sinew/a.sock", "a.sock", "unix:///run/Sinew/a.sock"),
            ("UNIXS:/run/one:1", "/run/one:1", "one", "unixs:///run/one:1"),
            ("unix:../a", "../a", "a", "unix://../a"),
        ] {
            let url = UnixUrl::parse(text).expect("valid").expect("a socket");
            assert_eq!((url.path(), url.host(), &*url.to_string()), (path, host, normalized));
            assert_eq!(UnixUrl::parse(normalized), Ok(Some(url)));
        }
        for other in ["http://unix:1", "unix", "unixx://a", ""] {
            assert_eq!(UnixUrl::parse(other), Ok(None), "{other}");
        }
    }

    #[test]
    fn paths_that_cannot_be_bound_are_rejected() {
        let with_length = |bytes| format!("unix://{}", "a".repeat(bytes));
        assert!(UnixUrl::parse(&with_length(PATH_BYTES_MAX)).is_ok());
        for wrong in ["unix://", "unix:", "unix:///run/", "unix://@a", "unix://a\0", "unix://a,b", &with_length(108)] {
            assert!(UnixUrl::parse(wrong).is_err(), "{wrong}");
        }
    }
}
