//! The keys of JSON Web Tokens, reloaded when their files change.
//!
//! Invariant: unreadable or mismatched keys never replace working ones. Tokens signed with a replaced key become
//! invalid immediately, since the key may have been compromised; clients must authenticate again.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;
use tokio::sync::watch;
use tracing::info;

use super::jwt::Jwt;
use crate::duties::{Duties, Duty};

/// The time to live if none is given, as in etcd.
const TTL_DEFAULT: Duration = Duration::from_secs(300);
const OPTIONS: [&str; 4] = ["sign-method", "pub-key", "priv-key", "ttl"];
/// How often the files are checked for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The JWT keys in use, and the files that they are reloaded from.
#[derive(Debug)]
pub struct TokenKeys {
    method: String,
    ttl: Duration,
    private: Option<PathBuf>,
    public: Option<PathBuf>,
    state: RwLock<State>,
}

struct State {
    current: Arc<Jwt>,
    /// What was in the files when they were last read, successfully or not.
    read: Result<Contents, String>,
}

/// The contents of the private and the public key file.
type Contents = (Option<Vec<u8>>, Option<Vec<u8>>);

impl std::fmt::Debug for State {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Debug::fmt(&self.current, f)
    }
}

/// Parses the options by name, and rejects duplicates.
fn options(text: &str) -> Result<BTreeMap<&str, &str>, String> {
    let mut options = BTreeMap::new();
    for option in text.split(',').filter(|option| !option.is_empty()) {
        let (name, value) = option.split_once('=').ok_or_else(|| format!("'{option}' is not NAME=VALUE"))?;
        if !OPTIONS.contains(&name) {
            return Err(format!("jwt has no option '{name}'; it has {}", OPTIONS.join(", ")));
        }
        if options.insert(name, value).is_some() {
            return Err(format!("'{name}' is given twice"));
        }
    }
    Ok(options)
}

fn contents(private: Option<&PathBuf>, public: Option<&PathBuf>) -> Result<Contents, String> {
    let read = |name: &str, path: Option<&PathBuf>| {
        let read = path.map(|path| (path, std::fs::read(path)));
        read.map(|(path, read)| read.map_err(|error| format!("{name}: cannot read {}: {error}", path.display())))
            .transpose()
    };
    Ok((read("priv-key", private)?, read("pub-key", public)?))
}

impl TokenKeys {
    /// Parses etcd's options, the text after `jwt,`.
    pub(super) fn parse(text: &str, duration: &dyn Fn(&str) -> Result<Duration, String>) -> Result<Self, String> {
        let options = options(text)?;
        let ttl = match options.get("ttl").filter(|ttl| !ttl.is_empty()) {
            Some(ttl) => duration(ttl).map_err(|advice| format!("ttl: {advice}"))?,
            None => TTL_DEFAULT,
        };
        let file = |name: &str| options.get(name).filter(|path| !path.is_empty()).map(PathBuf::from);
        let (private, public) = (file("priv-key"), file("pub-key"));
        let method = *options.get("sign-method").ok_or("jwt needs sign-method=METHOD, for example RS256")?;
        let read = contents(private.as_ref(), public.as_ref())?;
        let current = Arc::new(Jwt::new(method, ttl, read.0.clone(), read.1.clone())?);
        let state = RwLock::new(State { current, read: Ok(read) });
        Ok(Self { method: method.to_owned(), ttl, private, public, state })
    }

    /// The signing method.
    pub(crate) fn method(&self) -> &str {
        &self.method
    }

    /// How long a token is valid.
    pub(crate) const fn ttl(&self) -> Duration {
        self.ttl
    }

    /// The keys that are currently used to sign and verify.
    pub(super) fn current(&self) -> Arc<Jwt> {
        Arc::clone(&self.state.read().current)
    }

    /// Reloads the files; returns whether the new keys are usable, or `None` if the files are unchanged. This blocks.
    fn refresh(&self) -> Option<Result<(), String>> {
        let read = contents(self.private.as_ref(), self.public.as_ref());
        if self.state.read().read == read {
            return None;
        }
        let new = read.clone().and_then(|(private, public)| Jwt::new(&self.method, self.ttl, private, public));
        let mut state = self.state.write();
        state.read = read;
        Some(new.map(|new| state.current = Arc::new(new)))
    }

    /// Reloads changed key files until `stop` changes.
    pub(crate) async fn keep_current(self: Arc<Self>, duties: Arc<Duties>, mut stop: watch::Receiver<bool>) {
        loop {
            let keys = Arc::clone(&self);
            // On a blocking thread, since the files may be on a network mount. The task fails only at shutdown.
            match tokio::task::spawn_blocking(move || keys.refresh()).await.ok().flatten() {
                None => {}
                Some(Ok(())) => {
                    info!("reloaded the JWT keys; clients must authenticate again");
                    duties.on_success(Duty::ReloadTokenKeys);
                }
                Some(Err(reason)) => {
                    let reason = format!("{reason}; the previous keys stay in use until the files are fixed");
                    duties.on_lasting_failure(Duty::ReloadTokenKeys, &reason);
                }
            }
            tokio::select! {
                () = tokio::time::sleep(POLL_INTERVAL) => {}
                _ = stop.changed() => return,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use mvcc::Identity;

    use super::*;

    #[test]
    fn changed_keys_are_used_and_broken_ones_are_not() {
        let folder = tempfile::tempdir().expect("a folder");
        let file = folder.path().join("secret");
        std::fs::write(&file, "one").expect("written");
        let text = format!("sign-method=HS256,priv-key={}", file.display());
        let keys = TokenKeys::parse(&text, &|_| Err(String::new())).expect("a key");
        let who = Identity { user: "alice".to_owned(), revision: 7 };
        let token = keys.current().sign(&who).expect("signed");
        assert_eq!(keys.refresh(), None);
        std::fs::write(&file, "").expect("written");
        assert!(keys.refresh().is_some_and(|refreshed| refreshed.is_err_and(|reason| reason.contains("priv-key"))));
        assert_eq!(keys.refresh(), None, "an error is reported once");
        assert_eq!(keys.current().verify(&token).unzip().0, Some(who.clone()), "the previous key stays in use");
        std::fs::write(&file, "two").expect("written");
        assert_eq!(keys.refresh(), Some(Ok(())));
        assert_eq!(keys.current().verify(&token), None, "tokens of the replaced key are invalid");
        let token = keys.current().sign(&who).expect("signed");
        assert_eq!(keys.current().verify(&token).unzip().0, Some(who));
    }

    #[test]
    fn invalid_options_are_explained() {
        let parse = |text: &str| TokenKeys::parse(text, &|_| Err("write 5m".to_owned())).err();
        for (text, part) in [
            ("", "needs sign-method"),
            ("sign-method=none,priv-key=x", "cannot read x"),
            ("sign-method=none", "not one of HS256"),
            ("sign-method=HS256", "needs priv-key"),
            ("sign-method=RS256", "needs priv-key=FILE, or pub-key"),
            ("sign-method=HS256,ttl=x", "ttl: write 5m"),
            ("sign-method", "not NAME=VALUE"),
            ("method=HS256", "no option 'method'"),
            ("ttl=,ttl=", "twice"),
        ] {
            assert!(parse(text).is_some_and(|error| error.contains(part)), "{text}: {:?}", parse(text));
        }
    }
}
