//! Runs the repository rules of `cargo xtask tidy`, so that plain `cargo test` covers them.

#[test]
fn the_repository_passes_tidy() {
    if let Err(violations) = xtask::tidy::run(&xtask::root()) {
        panic!("{violations}");
    }
}
