//! Requests with JSON over HTTP/1.1, to the gateway and to the console.

use base64::prelude::{BASE64_STANDARD, Engine};
use http_body_util::BodyExt;
use hyper::Request;
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;

use crate::{Fallible, Session, Step, check, key};

/// Posts `body` to `path`, with `$key`, `$end`, `$prefix`, `$value` and `$next`, the revision after the mark, replaced.
/// The response must contain `expect` that many `times`. With `stream`, the request ends as soon as it does.
pub(crate) async fn post(session: &Session, step: &Step) -> Fallible {
    let client = Client::builder(TokioExecutor::new()).build_http::<String>();
    step.repeat(async |nth| {
        let end = key(step.position(nth) + step.number("span", 1));
        let mut body = step.text("body").replace("$next", &(session.marked + 1).to_string());
        for (name, bytes) in [
            ("$key", step.key(nth).into()),
            ("$end", end.into()),
            ("$prefix", "bench/".into()),
            ("$value", step.value()),
        ] {
            body = body.replace(name, &format!("\"{}\"", BASE64_STANDARD.encode::<Vec<u8>>(bytes)));
        }
        let url = format!("http://{}{}", session.endpoints[nth % session.endpoints.len()], step.text("path"));
        let mut response =
            client.request(Request::post(url).header("content-type", "application/json").body(body)?).await?;
        let is_complete = |text: &str| text.matches(step.text("expect")).count() >= step.number("times", 1);
        let mut text = String::new();
        while !(step.has("stream") && text.ends_with('\n') && is_complete(&text))
            && let Some(frame) = response.frame().await
        {
            text.push_str(&String::from_utf8_lossy(&frame?.into_data().unwrap_or_default()));
        }
        check(response.status().is_success() && is_complete(&text), &format!("{} in {text:.200}", step.text("expect")))
    })
    .await
}
