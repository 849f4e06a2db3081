//! What browsers may do on the client port (CORS, the host whitelist, DNS rebinding), and which URLs serve the gateway.

use std::net::TcpStream;

use crate::support::client::Client;
use crate::support::cluster::Cluster;
use crate::support::environment::is_reference;
use crate::support::http::{HEALTH, PUT, Reply, exchange};
use crate::support::ports::free_port;
use crate::support::scenario::{TIMEOUT, run, run_also_on_etcd};

/// The same as a gRPC message, which a page can send as plain text without a preflight.
const GRPC_PUT: (&str, &str) = ("POST /etcdserverpb.KV/Put", "\0\0\0\0\x03\x0a\x01a");
const PREFLIGHT: (&str, &str) = ("OPTIONS /v3/kv/put", "");
const WATCH: (&str, &str) = ("GET /v3/watch", "");
const UPGRADE: &str = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
                       Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==";

fn send(port: u16, request: (&str, &str), headers: &[&str]) -> Reply {
    let stream = TcpStream::connect(("127.0.0.1", port)).expect("a connection");
    stream.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    exchange(stream, request, headers)
}

#[test]
fn by_default_pages_are_refused_and_other_clients_may_use_any_host_name() {
    run(async {
        // The wildcard is etcd's default, so it must not lift the protection.
        let cluster = Cluster::start_with(1, &["--host-whitelist=*"]).await;
        let port = cluster.nodes[0].client_port;
        let own = format!("Host: 127.0.0.1:{port}");
        let rebound = format!("Host: page.example:{port}\r\nOrigin: http://page.example:{port}");
        for (headers, status, advice) in [
            (format!("{own}\r\nOrigin: https://page.example"), 403, "--cors"),
            (format!("{own}\r\nOrigin: http://127.0.0.1:1"), 403, "--cors"),
            (format!("{own}\r\nOrigin: null"), 403, "--cors"),
            (rebound, 421, "--host-whitelist"),
        ] {
            let replies = [PUT, GRPC_PUT, PREFLIGHT, HEALTH].map(|request| send(port, request, &[&headers]));
            for reply in replies.iter().chain([&send(port, WATCH, &[&headers, UPGRADE])]) {
                assert!(reply.status == status && reply.body.contains(advice), "{headers}: {reply:?}");
                assert_eq!(reply.header("access-control-allow-origin"), "");
            }
        }
        let revision =
            async || cluster.client(0).put("b", "1").await.expect("a put").header.expect("a header").revision;
        let before = revision().await;
        assert_eq!(cluster.output(0).matches("the origin 'null' is not allowed").count(), 1, "one warning a minute");

        let as_websocket_library = format!("Host: localhost:{port}\r\nOrigin: http://localhost:{port}");
        for headers in ["Host: any.example", &as_websocket_library] {
            assert_eq!([PUT, HEALTH].map(|request| send(port, request, &[headers]).status), [200, 200], "{headers}");
            assert_eq!(send(port, WATCH, &[headers, UPGRADE]).status, 101, "{headers}");
        }
        assert_eq!((before, revision().await), (2, 5), "only the accepted puts were applied");
    });
}

/// Runs against etcd as well.
#[test]
fn listed_origins_get_cors_headers_and_unlisted_hosts_are_misdirected() {
    run_also_on_etcd(async {
        let flags = ["--cors=http://app.example:8080,https://app.example:443", "--host-whitelist=db.example,::1"];
        let cluster = Cluster::start_with(1, &flags).await;
        let port = cluster.nodes[0].client_port;
        let page = "Host: db.example:2379\r\nOrigin: http://app.example:8080";
        for request in [PREFLIGHT, PUT, HEALTH] {
            let reply = send(port, request, &[page]);
            assert_eq!((reply.status, &*reply.header("access-control-allow-origin")), (200, "http://app.example:8080"));
            assert_eq!(reply.header("access-control-allow-methods"), "POST, GET, OPTIONS, PUT, DELETE");
            assert_eq!(reply.header("access-control-allow-headers"), "accept, content-type, authorization");
            assert_eq!(send(port, request, &["Host: [::1]:2379"]).status, 200);
            assert_eq!(send(port, request, &["Host: 127.0.0.1:2379"]).status, 421);
        }
        assert_eq!(send(port, WATCH, &[page, UPGRADE]).status, 101);
        assert_eq!(send(port, WATCH, &["Host: other.example", UPGRADE]).status, 421);
        let foreign = send(port, PREFLIGHT, &["Host: db.example", "Origin: http://app.example:8081"]);
        assert_eq!(foreign.header("access-control-allow-origin"), "");
        cluster.client(0).put("a", "2").await.expect("the whitelist does not apply to gRPC");
        if !is_reference() {
            let preflight =
                ["Host: db.example", "Origin: https://app.example", "Access-Control-Request-Headers: sinew-ack"];
            let reply = send(port, PREFLIGHT, &preflight);
            assert!(reply.header("access-control-allow-headers").ends_with(", sinew-ack"), "{reply:?}");
            assert_eq!(reply.header("vary"), "Origin");
        }
    });
}

#[test]
fn the_gateway_can_be_moved_to_its_own_urls_or_disabled() {
    run(async {
        let (http, metrics) = (free_port(), free_port());
        let flags = [
            format!("--listen-client-http-urls=http://127.0.0.1:{http}"),
            format!("--listen-metrics-urls=http://127.0.0.1:{metrics}"),
        ];
        let mut cluster = Cluster::start_with(1, &[&flags[0], &flags[1]]).await;
        let ports = [cluster.nodes[0].client_port, http, metrics];
        let statuses = |request| ports.map(|port| send(port, request, &["Host: any.example"]).status);
        assert_eq!((statuses(PUT), statuses(HEALTH)), ([404, 200, 404], [200; 3]));
        assert!(send(ports[0], PUT, &["Host: a"]).body.contains("--listen-client-http-urls"));
        assert_eq!(send(http, PUT, &["Host: a", "Origin: http://page.example"]).status, 403);
        assert_eq!(send(http, GRPC_PUT, &["Host: a"]).status, 404);
        let refused = Client::new(&format!("127.0.0.1:{http}")).put("a", "1").await.expect_err("no gRPC here");
        assert!(refused.message().contains("--listen-client-urls"), "{refused:?}");

        cluster.kill(0);
        cluster.nodes[0].wrapper = ["env", "ETCD_ENABLE_GRPC_GATEWAY=false", "SINEW_CORS=*"].map(str::to_owned).into();
        cluster.restart(0);
        cluster.wait_ready().await;
        assert_eq!((statuses(PUT), statuses(HEALTH)), ([404; 3], [200; 3]));
        let reply = send(ports[0], WATCH, &["Host: a", "Origin: http://page.example", UPGRADE]);
        assert!(reply.status == 404 && reply.body.contains("--enable-grpc-gateway"), "{reply:?}");
        assert_eq!(reply.header("access-control-allow-origin"), "*");
    });
}
