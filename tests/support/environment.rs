//! The program under test and the flags of its members, as the environment selects them.

use std::path::{Path, PathBuf};

/// The program under test.
pub(crate) fn binary() -> PathBuf {
    std::env::var_os("SINEW_TEST_BINARY").map_or_else(|| env!("CARGO_BIN_EXE_sinew").into(), PathBuf::from)
}

/// The program that runs subcommands. etcd has none of Sinew's, so this build is its client.
pub(crate) fn client_binary() -> PathBuf {
    if is_reference() { env!("CARGO_BIN_EXE_sinew").into() } else { binary() }
}

/// Whether the program under test is the reference implementation, which words its complaints in its own way.
pub(crate) fn is_reference() -> bool {
    binary().file_name().is_some_and(|name| name == "etcd")
}

/// Whether all members are told to spread their keys over partitions, see `SINEW_TEST_FLAGS`.
pub(crate) fn has_partitions() -> bool {
    std::env::var("SINEW_TEST_FLAGS").is_ok_and(|flags| flags.contains("--partitions"))
}

/// The library that gives a process another wall clock, if it is installed.
///
/// The `faketime` command cannot be asked for the path. It fails if a killed process with its ID has left a semaphore
/// behind, which the library itself tolerates.
pub(crate) fn faketime_library() -> Option<String> {
    let debian = format!("/usr/lib/{}-linux-gnu", std::env::consts::ARCH);
    let directories = [debian.as_str(), "/usr/lib64", "/usr/lib", "/usr/local/lib"];
    let paths = directories.map(|directory| format!("{directory}/faketime/libfaketimeMT.so.1"));
    paths.into_iter().find(|path| Path::new(path).exists())
}
