//! A running server as `serve` and `demo` use it: startup, failure notification and graceful shutdown.

use member::config::{Address, Config};
use member::shared::readiness::Readiness;
use server::Server;
use tokio::sync::watch;

/// The target is part of each log line, so it does not follow the module path.
const LOG_TARGET: &str = "sinew::member";

/// A running server.
pub(crate) struct Member {
    server: Server,
}

impl Member {
    /// Tunes the allocator and starts the server.
    ///
    /// # Errors
    /// Returns the reason why the server could not start.
    pub(crate) fn start(config: Config) -> Result<Self, String> {
        tune_allocator();
        let server = Server::start(config).map_err(|error| error.to_string())?;
        Ok(Self { server })
    }

    /// The addresses on which it listens for clients.
    pub(crate) fn client_addresses(&self) -> &[Address] {
        self.server.client_addresses()
    }

    /// The progress of startup.
    pub(crate) fn readiness(&self) -> watch::Receiver<Readiness> {
        self.server.readiness()
    }

    /// Returns a closure that blocks until the member stops. The closure returns the fault if the member failed, and
    /// `Ok` after [`Member::stop`].
    pub(crate) fn ended(&self) -> impl FnOnce() -> Result<(), String> + Send + use<> {
        let ended = self.server.ended();
        move || ended().map_err(|fault| fault.to_string())
    }

    /// Transfers leadership and shuts down. Blocks until done.
    pub(crate) fn stop(self) {
        self.server.shutdown();
    }

    /// See [`Server::stop_for_repair`].
    pub(crate) fn stop_for_repair(self) -> Result<bool, String> {
        self.server.stop_for_repair().map_err(|fault| fault.to_string())
    }

    /// Stops without transferring leadership. Blocks until done.
    pub(crate) fn kill(self) {
        self.server.kill();
    }
}

/// Tunes the allocator for a long-running server.
pub(crate) fn tune_allocator() {
    disable_huge_pages();
    shorten_purge_delay();
}

/// Disables transparent huge pages for this process.
///
/// A 2 MiB page is resident as soon as one byte of it is used, and the allocator uses separate pages for each thread
/// and size class, so a member under load needs 50% more memory. The allocator is built not to request huge pages
/// (`no_thp`); this covers systems that enable them unconditionally.
fn disable_huge_pages() {
    if let Err(error) = platform::system().disable_huge_pages() {
        tracing::debug!(target: LOG_TARGET, %error, "cannot disable transparent huge pages");
    }
}

/// The allocator's option for how many milliseconds freed memory is kept (`mi_option_purge_delay`).
const PURGE_DELAY: i32 = 15;
const PURGE_DELAY_MS: i64 = 100;

/// Makes the allocator return freed memory to the system sooner.
///
/// With the default delay of one second, a member that serves many large reads concurrently is resident with two or
/// three times the memory that it uses. With no delay, puts would pay for repeatedly releasing and faulting in pages.
#[expect(unsafe_code, reason = "this documented call is the only way to set the allocator's option")]
fn shorten_purge_delay() {
    // SAFETY: it stores a number in the allocator's table of options, which may be done at any time.
    unsafe { libmimalloc_sys::mi_option_set(PURGE_DELAY, PURGE_DELAY_MS) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(unsafe_code, reason = "the allocator's options can only be read through FFI")]
    fn the_option_number_refers_to_the_purge_delay() {
        // SAFETY: it reads a number from the allocator's table of options.
        let delay = || unsafe { libmimalloc_sys::mi_option_get(PURGE_DELAY) };
        assert!([1000, PURGE_DELAY_MS].contains(&delay()), "the number refers to a different option: {}", delay());
        shorten_purge_delay();
        assert_eq!(delay(), PURGE_DELAY_MS);
    }

    #[test]
    fn huge_pages_get_disabled() {
        disable_huge_pages();
        assert_eq!(rustix::thread::transparent_huge_pages_are_disabled(), Ok(true));
    }
}
