//! The TLS and authentication flags for the second cluster of a command, such as `--from-cacert`.
//!
//! Invariant: the second cluster never receives the credentials of the first.

use std::ffi::OsString;

use clap::{Args, Command, FromArgMatches as _};
use connect::{Failure, Globals, Settings, prompt};

macro_rules! prefixed_flags {
    ($name:ident, $prefix:literal, $heading:literal) => {
        #[doc = concat!("The flags that start with `--", $prefix, "-`.")]
        #[derive(Clone, Args)]
        #[command(about = None, long_about = None, next_help_heading = $heading)]
        pub(crate) struct $name {
            /// Verify the other cluster's certificates against the CA certificates in this file
            #[arg(long = concat!($prefix, "-cacert"), value_name = "FILE")]
            other_cacert: Option<OsString>,
            /// Client certificate for the other cluster
            #[arg(long = concat!($prefix, "-cert"), value_name = "FILE", requires = "other_key")]
            other_cert: Option<OsString>,
            /// Private key of the client certificate
            #[arg(long = concat!($prefix, "-key"), value_name = "FILE", requires = "other_cert")]
            other_key: Option<OsString>,
            /// Do not verify the other cluster's certificates (insecure)
            #[arg(long = concat!($prefix, "-insecure-skip-tls-verify"))]
            other_insecure_skip_tls_verify: bool,
            /// User in the other cluster: NAME or NAME:PASSWORD
            #[arg(long = concat!($prefix, "-user"), value_name = "USER")]
            other_user: Option<String>,
            /// Password, if the user does not include it
            #[arg(long = concat!($prefix, "-password"), value_name = "PASSWORD", requires = "other_user")]
            other_password: Option<String>,
        }

        impl std::fmt::Debug for $name {
            /// Omits the password.
            fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                out.debug_struct(stringify!($name)).finish_non_exhaustive()
            }
        }

        impl $name {
            /// The settings for `endpoints`, with the timeouts of `first`. Prompts for the password if it is missing.
            pub(crate) fn settings(&self, endpoints: &[String], first: &Settings) -> Result<Settings, Failure> {
                let password = match (&self.other_user, &self.other_password) {
                    (Some(user), None) if !user.contains(':') => {
                        Some(prompt::password(concat!("Password for --", $prefix, "-user: "))?)
                    }
                    (_, password) => password.clone(),
                };
                let flags = [
                    ("cacert", self.other_cacert.clone()),
                    ("cert", self.other_cert.clone()),
                    ("key", self.other_key.clone()),
                    ("user", self.other_user.clone().map(OsString::from)),
                    ("password", password.map(OsString::from)),
                ];
                settings($prefix, endpoints, &flags, self.other_insecure_skip_tls_verify, first)
            }
        }
    };
}

prefixed_flags!(DestFlags, "dest", "Options for the destination");
prefixed_flags!(FromFlags, "from", "Options for the source (also read from the environment, e.g. SINEW_FROM_USER)");
prefixed_flags!(
    AgainstFlags,
    "against",
    "Options for the other store (also read from the environment, e.g. SINEW_AGAINST_USER)"
);

/// Passes the flags to the parser of the unprefixed ones, so that both have the same rules.
fn settings(
    prefix: &str,
    endpoints: &[String],
    flags: &[(&str, Option<OsString>)],
    skips_verification: bool,
    first: &Settings,
) -> Result<Settings, Failure> {
    // An empty list would select the default endpoint.
    if endpoints.iter().all(String::is_empty) {
        return Err(Failure::Usage(format!("--{prefix} needs at least one endpoint")));
    }
    let mut arguments: Vec<OsString> = vec![format!("--endpoints={}", endpoints.join(",")).into()];
    for (flag, value) in flags {
        arguments
            .extend(value.iter().map(|value| [format!("--{flag}=").as_ref(), value.as_os_str()].join("".as_ref())));
    }
    arguments.extend(skips_verification.then(|| "--insecure-skip-tls-verify".into()));
    let matches = Globals::augment_args(Command::new("flags").no_binary_name(true)).try_get_matches_from(arguments);
    let globals = matches.and_then(|matches| Globals::from_arg_matches(&matches));
    let own = globals.map_err(|error| Failure::Usage(error.to_string()))?.settings()?;
    let Settings { dial_timeout, command_timeout, long_command_timeout, .. } = *first;
    Ok(Settings { dial_timeout, command_timeout, long_command_timeout, ..own })
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use connect::identity::Identity;

    use super::*;

    fn check(arguments: &[&str], endpoint: &str) -> Result<Settings, Failure> {
        let command = FromFlags::augment_args(Command::new("migrate").no_binary_name(true));
        let flags = FromFlags::from_arg_matches(&command.get_matches_from(arguments)).expect("valid flags");
        let identity = Identity::Token("of the target".to_owned());
        flags.settings(&[endpoint.to_owned()], &Settings { identity, ..Globals::default().settings()? })
    }

    #[test]
    fn the_second_cluster_has_only_its_own_credentials() {
        assert_eq!(check(&[], "a:1").map(|settings| settings.identity), Ok(Identity::Anonymous));
        let root = Identity::Password { name: "root".to_owned(), password: "-a=b:c".to_owned() };
        for arguments in [&["--from-user=root:-a=b:c"][..], &["--from-user=root", "--from-password=-a=b:c"]] {
            assert_eq!(check(arguments, "a:1").map(|settings| settings.identity), Ok(root.clone()));
        }
    }

    #[test]
    fn an_empty_endpoint_does_not_select_the_default() {
        assert_matches!(check(&[], ""), Err(Failure::Usage(message)) if message.contains("--from"));
    }
}
