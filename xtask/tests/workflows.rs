//! What the GitHub workflows must do. actionlint checks only their form.

fn read(path: &str) -> String {
    std::fs::read_to_string(xtask::root().join(path)).expect("the file")
}

#[test]
fn all_jobs_get_the_packages_of_ci() {
    let workflow = read(".github/workflows/debian.yml");
    assert!(workflow.contains("run: .ci/install\n"), "{workflow}");
    assert!(!workflow.contains("apt-get"), "list the packages in .ci/install");
}

#[test]
fn a_release_waits_for_the_check_of_advisories() {
    let workflow = read(".github/workflows/release.yml");
    for text in ["command: cargo xtask advisories\n", "  build:\n    needs: [test, advisories]\n"] {
        assert!(workflow.contains(text), "{text}");
    }
}

#[test]
fn builds_use_the_rust_version_of_the_workspace() {
    let version = env!("CARGO_PKG_RUST_VERSION");
    for (path, text) in [
        (".github/workflows/ci.yml", format!("RUSTUP_TOOLCHAIN: \"{version}\"")),
        (".github/workflows/debian.yml", format!("rust:{version}-")),
        ("deploy/Dockerfile", format!("rust:{version}-")),
        ("tests/conformance/etcd_client/Cargo.toml", format!("rust-version = \"{version}\"")),
    ] {
        assert!(read(path).contains(&text), "{path} lacks {text}");
    }
}
