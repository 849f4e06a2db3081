//! Where an archive is: a prefix in an S3 bucket, or a directory.
//!
//! Invariant: a location has no credentials, and an error about one does not repeat its text, which might.

use std::fmt;
use std::path::PathBuf;

use object_store::path::Path;

/// Where an archive is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Location {
    /// The name of a bucket, and the prefix of the objects.
    Bucket(String, Path),
    /// A directory. Its path is absolute, so that it names the archive in `sinew status`.
    Directory(PathBuf),
}

impl Location {
    /// Parses `s3://BUCKET/PREFIX`, `file://PATH` or a path.
    ///
    /// # Errors
    /// What is wrong with the text.
    pub fn parse(text: &str) -> Result<Self, String> {
        let path = match text.split_once("://") {
            Some(("s3", rest)) => return Self::of_bucket(rest),
            None | Some(("file", _)) => text.trim_prefix("file://"),
            Some(_) => {
                return Err("an archive is s3://BUCKET/PREFIX or a directory; to use a server other than AWS, set \
                            AWS_ENDPOINT_URL"
                    .to_owned());
            }
        };
        let absolute = std::path::absolute(path).map_err(|error| format!("the archive is not a path: {error}"))?;
        Ok(Self::Directory(absolute.components().collect()))
    }

    /// Whether a text that could also be the endpoint of a cluster is meant as an archive.
    #[must_use]
    pub fn is_meant(text: &str) -> bool {
        ["s3://", "file://", "/", "./", "../"].iter().any(|prefix| text.starts_with(prefix))
    }

    fn of_bucket(text: &str) -> Result<Self, String> {
        let (bucket, prefix) = text.split_once('/').unwrap_or((text, ""));
        if text.contains(['@', '?']) || bucket.contains(':') {
            return Err("the URL of an archive takes no credentials, port or options; set AWS_ACCESS_KEY_ID, \
                        AWS_SECRET_ACCESS_KEY and AWS_ENDPOINT_URL instead"
                .to_owned());
        }
        if bucket.is_empty() || !bucket.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte)) {
            return Err("the name of a bucket has only letters, digits, `.`, `-` and `_`".to_owned());
        }
        let invalid = |_| "the prefix of the archive has an empty part, `.`, `..` or a control character".to_owned();
        Ok(Self::Bucket(bucket.to_owned(), Path::parse(prefix).map_err(invalid)?))
    }
}

impl fmt::Display for Location {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Bucket(bucket, prefix) if prefix.as_ref().is_empty() => write!(out, "s3://{bucket}"),
            Self::Bucket(bucket, prefix) => write!(out, "s3://{bucket}/{prefix}"),
            Self::Directory(path) => path.display().fmt(out),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_location_has_one_name() {
        for (text, name) in [
            ("s3://bucket", "s3://bucket"),
            ("s3://bucket/", "s3://bucket"),
            ("s3://my.bucket/a b/c/", "s3://my.bucket/a b/c"),
            ("/var//backups/./", "/var/backups"),
            ("file:///var/backups", "/var/backups"),
        ] {
            assert_eq!(Location::parse(text).map(|location| location.to_string()).as_deref(), Ok(name));
        }
    }

    #[test]
    fn an_error_never_repeats_a_secret() {
        for text in [
            "s3://id:hunter2@bucket/a",
            "s3://id:hun/ter2@bucket",
            "s3://id/hunter2@bucket",
            "s3://bucket/a?key=hunter2",
            "https://id:hunter2@host/bucket",
            "s3:///hunter2",
            "s3://bucket/hunter2//b",
            "",
        ] {
            let error = Location::parse(text).expect_err(text);
            assert!(!error.contains("ter2"), "{error}");
        }
    }
}
