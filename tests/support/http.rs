//! Plain HTTP requests on a blocking connection.

use std::io::{BufRead as _, BufReader, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

/// A put of the key `a`.
pub(crate) const PUT: (&str, &str) = ("POST /v3/kv/put", r#"{"key": "YQ==", "value": "MQ=="}"#);
pub(crate) const HEALTH: (&str, &str) = ("GET /health", "");

/// Status code and body of a GET.
pub(crate) fn get(port: u16, path: &str) -> std::io::Result<(u16, String)> {
    let mut stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.set_read_timeout(Some(Duration::from_secs(15)))?;
    write!(stream, "GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    let code = response.split(' ').nth(1).and_then(|code| code.parse().ok()).unwrap_or(0);
    let body = response.split_once("\r\n\r\n").map_or("", |(_, body)| body);
    Ok((code, body.to_owned()))
}

/// An HTTP response.
#[derive(Debug)]
pub(crate) struct Reply {
    pub(crate) status: u16,
    headers: Vec<(String, String)>,
    pub(crate) body: String,
}

impl Reply {
    /// The values of a header, joined by commas.
    pub(crate) fn header(&self, name: &str) -> String {
        let values = self.headers.iter().filter(|(found, _)| found.eq_ignore_ascii_case(name));
        values.map(|(_, value)| value.as_str()).collect::<Vec<_>>().join(", ")
    }
}

/// Sends one HTTP/1.1 request. The body of the response is read only if it has a `Content-Length`.
pub(crate) fn exchange(mut stream: impl Read + Write, (line, body): (&str, &str), headers: &[&str]) -> Reply {
    let request =
        format!("{line} HTTP/1.1\r\n{}\r\nContent-Length: {}\r\n\r\n{body}", headers.join("\r\n"), body.len());
    stream.write_all(request.as_bytes()).expect("a request");
    let mut stream = BufReader::new(stream);
    let mut lines = (&mut stream).lines().map(|line| line.expect("a response")).take_while(|line| !line.is_empty());
    let status = lines.next().and_then(|line| line.split(' ').nth(1)?.parse().ok()).expect("a status line");
    let header = |line: String| line.split_once(": ").map(|(name, value)| (name.to_owned(), value.to_owned()));
    let mut reply = Reply { status, headers: lines.filter_map(header).collect(), body: String::new() };
    let length = reply.header("content-length").parse().unwrap_or(0);
    stream.take(length).read_to_string(&mut reply.body).expect("a body");
    reply
}
