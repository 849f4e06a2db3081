//! The HTTP client of all tasks, for servers on loopback ports.
//!
//! It speaks HTTP/1.0, which rules out chunked encoding: a server closes the connection after a body of unknown length.
//!
//! Invariant: a request is sent once. No code here visits each byte of a body, because this program is not optimized
//! and its benchmarks transfer gigabytes.

use std::io::{self, BufRead as _, BufReader, ErrorKind, Lines, Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

const JSON: &str = "Content-Type: application/json\r\n";

/// The body of a successful GET, on a connection of its own.
///
/// # Errors
/// As for [`Connection::send`].
pub fn get(port: u16, path: &str) -> Result<String, String> {
    send(port, "GET", path, "", Duration::from_secs(5))
}

/// Like [`Connection::send`], on a connection of its own.
///
/// # Errors
/// As for that function.
pub fn send(port: u16, method: &str, path: &str, body: &str, timeout: Duration) -> Result<String, String> {
    Connection::new(port, timeout).send(method, path, body)
}

/// A persistent connection, which is opened again if the server has closed it after a response.
#[derive(Debug)]
pub struct Connection {
    port: u16,
    timeout: Duration,
    stream: Option<BufReader<TcpStream>>,
}

/// A response whose body has not been read.
struct Response {
    status: u16,
    length: Option<usize>,
    is_persistent: bool,
    stream: BufReader<TcpStream>,
}

impl Connection {
    /// Connects with the first request. The timeout applies to each read and write.
    #[must_use]
    pub const fn new(port: u16, timeout: Duration) -> Self {
        Self { port, timeout, stream: None }
    }

    /// Sends JSON, and returns the body of the response.
    ///
    /// # Errors
    /// The exchange fails, or the status is not a success.
    pub fn send(&mut self, method: &str, path: &str, body: &str) -> Result<String, String> {
        let result = match self.exchange(method, path, JSON, body.as_bytes()) {
            Ok((200..300, body)) => String::from_utf8(body).map_err(|cause| cause.to_string()),
            Ok((status, body)) => Err(format!("status {status}: {}", String::from_utf8_lossy(&body))),
            Err(cause) => Err(cause.to_string()),
        };
        result.map_err(|cause| format!("{method} {path} on port {}: {cause}", self.port))
    }

    /// Returns the status and the body of the response. Each of the `headers` must end with CRLF.
    ///
    /// # Errors
    /// The connection fails, times out or ends early.
    pub fn exchange(&mut self, method: &str, path: &str, headers: &str, body: &[u8]) -> io::Result<(u16, Vec<u8>)> {
        let Response { status, length, is_persistent, mut stream } = self.request(method, path, headers, body)?;
        let mut body = vec![0; length.unwrap_or(0)];
        if length.is_some() {
            stream.read_exact(&mut body)?;
        } else {
            stream.read_to_end(&mut body)?;
        }
        self.stream = is_persistent.then_some(stream);
        Ok((status, body))
    }

    /// Posts JSON, and returns the lines of a response that does not end.
    ///
    /// # Errors
    /// As for [`Self::send`].
    pub fn stream(mut self, path: &str, body: &str) -> Result<Lines<BufReader<TcpStream>>, String> {
        match self.request("POST", path, JSON, body.as_bytes()) {
            Ok(Response { status: 200, stream, .. }) => Ok(stream.lines()),
            Ok(Response { status, .. }) => Err(format!("POST {path} on port {}: status {status}", self.port)),
            Err(cause) => Err(format!("POST {path} on port {}: {cause}", self.port)),
        }
    }

    fn request(&mut self, method: &str, path: &str, headers: &str, body: &[u8]) -> io::Result<Response> {
        let mut stream = match self.stream.take() {
            Some(stream) => stream,
            None => self.connect()?,
        };
        let head = format!(
            "{method} {path} HTTP/1.0\r\nHost: localhost\r\nConnection: keep-alive\r\n{headers}Content-Length: {}\r\n\r\n",
            body.len()
        );
        stream.get_mut().write_all(&[head.as_bytes(), body].concat())?;

        let mut lines = stream.by_ref().lines();
        let status_line = lines.next().ok_or(ErrorKind::UnexpectedEof)??;
        let status = status_line.split(' ').nth(1).and_then(|code| code.parse().ok()).ok_or(ErrorKind::InvalidData)?;
        let mut length = None;
        let mut is_persistent = false;
        for line in lines {
            let line = line?.to_ascii_lowercase();
            if line.is_empty() {
                break;
            }
            if let Some(value) = line.strip_prefix("content-length: ") {
                length = value.parse().ok();
            }
            is_persistent |= line == "connection: keep-alive";
        }
        Ok(Response { status, length, is_persistent, stream })
    }

    fn connect(&self) -> io::Result<BufReader<TcpStream>> {
        let stream = TcpStream::connect(("127.0.0.1", self.port))?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(self.timeout))?;
        stream.set_write_timeout(Some(self.timeout))?;
        Ok(BufReader::new(stream))
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    /// Serves one connection for each list of responses.
    fn serve(connections: &'static [&[&str]]) -> u16 {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let port = listener.local_addr().expect("an address").port();
        std::thread::spawn(move || {
            for responses in connections {
                let mut stream = BufReader::new(listener.accept().expect("a connection").0);
                for response in *responses {
                    stream.by_ref().lines().map_while(Result::ok).find(String::is_empty).expect("a request");
                    stream.get_mut().write_all(response.as_bytes()).expect("sent");
                }
            }
        });
        port
    }

    #[test]
    fn a_connection_is_reused_until_a_body_has_no_length() {
        let port = serve(&[
            &[
                "HTTP/1.0 200 OK\r\nconnection: keep-alive\r\nContent-Length: 3\r\n\r\none",
                "HTTP/1.0 200 OK\r\n\r\ntwo",
            ],
            &["HTTP/1.0 503 Service Unavailable\r\ncontent-length: 4\r\n\r\nbusy"],
        ]);
        let mut connection = Connection::new(port, Duration::from_secs(60));
        assert_eq!(connection.send("GET", "/", "").as_deref(), Ok("one"));
        assert_eq!(connection.send("GET", "/", "").as_deref(), Ok("two"));
        assert!(connection.send("GET", "/", "").is_err_and(|error| error.ends_with("status 503: busy")));
    }
}
