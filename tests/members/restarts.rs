//! Members that restart, join or leave while the configured member lists are outdated or use equivalent addresses.

use std::fs;

use crate::support::cli::Cli;
use crate::support::cluster::{Cluster, Node, peer_url, serve, set_flag};
use crate::support::commands::{done, done_at, restore_words};
use crate::support::members::{NOT_ENOUGH, listed, renew, votes};
use crate::support::ports::{free_port, unused_url};
use crate::support::scenario::{eventually, run};

/// A directory as it was before the first members were listed in it.
fn forget_first_members(node: &Node) {
    fs::remove_file(node.data_dir.join("MEMBERS")).expect("a list of the first members");
}

/// Only what says where to listen, and where the data is.
fn listen_only(node: &mut Node) {
    let kept = ["--name", "--data-dir", "--listen-client-urls", "--advertise-client-urls", "--listen-peer-urls"];
    let pairs = node.flags.chunks(2).filter(|pair| kept.contains(&pair[0].as_str()));
    node.flags = pairs.flatten().cloned().collect();
}

#[test]
fn a_member_with_data_ignores_the_initial_cluster_list() {
    run(async {
        let mut cluster = Cluster::start(1).await;
        let (client, own) = (cluster.client(0), peer_url(&cluster, 0));
        let id = client.id().await;
        client.put("restart", "v").await.expect("a put");
        let absent = unused_url();
        client.add(&absent, false).await.expect("a member that never starts");
        let (grown, other) = (format!("n0={own},two={absent}"), format!("two={absent}"));
        for (at, (state, list)) in [("new", &*grown), ("existing", &grown), ("new", &other)].into_iter().enumerate() {
            cluster.kill(0);
            if at == 0 {
                forget_first_members(&cluster.nodes[0]);
            }
            set_flag(&mut cluster.nodes[0].flags, "--initial-cluster", list);
            set_flag(&mut cluster.nodes[0].flags, "--initial-cluster-state", state);
            cluster.restart(0);
            cluster.wait_ready().await;
            let found = client.get("restart").await.expect("a get");
            assert_eq!((found.count, client.id().await), (1, id), "{state} {list}");
        }
        // It moves, and its flags go on to say where it was.
        let url = format!("http://127.0.0.1:{}", free_port());
        client.update(id, &url).await.expect("an update");
        cluster.kill(0);
        set_flag(&mut cluster.nodes[0].flags, "--initial-cluster", &format!("n0={own}"));
        set_flag(&mut cluster.nodes[0].flags, "--listen-peer-urls", &url);
        cluster.restart(0);
        cluster.wait_ready().await;
        listed(&client, "its new place", |members| members.iter().any(|one| one.id == id && one.peer_urls == [&*url]))
            .await;
    });
}

#[test]
fn three_members_start_with_a_list_that_names_a_fourth() {
    run(async {
        let mut cluster = Cluster::start(3).await;
        cluster.client(0).put("restart", "v").await.expect("a put");
        let names: Vec<String> = (0..3).map(|at| format!("n{at}={}", peer_url(&cluster, at))).collect();
        let list = format!("{},n3={}", names.join(","), unused_url());
        for at in 0..3 {
            cluster.kill(at);
            set_flag(&mut cluster.nodes[at].flags, "--initial-cluster", &list);
        }
        // Two nodes that speak as one member would break every promise.
        let mut copied = cluster.nodes[1].flags.clone();
        set_flag(&mut copied, "--data-dir", cluster.nodes[0].data_dir.to_str().expect("a path in UTF-8"));
        let ended = serve().args(copied).spawn().ended().await;
        assert!(ended.output.contains("needs its own directory"), "{}", ended.output);
        forget_first_members(&cluster.nodes[2]);
        for at in 0..3 {
            cluster.restart(at);
        }
        cluster.wait_ready().await;
        for client in cluster.clients() {
            assert_eq!(client.get("restart").await.expect("a get").count, 1);
            assert_eq!(client.members().await.expect("a list").members.len(), 3);
        }
    });
}

#[test]
fn a_restore_fills_an_empty_volume_and_a_start_needs_only_listen_addresses() {
    run(async {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let file = folder.path().join("backup.snap");
        let old = Cluster::start(1).await;
        old.client(0).put("restart", "v").await.expect("a put");
        let sinew = |words: &[&str]| Cli::new(words).run();
        let file = file.to_str().expect("a path in UTF-8");
        let saved = sinew(&["snapshot", "save", file, "--endpoints", &old.nodes[0].endpoint()]);
        assert!(saved.status.success(), "{}", saved.output);
        let mut new = Cluster::prepare(2, &[]);
        for node in &mut new.nodes {
            // What a fresh file system has, and what an interrupted restore leaves.
            fs::create_dir_all(node.data_dir.join("lost+found")).expect("a directory");
            fs::create_dir_all(node.data_dir.join(".restoring/wal")).expect("a directory");
            fs::create_dir_all(node.data_dir.join("engine")).expect("a directory");
            let words = [&restore_words(file, node)[..], &["--initial-cluster-token", "restored"]].concat();
            // Without an identity in the working directory, the engine cannot have come from there.
            let refused = sinew(&words);
            assert!(refused.output.contains("it contains engine"), "{}", refused.output);
            fs::write(node.data_dir.join(".restoring/IDENTITY"), "").expect("a file");
            let restored = sinew(&words);
            assert!(restored.status.success(), "{}", restored.output);
            let again = sinew(&words);
            assert!(again.output.contains("exists and is not empty"), "{}", again.output);
            listen_only(node);
        }
        new.restart(0);
        new.restart(1);
        new.wait_ready().await;
        assert_eq!(new.client(1).get("restart").await.expect("a get").count, 1);
        let members = new.client(0).members().await.expect("a list").members;
        let places: Vec<_> = members.iter().flat_map(|member| &member.peer_urls).collect();
        assert!(places.len() == 2 && (0..2).all(|at| places.contains(&&peer_url(&new, at))), "{members:?}");
    });
}

#[test]
fn a_new_member_is_recognized_by_any_name_of_its_address() {
    // etcd lets a member vote before it has started.
    run(async {
        let mut cluster = Cluster::prepare(2, &[]);
        let own = format!("n0={}", peer_url(&cluster, 0));
        set_flag(&mut cluster.nodes[0].flags, "--initial-cluster", &own);
        cluster.restart(0);
        cluster.wait_ready().await;
        let (client, port) = (cluster.client(0), cluster.nodes[1].peer_port);
        let (name, number) = (format!("http://localhost:{port}"), format!("http://127.0.0.1:{port}"));
        for (added, advertised, started) in [
            (format!("HTTP://LocalHost:{port}/"), &name, &number),
            (format!("http://127.0.0.1:{port}/"), &number, &name),
        ] {
            let added = client.add(&added, false).await.expect("a new member");
            let member = added.member.clone().expect("a member");
            assert!(member.peer_urls == [&**advertised] && !member.is_learner, "{member:?}");
            renew(&mut cluster, 1, &added);
            set_flag(&mut cluster.nodes[1].flags, "--initial-advertise-peer-urls", started);
            set_flag(&mut cluster.nodes[1].flags, "--initial-cluster", &format!("{own},n1={started}"));
            cluster.restart(1);
            listed(&client, "the new member votes", |members| votes(members, member.id)).await;
            client.remove(member.id).await.expect("removed");
            cluster.wait_exit(1).await;
        }
    });
}

#[test]
fn a_member_that_moved_without_an_update_still_counts_towards_the_quorum() {
    // Not on etcd, where a moved member is cut off until its peer URL is updated.
    run(async {
        let mut cluster = Cluster::start(3).await;
        let leader = cluster.leader().await;
        let (moved, other) = ((leader + 1) % 3, (leader + 2) % 3);
        cluster.kill(moved);
        let url = format!("http://127.0.0.1:{}", free_port());
        set_flag(&mut cluster.nodes[moved].flags, "--listen-peer-urls", &url);
        cluster.restart(moved);
        cluster.wait_ready().await;
        // Without the moved one there is no majority now.
        cluster.kill(other);
        let mut stranger = Cluster::prepare(1, &[]);
        stranger.nodes[0].client_port = cluster.nodes[other].client_port;
        set_flag(
            &mut stranger.nodes[0].flags,
            "--listen-client-urls",
            &format!("http://{}", cluster.endpoints()[other]),
        );
        stranger.restart(0);
        eventually("status does not count a member of another cluster", || async {
            let status = cluster.command(leader, &["status"]).await.out;
            if status.contains("AT RISK, 2 of 3") && status.contains("of another cluster") {
                Ok(())
            } else {
                Err(status)
            }
        })
        .await;
        let (client, late) = (cluster.client(leader), cluster.client(moved));
        let put = |key: &'static str| {
            eventually(key, || async { client.put(key, "v").await.map_err(|status| status.to_string()) })
        };
        put("moved/silently").await;
        assert_eq!(late.get("moved/silently").await.expect("a get").count, 1);
        // Told now, they connect as usual.
        client.update(late.id().await, &url).await.expect("an update");
        put("moved/known").await;
        assert_eq!(late.get("moved/known").await.expect("a get").count, 1);
    });
}

#[test]
fn any_member_removes_the_leader_at_the_first_attempt_but_the_last_member_stays() {
    // etcd removes nobody within five seconds after the start.
    run(async {
        let mut cluster = Cluster::start(3).await;
        let mut left = vec![0, 1, 2];
        while left.len() > 1 {
            let leader = cluster.leader().await;
            left.retain(|at| *at != leader);
            let id = cluster.client(leader).id().await;
            cluster.client(left[0]).remove(id).await.expect("removed at the first try");
            cluster.wait_exit(leader).await;
        }
        let last = cluster.client(left[0]);
        eventually("it leads", || async { last.put("alone", "v").await.map_err(|status| status.to_string()) }).await;
        let refused = last.remove(last.id().await).await.expect_err("nobody would be left");
        assert_eq!(refused.message(), NOT_ENOUGH);
    });
}

#[test]
fn a_member_on_a_data_directory_of_etcd_names_the_restore_command() {
    run(async {
        for state in ["new", "existing"] {
            let mut cluster = Cluster::prepare(2, &[]);
            cluster.nodes[0].flags.push(format!("--initial-cluster-state={state}"));
            let snap = cluster.nodes[0].data_dir.join("member/snap");
            fs::create_dir_all(&snap).expect("a directory");
            fs::write(snap.join("db"), "").expect("a file");
            cluster.restart(0);
            assert!(!cluster.wait_exit(0).await.success());
            let output = cluster.output(0);
            assert!(output.contains("data directory of etcd") && output.contains("snapshot restore"), "{output}");
        }
    });
}

/// Starts the only member, which must exit with a message that contains `part`.
async fn check_refused(cluster: &mut Cluster, part: &str) {
    cluster.restart(0);
    assert!(!cluster.wait_exit(0).await.success());
    let output = cluster.output(0);
    assert!(output.contains(part), "{output}");
}

#[test]
fn a_data_directory_keeps_etcd_out_and_is_refused_with_data_of_etcd() {
    run(async {
        let mut cluster = Cluster::start(1).await;
        let data_dir = cluster.nodes[0].data_dir.clone();
        let guard = data_dir.join("member");
        cluster.client(0).put("old", "1").await.expect("a put");
        cluster.kill(0);
        fs::create_dir_all(guard.join("snap")).expect_err("etcd cannot create its directory");

        // etcd has run on a directory of release 0.5, which lacks the file.
        fs::remove_file(&guard).expect("the file");
        fs::create_dir_all(guard.join("snap")).expect("a directory");
        fs::write(guard.join("snap/db"), "of etcd").expect("a file");
        check_refused(&mut cluster, "where etcd stores its own").await;
        assert_eq!(fs::read(guard.join("snap/db")).expect("the database"), b"of etcd");

        fs::rename(&guard, data_dir.with_extension("etcd")).expect("the advice");
        cluster.restart(0);
        cluster.wait_ready().await;
        assert_eq!(cluster.client(0).get("old").await.expect("a read").count, 1);
        assert!(guard.is_file());
    });
}

#[test]
fn a_restored_directory_keeps_etcd_out_and_cannot_be_moved_like_that_of_etcd() {
    run(async {
        let mut cluster = Cluster::start(1).await;
        let data_dir = cluster.nodes[0].data_dir.clone();
        let [file, new, existing] = ["snap", "new", "existing"].map(|name| data_dir.with_extension(name));
        let file = file.to_str().expect("a path in UTF-8");
        done_at(&cluster, &["snapshot", "save", file]);
        cluster.kill(0);
        fs::create_dir(&existing).expect("a directory");
        for target in [&new, &existing] {
            done(&["snapshot", "restore", file, "--data-dir", target.to_str().expect("a path in UTF-8")]);
            assert!(target.join("member").is_file(), "{}", target.display());
        }

        // This is how guides for etcd put a restored member in place.
        fs::rename(new.join("member"), data_dir.join("member")).expect("the file");
        check_refused(&mut cluster, "moving it restores nothing").await;
        fs::remove_file(data_dir.join("member")).expect("the advice");
        cluster.restart(0);
        cluster.wait_ready().await;
    });
}
