//! Long-running commands outlive their authentication token.
//!
//! No test waits for a time to live: a token becomes invalid when the signing key is replaced, or is already expired
//! when it is issued.

use std::path::PathBuf;

use tonic::Code;

use crate::support::auth::{Admin, sign_in, with};
use crate::support::background::Background;
use crate::support::cli::Cli;
use crate::support::client::get_request;
use crate::support::cluster::{Cluster, set_flag};
use crate::support::commands::says;
use crate::support::scenario::{eventually, run};

/// A task that ends when the file `gate` appears, or when its worker is gone.
const TASK: &str = "echo started >&2; until [ -e gate ]; do kill -0 $PPID || exit 1; sleep 0.1; done";

/// A member that issues JSON Web Tokens, and a directory with its signing key, in which commands run.
struct Fixture {
    cluster: Cluster,
    directory: tempfile::TempDir,
}

impl Fixture {
    async fn start() -> Self {
        let cluster = Cluster::prepare(1, &["--bcrypt-cost=4", "--auth-token", ""]);
        let mut fixture = Self { cluster, directory: tempfile::tempdir().expect("a directory") };
        fixture.write("key", &[b'1'; 32]);
        fixture.start_member("1h");
        fixture.cluster.wait_ready().await;
        let client = fixture.cluster.client(0);
        client.put("a", "first").await.expect("a put");
        Admin::new(client.channel()).enable().await;
        fixture
    }

    fn start_member(&mut self, token_ttl: &str) {
        let jwt = format!("jwt,sign-method=HS256,priv-key={},ttl={token_ttl}", self.path("key").display());
        set_flag(&mut self.cluster.nodes[0].flags, "--auth-token", &jwt);
        self.cluster.restart(0);
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Replaces a file atomically.
    fn write(&self, name: &str, content: &[u8]) {
        std::fs::write(self.path("new"), content).expect("a write");
        std::fs::rename(self.path("new"), self.path(name)).expect("a rename");
    }

    /// Replaces the signing key, and waits until the member rejects the tokens that it has issued.
    async fn invalidate_tokens(&self) {
        let client = self.cluster.client(0);
        let token = sign_in(client.channel(), "root").await.expect("a token");
        self.write("key", &[b'2'; 32]);
        eventually("the old tokens are rejected", || async {
            match client.kv().range(with(&token, get_request("a"))).await {
                Err(status) if status.code() == Code::Unauthenticated => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })
        .await;
    }

    /// `sinew LINE` as root, where `line` is split at spaces.
    fn command(&self, line: &str) -> Cli {
        Cli::new(line.split(' '))
            .current_dir(&self.directory)
            .env("ETCDCTL_ENDPOINTS", self.cluster.nodes[0].endpoint())
            .env("ETCDCTL_USER", "root:root")
            .env("ETCDCTL_DIAL_TIMEOUT", "60s")
            .env("ETCDCTL_COMMAND_TIMEOUT", "60s")
    }

    /// Submits a job with one task, and returns its worker once the task runs.
    async fn start_worker(&self, job: &str, flags: &[&str]) -> Background {
        says(self.command(&format!("job submit {job} --from-keys a")).run(), true, job);
        let worker = self.command(&format!("job work {job}")).args(flags).args(["--", "sh", "-c", TASK]).spawn();
        worker.prints("started").await;
        worker
    }
}

#[test]
fn running_commands_continue_when_their_token_becomes_invalid() {
    run(async {
        let fixture = Fixture::start().await;
        let workers =
            [fixture.start_worker("one", &[]).await, fixture.start_worker("two", &["--direct", "--ttl=3600"]).await];
        let watch = fixture.command("watch a --rev=1").spawn();
        let backups = tempfile::tempdir().expect("a directory");
        let series = fixture.command("snapshot save --every=1s --keep=1").arg(backups.path()).spawn();
        watch.prints("first").await;
        series.prints("saved a snapshot").await;

        fixture.invalidate_tokens().await;

        // A change of roles makes the member authorize open watches again.
        says(fixture.command("role add unrelated").run(), true, "created");
        says(fixture.command("put a second").run(), true, "OK");
        watch.prints("second").await;
        fixture.write("gate", b"");
        for worker in workers {
            worker.prints("all tasks are done").await;
            worker.succeeds().await;
        }
        series.prints_after(series.output().len(), "saved a snapshot").await;
    });
}

#[test]
fn a_watch_can_be_added_interactively_after_the_token_became_invalid() {
    run(async {
        let fixture = Fixture::start().await;
        let watch = fixture.command("watch -i").interactive().spawn();
        watch.send("watch a --rev=1");
        watch.prints("first").await;
        fixture.invalidate_tokens().await;
        watch.send("watch b --rev=1");
        for (key, value) in [("b", "second"), ("a", "third")] {
            says(fixture.command(&format!("put {key} {value}")).run(), true, "OK");
            watch.prints(value).await;
        }
        assert_eq!(watch.output().matches("PUT").count(), 3, "{}", watch.output());
    });
}

#[test]
fn running_commands_report_a_token_that_expires_before_its_first_use_and_authenticate_again() {
    run(async {
        let mut fixture = Fixture::start().await;
        let worker = fixture.start_worker("one", &[]).await;
        let watch = fixture.command("watch a --rev=1").spawn();
        watch.prints("first").await;
        // Expiry times are whole seconds, so these tokens have expired when they are issued.
        fixture.cluster.kill(0);
        fixture.start_member("1ms");
        worker.prints("etcdserver: invalid auth token").await;
        watch.prints("etcdserver: invalid auth token").await;

        fixture.cluster.kill(0);
        fixture.start_member("1h");
        fixture.write("gate", b"");
        worker.prints("all tasks are done").await;
        worker.succeeds().await;
        says(fixture.command("put a second").run(), true, "OK");
        watch.prints("second").await;
    });
}
