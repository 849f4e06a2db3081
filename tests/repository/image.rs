//! The command of the image, run without a container: a temporary directory stands for its volume.

use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::Path;

use tempfile::TempDir;

use crate::support::cli::Cli;
use crate::support::client::Client;
use crate::support::environment::binary;
use crate::support::ports::free_port;
use crate::support::scenario::{eventually, run};

/// A directory with the `bin` and the `volume` of a container.
struct Image(TempDir);

impl Image {
    fn new() -> Self {
        let image = Self(tempfile::tempdir().expect("a temporary directory"));
        for directory in ["bin", "volume"] {
            std::fs::create_dir(image.path().join(directory)).expect("a directory");
        }
        image
    }

    fn path(&self) -> &Path {
        self.0.path()
    }

    /// The ENTRYPOINT without `tini --`, followed by `arguments` or else by the CMD.
    fn command(&self, arguments: &[&str]) -> Cli {
        let deploy = xtask::root().join("deploy");
        let volume = self.path().join("volume");
        let text = std::fs::read_to_string(deploy.join("Dockerfile")).expect("the Dockerfile");
        // No flag of the Dockerfile may open a fixed port of this machine.
        let text = text.replace("\\\n", "").replace("0.0.0.0:2379", "127.0.0.1:0");
        let text = text.replace("/var/lib/sinew", volume.to_str().expect("a path in UTF-8"));
        let instruction = |name: &str| -> Vec<String> {
            let list = text.lines().find_map(|line| line.strip_prefix(name));
            serde_json::from_str(list.unwrap_or("[]")).expect("a list in JSON")
        };
        let default = if arguments.is_empty() { instruction("CMD ") } else { Vec::new() };
        let path = format!("{}:{}:/usr/bin:/bin", self.path().join("bin").display(), deploy.display());
        let entrypoint = instruction("ENTRYPOINT ");
        Cli::program("env").args(&entrypoint[2..]).args(default).args(arguments).env("PATH", path).current_dir(volume)
    }
}

#[test]
fn variables_choose_the_data_directory_and_the_urls() {
    run(async {
        let image = Image::new();
        symlink(binary(), image.path().join("bin/sinew")).expect("a link");
        let (address, data_dir) = (format!("127.0.0.1:{}", free_port()), image.path().join("other"));
        let command = image.command(&[]).env("SINEW_DATA_DIR", &data_dir);
        let node = command
            .env("ETCD_LISTEN_CLIENT_URLS", format!("http://{address}"))
            .env("SINEW_ADVERTISE_CLIENT_URLS", format!("http://{address}"))
            .env("SINEW_LISTEN_PEER_URLS", "http://127.0.0.1:0")
            .spawn();
        node.prints("serving").await;
        assert!(data_dir.join("IDENTITY").exists(), "the store is elsewhere: {}", node.output());
        let client = Client::new(&address);
        eventually("a put", || async { client.put("a", "1").await.map_err(|status| status.to_string()) }).await;
    });
}

#[test]
fn defaults_apply_only_without_arguments_and_never_abandon_a_store() {
    let image = Image::new();
    let program = image.path().join("bin/sinew");
    let script = "#!/bin/sh\necho \"$*|$ETCD_DATA_DIR|$ETCD_LISTEN_CLIENT_URLS|$ETCD_ADVERTISE_CLIENT_URLS\"\n";
    // A file that this process had open for writing could be busy in the child of another test.
    Cli::program("tee").arg(&program).input(script).succeeds();
    std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).expect("permissions");
    let data_dir = image.path().join("volume/data");
    let expected = format!("serve|{}|http://0.0.0.0:2379|http://127.0.0.1:2379\n", data_dir.display());
    assert_eq!(image.command(&[]).succeeds(), expected);
    assert_eq!(image.command(&["serve", "--name=a"]).succeeds(), "serve --name=a|||\n");
    assert_eq!(image.command(&[]).env("SINEW_CONFIG_FILE", "etcd.yml").succeeds(), "serve|||\n");

    std::fs::create_dir(&data_dir).expect("a directory");
    std::fs::write(data_dir.join("IDENTITY"), "").expect("a file");
    assert_eq!(image.command(&[]).succeeds(), expected);
    for variable in ["SINEW_DATA_DIR", "ETCD_DATA_DIR"] {
        image.command(&[]).env(variable, image.path().join("other")).fails(2, "has no store, but");
    }
}
