//! `sinew backup` with a bucket that is slow, fails requests, lists late or is configured wrongly.
//!
//! A command that retries a permanent failure exceeds the timeout of its test, so no test measures time.

use std::time::Duration;

use ::tls::{Certificate, Settings, Tls};
use tokio::net::{TcpListener, TcpStream};

use crate::support::archive::{RESTORABLE, TestArchive, endpoints, stop};
use crate::support::bucket::{ALWAYS, Bucket, Fault, Filter, SECRET};
use crate::support::certificates::Certificates;
use crate::support::client::put;
use crate::support::cluster::Cluster;
use crate::support::ports::free_port;
use crate::support::scenario::{eventually, run, seed};

const SLOW_DOWN: Fault = Fault::Reject(503, "SlowDown");
const NEW_UPLOAD: Filter = |request| request.is("POST", "?uploads");
const FIRST_PART: Filter = |request| request.is("PUT", "partNumber=1&");
const SEGMENT_WRITE: Filter = |request| request.is("PUT", "/changes/");
const SNAPSHOT_READ: Filter = |request| request.is("GET", "/snapshots/");
const LIST: &str = "backup list ARCHIVE";
const EXTRACT: &str = "backup extract ARCHIVE latest.snap";

/// A bucket with the archive of `tests/data`, whose last state has two keys.
fn filled_bucket() -> Bucket {
    let bucket = Bucket::in_memory();
    bucket.load(&xtask::root().join("tests/data/archive"));
    bucket
}

fn archive_with(bucket: &Bucket, variables: &[(&'static str, &str)]) -> TestArchive {
    let mut archive = bucket.archive();
    archive.variables.extend(variables.iter().map(|(name, value)| (*name, (*value).to_owned())));
    archive
}

/// One member with this many values of 1 MiB, which cannot be compressed.
async fn cluster_with(values: usize) -> Cluster {
    let (cluster, mut prng) = (Cluster::start_with(1, &["--partitions=1"]).await, seed(640));
    for number in 0..values {
        let value: Vec<u8> = (0..1 << 20).map(|_| prng.below(256) as u8).collect();
        put(&cluster.client(0), &format!("large/{number}"), value).await;
    }
    cluster
}

async fn receives(bucket: &Bucket, count: usize, filter: Filter) {
    eventually("requests", || async { (bucket.count(filter) >= count).ok_or_else(String::new) }).await;
}

#[test]
fn an_upload_that_makes_progress_outlasts_the_timeout() {
    run(async {
        let (bucket, cluster) = (Bucket::in_memory(), cluster_with(2).await);
        bucket.inject(ALWAYS, Fault::SlowRequest(Duration::from_secs(3)), FIRST_PART);
        stop(archive_with(&bucket, &[("AWS_TIMEOUT", "2s")]).start(&cluster, "")).await;
        assert_eq!(bucket.count(NEW_UPLOAD), 1);
    });
}

#[test]
fn a_slow_listing_outlasts_the_timeout_and_a_silent_request_is_repeated() {
    run(async {
        let bucket = filled_bucket();
        bucket.inject(ALWAYS, Fault::SlowResponse(Duration::from_secs(3)), |it| it.is("GET", "continuation-token"));
        bucket.inject(1, Fault::Silence, SNAPSHOT_READ);
        archive_with(&bucket, &[("AWS_TIMEOUT", "2s")]).check(0, EXTRACT, "Extracted 2 keys").await;
    });
}

#[test]
fn a_download_outlasts_failures_and_keeps_what_it_has_received() {
    run(async {
        let bucket = filled_bucket();
        bucket.inject(1, Fault::CutResponse(50), |it| it.is("GET", "continuation-token"));
        bucket.inject(1, Fault::CutResponse(100), SNAPSHOT_READ);
        bucket.inject(4, SLOW_DOWN, SNAPSHOT_READ);
        // No object fits in one response.
        bucket.inject(ALWAYS, Fault::CutResponse(130), |it| it.is("GET", "/a/b/"));
        bucket.archive().check(0, EXTRACT, "Extracted 2 keys").await;
        assert_eq!(bucket.count(|it| it.is("GET", "changes%2F") && !it.is("GET", "continuation-token")), 1);
    });
}

#[test]
fn a_write_whose_response_is_lost_takes_effect_once() {
    run(async {
        let (bucket, cluster) = (Bucket::in_memory(), cluster_with(0).await);
        bucket.inject(1, Fault::Reject(409, "ConditionalRequestConflict"), SEGMENT_WRITE);
        bucket.inject(1, Fault::LoseResponse, SEGMENT_WRITE);
        for fault in [Fault::Reject(200, "InternalError"), Fault::LoseResponse] {
            bucket.inject(1, fault, |it| it.is("POST", "uploadId"));
        }
        // The process must repeat the completion, which the server no longer knows.
        bucket.inject(2, SLOW_DOWN, |it| it.is("HEAD", ""));
        let archive = bucket.archive();
        stop(archive.start(&cluster, "")).await;
        assert_eq!([bucket.count(NEW_UPLOAD), bucket.count(|it| it.is("DELETE", "uploadId"))], [1, 0]);
        assert!(!archive.check(0, "backup verify ARCHIVE", "intact").await.contains("Gap"));
    });
}

#[test]
fn a_full_bucket_is_reported_at_once() {
    run(async {
        let (bucket, cluster) = (Bucket::in_memory(), cluster_with(0).await);
        bucket.inject(1, Fault::Reject(507, "XMinioStorageFull"), FIRST_PART);
        let backup = bucket.archive().start(&cluster, "");
        backup.prints("the bucket is full").await;
        stop(backup).await;
        assert_eq!(bucket.count(|it| it.is("DELETE", "uploadId")), 1);
    });
}

#[test]
fn a_bucket_that_lists_late_gets_one_snapshot() {
    run(async {
        let (bucket, cluster) = (Bucket::in_memory(), cluster_with(0).await);
        bucket.freeze_listings();
        let archive = bucket.archive();
        let backup = archive.start(&cluster, "");
        backup.prints("stored a snapshot").await;
        tokio::time::sleep(Duration::from_secs(2)).await;
        bucket.heal();
        let last = put(&cluster.client(0), "k", "v").await;
        stop(backup).await;
        assert_eq!(bucket.count(NEW_UPLOAD), 1);
        assert_eq!(archive.compare(&cluster, last).await, Ok(()));
    });
}

#[test]
fn a_permanent_failure_is_not_retried_and_names_its_remedy() {
    run(async {
        for (status, code, remedy) in [
            (403, "SignatureDoesNotMatch", "AWS_SECRET_ACCESS_KEY"),
            (403, "AccessDenied", "permission to list"),
            (403, "RequestTimeTooSkewed", "clock"),
            (400, "ExpiredToken", "AWS_SESSION_TOKEN"),
            (400, "AuthorizationHeaderMalformed", "AWS_REGION"),
            (301, "PermanentRedirect", "AWS_REGION"),
            (404, "NoSuchBucket", "create the bucket"),
        ] {
            let bucket = filled_bucket();
            bucket.inject(1, Fault::Reject(status, code), |it| it.is("GET", "/changes/"));
            let output = bucket.archive().check(1, LIST, remedy).await;
            assert!(!output.contains(SECRET) && !output.contains("role-token"), "{output}");
        }
        TestArchive::in_bucket(free_port(), SECRET).check(1, LIST, "check AWS_ENDPOINT_URL").await;
        let silent = Bucket::in_memory();
        silent.inject(ALWAYS, Fault::Silence, |_| true);
        archive_with(&silent, &[("AWS_TIMEOUT", "200ms")]).check(1, LIST, "no progress for 200ms").await;
    });
}

#[test]
fn a_store_that_ignores_the_condition_or_refuses_writes_fails_the_start() {
    run(async {
        let (bucket, cluster) = (Bucket::in_memory(), cluster_with(0).await);
        let line = format!("backup run ARCHIVE {}", endpoints(&cluster));
        for (status, code, exit_code, expected) in [
            (200, "", 2, "ignores If-None-Match"),
            (403, "AccessDenied", 1, "AccessDenied"),
            (501, "NotImplemented", 1, "must support If-None-Match"),
        ] {
            bucket.inject(ALWAYS, Fault::Reject(status, code), SEGMENT_WRITE);
            bucket.archive().check(exit_code, &line, expected).await;
            bucket.heal();
        }
    });
}

#[test]
fn a_bucket_that_requires_checksums_names_the_variable_that_adds_them() {
    run(async {
        let (bucket, cluster) = (Bucket::in_memory(), cluster_with(0).await);
        let lacks_checksum: Filter = |it| it.is("PUT", "") && it.header("x-amz-checksum-sha256").is_none();
        bucket.inject(ALWAYS, Fault::Reject(400, "InvalidRequest"), lacks_checksum);
        let line = format!("backup run ARCHIVE {}", endpoints(&cluster));
        bucket.archive().check(1, &line, "AWS_CHECKSUM_ALGORITHM=sha256").await;
        stop(archive_with(&bucket, &[("AWS_CHECKSUM_ALGORITHM", "sha256")]).start(&cluster, "")).await;
    });
}

#[test]
fn a_final_line_break_is_ignored_and_an_invalid_variable_is_named() {
    run(async {
        let bucket = filled_bucket();
        let mut archive = archive_with(&bucket, &[("AWS_REGION", "eu-central-1\r"), ("AWS_SESSION_TOKEN", "hunter2")]);
        archive.variables.iter_mut().for_each(|(_, value)| value.push('\n'));
        archive.check(0, LIST, "").await;
        for (name, value) in [
            ("AWS_SESSION_TOKEN", "hunter2\nhunter2"),
            ("AWS_ENDPOINT_URL_S3", "http://127.0.0.1:port"),
            ("AWS_TIMEOUT", "30"),
            ("AWS_CONNECT_TIMEOUT", "soon"),
            ("AWS_CA_BUNDLE", "absent.crt"),
            ("AWS_CA_BUNDLE", "/dev/null"),
            ("AWS_CHECKSUM_ALGORITHM", "md5"),
            ("AWS_SERVER_SIDE_ENCRYPTION", "true"),
        ] {
            assert!(!archive_with(&bucket, &[(name, value)]).check(2, LIST, name).await.contains("hunter2"));
        }
    });
}

#[test]
fn a_private_authority_is_trusted_through_the_variable_that_the_error_names() {
    run(async {
        let (bucket, certificates) = (filled_bucket(), Certificates::new());
        let settings = Settings { certificate: Certificate::Files(certificates.pair("server")), ..Settings::default() };
        let (tls, port) = (Tls::load(settings).expect("a certificate"), bucket.port);
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let url = format!("https://{}", listener.local_addr().expect("an address"));
        tokio::task::spawn_local(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let Ok(mut client) = tls.accept(stream, &[b"http/1.1"]).await else { continue };
                let mut server = TcpStream::connect(("127.0.0.1", port)).await.expect("the bucket");
                tokio::task::spawn_local(async move { tokio::io::copy_bidirectional(&mut client, &mut server).await });
            }
        });
        let (endpoint, file) = (("AWS_ENDPOINT_URL_S3", url.as_str()), certificates.file("ca.crt"));
        archive_with(&bucket, &[endpoint, ("AWS_CA_BUNDLE", &file.to_string_lossy())]).check(0, LIST, "").await;
        archive_with(&bucket, &[endpoint]).check(1, LIST, "set AWS_CA_BUNDLE").await;
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn an_upload_outlasts_failures_and_keeps_its_finished_parts() {
        run(async {
            let (bucket, cluster) = (Bucket::in_memory(), cluster_with(9).await);
            let second_part: Filter = |it| it.is("PUT", "partNumber=2&");
            bucket.inject(3, SLOW_DOWN, second_part);
            bucket.inject(1, Fault::Reject(400, "RequestTimeout"), second_part);
            let archive = bucket.archive();
            stop(archive.start(&cluster, "")).await;
            assert_eq!([NEW_UPLOAD, FIRST_PART, second_part].map(|filter| bucket.count(filter)), [1, 1, 5]);
            archive.check(0, "backup verify ARCHIVE", "intact").await;
        });
    }

    #[test]
    #[ignore = "slow"]
    fn no_segment_is_deleted_while_the_deletion_of_a_snapshot_fails() {
        run(async {
            let (bucket, cluster) = (Bucket::in_memory(), cluster_with(0).await);
            let snapshot_deletion: Filter = |it| it.is("DELETE", "/snapshots/");
            // The first snapshot needs the second segment.
            let segment_deletion: Filter = |it| it.is("DELETE", "/changes/000000000002");
            bucket.inject(2, SLOW_DOWN, snapshot_deletion);
            bucket.inject(ALWAYS, Fault::Reject(403, "AccessDenied"), snapshot_deletion);
            let archive = bucket.archive();
            let backup = archive.start(&cluster, "--snapshot-every=1s --retention=1s");
            backup.prints(RESTORABLE).await;
            for value in ["1", "2"] {
                archive.reaches(put(&cluster.client(0), "k", value).await).await;
            }
            backup.prints("AccessDenied").await;
            assert_eq!(bucket.count(segment_deletion), 0);
            bucket.heal();
            receives(&bucket, 1, segment_deletion).await;
        });
    }
}
