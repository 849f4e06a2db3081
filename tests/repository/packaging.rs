//! The maintainer script and the unit of the Debian package.

use std::fs;

use crate::support::cli::Cli;

fn read(name: &str) -> String {
    fs::read_to_string(xtask::root().join("packaging").join(name)).expect("a file of the package")
}

#[test]
fn an_upgrade_restarts_only_a_member_that_runs() {
    // Shell functions replace every command that could change the system.
    let mocks = "getent() { :; }; install() { :; }; systemctl() { :; }; timeout() { shift; echo \"$@\"; }";
    let script = read("debian/postinst").replace("/run/systemd/system", "/");
    let ended = Cli::program("sh").args(["-c", &format!("{mocks}\n{script}"), "postinst", "configure", "0.1.0"]).run();
    assert!(ended.status.success(), "{}", ended.output);
    assert_eq!(
        ended.output,
        "deb-systemd-invoke try-restart sinew.service sinew-backup.service sinew-migrate.service\n"
    );
}

#[test]
fn the_boot_does_not_wait_for_the_unit_and_the_shutdown_does() {
    let unit = read("sinew.service");
    for setting in ["DefaultDependencies=no", "Conflicts=shutdown.target", "Before=shutdown.target"] {
        assert!(unit.lines().any(|line| line == setting), "{setting}");
    }
}
