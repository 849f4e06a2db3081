//! A queue whose workers, of this release and the previous one, are killed while its cluster is upgraded and split.

mod slow {
    use std::cell::Cell;
    use std::time::Duration;

    use api::sinew::v1 as pb;
    use base::ClusterVersion;
    use sinew_client::{Addition, QueueSettings, Task};

    use crate::support::cli::Cli;
    use crate::support::client::prefix_request;
    use crate::support::jobs::start;
    use crate::support::library::connect;
    use crate::support::partitions::partition;
    use crate::support::queues::Queue;
    use crate::support::releases::{program, start_as, start_with_release};
    use crate::support::scenario::{eventually, run};
    use crate::support::versions::wait_for_format;

    #[test]
    #[ignore = "slow"]
    fn each_task_commits_once_during_an_upgrade() {
        run(async {
            let mut cluster = start_with_release(ClusterVersion::PREVIOUS, 3, &[]).await;
            let endpoints = cluster.endpoints();
            let mail = Queue::open(&cluster.client(0), "mail", pb::QueueSettings::default()).await;
            let script = r#"sleep .2; echo "put sent/$SINEW_TASK yes" > $SINEW_CHANGES"#;
            let old_worker = || {
                let words = ["queue", "work", "mail", "--parallel=2", "--", "sh", "-c", script];
                start(
                    Cli::program(program(ClusterVersion::PREVIOUS))
                        .env("SINEW_ENDPOINTS", endpoints.join(","))
                        .args(words),
                )
            };
            let db = connect(&endpoints).await;
            let queue = db.queue("mail", QueueSettings::default()).await.expect("the queue");
            // A member of 0.6 would ignore these, so none may seem to succeed.
            assert!(db.queue("mail", QueueSettings::default().limit(1)).await.is_err());
            assert!(queue.add(Addition::new("").key("a")).await.is_err());
            assert!(queue.add(Addition::new("").replace("a")).await.is_err());
            let (is_upgraded, added) = (Cell::new(false), Cell::new(0));

            let produce = async {
                while !is_upgraded.get() {
                    let id = added.get().to_string();
                    eventually("an addition", || async { mail.add(&id, "", 0).await.map_err(|it| it.to_string()) })
                        .await;
                    added.set(added.get() + 1);
                    tokio::time::sleep(Duration::from_millis(30)).await;
                }
                for number in 0..added.get() {
                    queue.task(number.to_string()).result().await.expect("a result");
                }
            };
            let work = queue.work_until(produce, 16, async |mut task: Task| {
                tokio::time::sleep(Duration::from_millis(300)).await;
                task.tx.put(format!("sent/{}", task.id), "yes");
                Ok(task.done(""))
            });
            let upgrade = async {
                for at in 0..3 {
                    let mut worker = old_worker();
                    start_as(&mut cluster, at, None).await;
                    worker.kill();
                }
                let worker = old_worker();
                wait_for_format(&cluster, ClusterVersion::LATEST).await;
                partition(&cluster, 0, &["grow", "--to=2"]).await;
                for at in 0..3 {
                    cluster.kill(at);
                    cluster.restart(at);
                    cluster.wait_ready().await;
                }
                is_upgraded.set(true);
                worker
            };
            let (tally, _worker) = tokio::join!(work, upgrade);
            assert!(tally.expect("the worker").committed > 0);

            let sent = mail.client.range(prefix_request("sent/")).await.expect("a read").kvs;
            assert_eq!(sent.len(), added.get());
            assert!(sent.iter().all(|kv| kv.version == 1), "{sent:?}");
            for form in ["t", "i"] {
                let stored = mail.client.range(prefix_request(&format!("sinew-jobs/mail:0/mail/{form}/"))).await;
                assert!(stored.expect("a read").count > 0, "no task has the key {form}/ID");
            }
        });
    }
}
