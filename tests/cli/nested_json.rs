//! JSON from outside cannot overflow the stack, even if it hides its depth in strings (RUSTSEC-2026-0650).

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use serde_json::json;
use tonic::Code;

use crate::support::auth::{Admin, Session, with};
use crate::support::client::get_request;
use crate::support::cluster::{Cluster, serve};
use crate::support::files::{file, path};
use crate::support::jobs;
use crate::support::scenario::run;

/// Layers of arrays, each just below the limit on nesting, and each in a string of the layer around it. Before release
/// 1.0.158, `serde_json` parses the string under this key with a fresh limit.
fn nested() -> String {
    const LAYERS: usize = 120;
    const DEPTH: usize = 125;
    let (open, close) = ("[".repeat(DEPTH), "]".repeat(DEPTH));
    let mut json = "0".to_owned();
    for _ in 0..LAYERS {
        // With the short escapes, each layer would double the length.
        let string = json.replace('\\', r"\u005c").replace('"', r"\u0022");
        json = format!(r#"{open}{{"$serde_json::private::RawValue":"{string}"}}{close}"#);
    }
    json
}

#[test]
fn a_member_refuses_a_nested_token_and_continues() {
    run(async {
        let key = file([b'1'; 32]);
        let jwt = format!("jwt,sign-method=HS256,priv-key={}", path(&key));
        let cluster = Cluster::start_with(1, &["--bcrypt-cost=4", "--auth-token", &jwt]).await;
        let client = cluster.client(0);
        client.put("a", "1").await.expect("a put");
        Admin::new(client.channel()).enable().await;
        let (nested, header) = (BASE64.encode(nested()), BASE64.encode(r#"{"alg":"HS256"}"#));
        for token in [format!("{nested}.e30.AAAA"), format!("{header}.{nested}.AAAA")] {
            let refusal = client.kv().range(with(&token, get_request("a"))).await.expect_err("an invalid token");
            assert_eq!(refusal.code(), Code::Unauthenticated, "{refusal}");
        }
        assert!(Session::new(client, "root").await.sees("a").await);
    });
}

#[test]
fn job_submit_names_a_nested_line() {
    run(async {
        let cluster = Cluster::start(1).await;
        for field in ["key", "target", "priority", "unknown"] {
            let tasks = file(format!("1\n{{\"payload\": 2, \"{field}\": {}}}\n", nested()));
            let output = jobs::refused(&cluster, &["submit", "a", "-f", path(&tasks)]);
            assert!(output.contains("line 2: "), "{field}: {output}");
        }
    });
}

#[test]
fn serve_refuses_nested_settings_for_log_rotation() {
    let cluster = Cluster::prepare(1, &[]);
    let mut settings = json!({
        "enable-log-rotation": true,
        "log-rotation-config-json": format!("{{\"maxsize\": {}}}", nested()),
    });
    // The value is too long for a command line.
    for pair in cluster.nodes[0].flags.as_chunks::<2>().0 {
        settings[pair[0].trim_start_matches('-')] = json!(pair[1]);
    }
    let settings = file(settings.to_string());
    serve().args(["--config-file", path(&settings)]).fails(2, "log-rotation-config-json");
}
