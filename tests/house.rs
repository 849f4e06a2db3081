//! Runs the repository rules of `cargo xtask tidy`, so that plain `cargo test` covers them.

#[test]
fn the_rules_of_the_house_hold() {
    if let Err(violations) = xtask::tidy::run(&xtask::root()) {
        panic!("{violations}");
    }
}
