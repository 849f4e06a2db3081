//! A member that relies on a default data directory does not start empty beside its data.

use std::fs;
use std::path::{Path, PathBuf};

use tempfile::TempDir;

use crate::support::cli::Cli;
use crate::support::cluster::serve;
use crate::support::scenario::run;

/// A working directory, and its path as a member reports it.
fn working_dir() -> (TempDir, PathBuf) {
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().canonicalize().expect("a path");
    (folder, path)
}

fn member(working_dir: &Path) -> Cli {
    let urls = ["--listen-client-urls=http://127.0.0.1:0", "--listen-peer-urls=http://127.0.0.1:0"];
    serve().args(urls).current_dir(working_dir)
}

async fn starts(member: Cli) {
    member.spawn().prints("ready to serve client requests").await;
}

#[test]
fn no_store_is_created_beside_that_of_etcd() {
    run(async {
        for (name, found) in [("default", "default.etcd"), ("one", "one.etcd"), ("one", "data")] {
            let (_folder, path) = working_dir();
            fs::create_dir_all(path.join(found).join("member/snap")).expect("a directory");
            let named = || member(&path).args(["--name", name]);
            named().fails(1, &format!("`sinew snapshot restore {}", path.join(found).display()));
            let default = format!("{name}.sinew");
            assert!(!path.join(&default).exists());

            // A store that exists is used, as it is after the conversion.
            starts(named().args(["--data-dir", &default])).await;
            starts(named()).await;
        }
    });
}

#[test]
fn no_store_is_created_beside_or_inside_another_one() {
    run(async {
        let (_folder, path) = working_dir();
        let data = path.join("data");
        starts(member(&path).arg("--data-dir").arg(&data)).await;
        for directory in [&path, &data] {
            member(directory).fails(1, &format!("set `--data-dir {}`", data.display()));
            assert!(!directory.join("default.sinew").exists());
        }
    });
}

#[test]
fn the_command_of_the_image_creates_no_store_beside_the_default_one() {
    run(async {
        let (_folder, path) = working_dir();
        let data = path.join("data");
        // A directory of that name without a store is no obstacle.
        fs::create_dir(&data).expect("a directory");
        starts(member(&path)).await;
        let remedy = format!("set `--data-dir {}`", path.join("default.sinew").display());
        member(&path).arg("--data-dir").arg(&data).fails(1, &remedy);
        starts(member(&path).arg("--data-dir=other")).await;
    });
}
