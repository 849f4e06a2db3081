//! The entry point of `cargo xtask`: runs the selected task and maps its result to an exit code.

use std::process::ExitCode;

use xtask::{
    bench, book, charts, codegen, conformance, containers, dist, lint, release, root, say, soak, tidy, verify,
};

const USAGE: &str = "usage: cargo xtask TASK
  verify              run the linters and `cargo test`, as CI does; changes no files
  fix                 regenerate code, apply automatic lint fixes, and format
  lint [NAME...]      run all linters and type checkers, or some, such as clippy or mypy (installs them in target/)
  advisories          check the dependencies against RustSec's advisories
  tidy                check the repository rules
  codegen [--check]   generate code from proto/, or only check that it is up to date
  conformance [--only etcdctl|etcdctl-3.5|etcd3|aetcd|node|clientv3|etcd-client|curl|etcd3gw] [--all-protocols]
                      run third-party clients against three real nodes, and compare the responses with
                      etcd's (installs the clients and etcd in target/)
  conformance --only guide|python|faults|limits|s3|patroni|haproxy|round-trip|switch|helm|alerts|console|book
                      run one of its other checks
  containers [--only compose|external|stacked|conversion|chart|shell] [--binary FILE]
                      run the image, the Compose file, kubeadm and the chart in real containers, or open a shell
                      in an empty Kubernetes cluster (needs root, and installs Debian packages)
  release [NUMBER]    build the binary of the previous release, of another such as 0.2, or of a commit
  upgrade [--all]     test the upgrade from the previous release, or from all releases
  dist [--no-pgo | --pgo-data FILE | --debug | --binary FILE] [--install]
                      build a Debian package, a tarball and debug symbols in target/dist, from a build with
                      profile-guided optimization, one without it, one with an earlier profile, a debug build,
                      or an existing binary; with --install, install that binary as `cargo install` would instead
  wheel-licences      collect the licences that must accompany a wheel of the Python package
  book                build the manual as a searchable site in target/book/html (needs mdBook)
  bench [--help]      compare the cost of each feature with etcd, or with another Sinew binary
  bench SCENARIO      measure scale-out, failover, moves, growth, a large store and more; see --help
  charts [DIRECTORY]  draw the charts from the results in DIRECTORY (default: docs/benchmarks)
  soak [--only clusters|kernel|searches|defects|scenarios|endurance|releases|conformance|install|new-machine|containers]
                      run the checks that take too long for CI, or one part of them
  soak --minutes N    simulate clusters with new seeds for N minutes, then test every planted defect";

fn main() -> ExitCode {
    let command_line: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = command_line.iter().map(String::as_str).collect();
    if let Some(exit_code) = dist::rustc_wrapper::maybe_run(&arguments) {
        return exit_code;
    }
    let root = root();
    let outcome = match arguments.as_slice() {
        ["verify"] => verify::verify(&root),
        ["fix"] => verify::fix(&root),
        ["lint", names @ ..] => lint::run(&root, names),
        ["advisories"] => lint::check_advisories(&root),
        ["tidy"] => tidy::run(&root),
        ["codegen"] => codegen::run(false),
        ["codegen", "--check"] => codegen::run(true),
        ["conformance", arguments @ ..] => conformance::run(&root, arguments),
        ["containers", arguments @ ..] => containers::run(&root, arguments),
        ["release"] => release::build(&root, release::PREVIOUS).map(|program| say(&program.display().to_string())),
        ["release", number] => release::build(&root, number).map(|program| say(&program.display().to_string())),
        ["upgrade"] => release::test_upgrades(&root, false),
        ["upgrade", "--all"] => release::test_upgrades(&root, true),
        ["dist", arguments @ ..] => dist::run(&root, arguments),
        ["wheel-licences"] => dist::write_wheel_licences(&root),
        ["book"] => book::run(&root, "mdbook".as_ref()),
        ["bench", arguments @ ..] => bench::run(&root, arguments),
        ["charts"] => charts::run(&root.join("docs/benchmarks")),
        ["charts", folder] => charts::run(folder.as_ref()),
        ["soak", arguments @ ..] => soak::run(&root, arguments),
        _ => Err(USAGE.to_owned()),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(message) => {
            say(&message);
            ExitCode::FAILURE
        }
    }
}
