//! TLS and a restricted user, and the errors for a wrong certificate or password.

use api::authpb::permission::Type;
use sinew_client::{Builder, Client, CommitProtocol, Consistency, Error, ErrorKind, Tls};

use crate::support::auth::Admin;
use crate::support::certificates::{CLIENT_URLS, Certificates, with_tls};
use crate::support::cli::Cli;
use crate::support::cluster::Cluster;
use crate::support::library::{has_keys, kind, write};
use crate::support::scenario::{TIMEOUT, eventually, run};

async fn refused(builder: Builder, kind: ErrorKind, cause: &str) {
    let error = builder.connect().await.expect_err(cause);
    assert!(error.kind() == kind && error.to_string().contains(cause), "{cause}: {error:?}");
}

async fn use_own_prefix(db: &Client) -> Result<(), Error> {
    let (cache, first) = (db.cache("app/").await?, db.lock("app/lock").await?);
    let (held, ()) = tokio::try_join!(db.lock("app/lock"), async {
        has_keys(db, "app/lock/", 2).await;
        first.release().await
    })?;
    write(&held.with_records("app/txn/").with_commit_protocol(CommitProtocol::TwoPhase), "app/key", "1").await?;
    cache.wait_for(db.session_revision()).await?;
    assert_eq!(db.with_consistency(Consistency::Session).get("app/key").await?, cache.get("app/key"));
    held.release().await
}

#[test]
fn a_restricted_user_works_over_tls_and_wrong_credentials_are_named() {
    run(async {
        let (own, foreign) = (Certificates::new(), Certificates::new());
        let mut cluster = Cluster::prepare(1, &["--bcrypt-cost=4"]);
        cluster.nodes[0].flags.extend(own.flags(""));
        with_tls(&mut cluster.nodes[0].flags, &CLIENT_URLS);
        cluster.restart(0);
        let endpoint = &cluster.endpoints()[0];
        let builder = |trusted: &Certificates, shown: &Certificates| {
            let tls = Tls::default().ca(trusted.file("ca.crt"));
            Client::builder([endpoint]).tls(tls.certificate(shown.file("client.crt"), shown.file("client.key")))
        };
        let mut admin = Admin::new(eventually("a listener", || own.client(endpoint)).await.channel());
        let early =
            builder(&own, &own).user("ann", "ann").connect_timeout(TIMEOUT).connect().await.expect("a connection");
        early.get("app/key").await.expect("a leader");
        admin.add_user("ann", Some((Type::Readwrite, "app/", "app0"))).await;
        admin.enable().await;
        tokio::join!(
            refused(builder(&foreign, &own), ErrorKind::Tls, "certificate"),
            refused(builder(&own, &foreign), ErrorKind::Tls, "certificate"),
            refused(Client::builder([endpoint]), ErrorKind::Tls, "requires TLS"),
            refused(builder(&own, &own).user("ann", "wrong"), ErrorKind::Authentication, "authentication failed"),
        );

        let db = builder(&own, &own).user("ann", "ann").connect_timeout(TIMEOUT).connect().await.expect("a connection");
        use_own_prefix(&db).await.expect("permitted");
        write(&db, "app/key", "1").await.expect("a record beside the key");
        let central = write(&db.with_records("sinew-txn/"), "app/key", "1").await;
        assert!(central.is_err_and(|error| error.to_string().contains("under sinew-txn/")));
        for denied in [kind(db.put("other", "").await), kind(db.watch("other").await), kind(db.lock("other").await)] {
            assert_eq!(denied, Some(ErrorKind::PermissionDenied));
        }
        // Setting the password invalidates the token.
        let arguments = ["user", "passwd", "ann", "--interactive=false", "--user=root:root"];
        let files = [("SINEW_CACERT", "ca.crt"), ("SINEW_CERT", "client.crt"), ("SINEW_KEY", "client.key")];
        let passwd = Cli::new(arguments).envs(files.map(|(name, file)| (name, own.file(file))));
        passwd.endpoints(&cluster.endpoints()).input("ann\n").spawn().succeeds().await;
        use_own_prefix(&db).await.expect("a new token");
    });
}
