//! An S3 endpoint on loopback that slows and fails requests. It keeps the bucket `backups` in memory, or relays to a
//! real server. Each connection has its own thread and carries one request. Signatures are not checked.

use std::collections::BTreeMap;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, thread};

use parking_lot::Mutex;

use crate::support::archive::TestArchive;

/// The secret key of [`Bucket::archive`]. Every error response repeats it, so that tests can find leaks.
pub(crate) const SECRET: &str = "the-secret-key";
/// As the count of a fault: it never ends.
pub(crate) const ALWAYS: usize = usize::MAX;
/// Small, so that most listings have several pages.
const PAGE_KEYS: usize = 5;
/// The size of a page in S3, which applies to a bucket with old segments.
const REAL_PAGE_KEYS: usize = 1000;
const SEGMENT_PREFIX: &str = "a/b/changes/";
/// A slow transfer is divided into this many pieces.
const STEPS: usize = 100;

/// What happens to a request.
#[derive(Clone, Copy)]
pub(crate) enum Fault {
    /// It is not executed, and gets this status and error code.
    Reject(u16, &'static str),
    /// It is received, but neither executed nor responded to.
    Silence,
    /// It is executed, and the connection is closed instead of a response.
    LoseResponse,
    /// The connection is closed after this many bytes of the response's body.
    CutResponse(usize),
    /// Its body takes this long to arrive.
    SlowRequest(Duration),
    /// Its response takes this long to arrive.
    SlowResponse(Duration),
}

/// Selects the requests that a fault affects, or that are counted.
pub(crate) type Filter = fn(&Request) -> bool;

/// The head of a request.
#[derive(Clone)]
pub(crate) struct Request(Vec<String>);

/// The endpoint. It listens until the process of the test ends.
pub(crate) struct Bucket {
    pub(crate) port: u16,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    faults: Vec<(usize, Fault, Filter)>,
    requests: Vec<Request>,
    objects: BTreeMap<String, Vec<u8>>,
    /// The parts of unfinished uploads, by key and number.
    uploads: BTreeMap<String, BTreeMap<u32, Vec<u8>>>,
    /// While listings are frozen: the only keys that they show.
    listed: Option<Vec<String>>,
    old_segments: Range<u64>,
}

impl Bucket {
    pub(crate) fn in_memory() -> Self {
        Self::listen(None)
    }

    /// Relays to a server on loopback.
    pub(crate) fn relay_to(port: u16) -> Self {
        Self::listen(Some(port))
    }

    fn listen(upstream: Option<u16>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let bucket = Self { port: listener.local_addr().expect("an address").port(), state: Arc::default() };
        let state = Arc::clone(&bucket.state);
        thread::spawn(move || {
            for connection in listener.incoming() {
                let state = Arc::clone(&state);
                // An error closes the connection, which the client sees.
                thread::spawn(move || serve(&connection?, &state, upstream));
            }
        });
        bucket
    }

    pub(crate) fn archive(&self) -> TestArchive {
        TestArchive::in_bucket(self.port, SECRET)
    }

    /// Copies an archive from a directory into the memory, at the prefix of [`Self::archive`].
    pub(crate) fn load(&self, root: &Path) {
        for directory in ["changes", "snapshots"] {
            for entry in root.join(directory).read_dir().expect("an archive").map(|entry| entry.expect("an entry")) {
                let name = format!("{directory}/{}", entry.file_name().display());
                self.insert(&name, fs::read(entry.path()).expect("an object"));
            }
        }
    }

    /// Stores an object of the archive.
    pub(crate) fn insert(&self, name: &str, contents: Vec<u8>) {
        self.state.lock().objects.insert(format!("a/b/{name}"), contents);
    }

    /// Lists these segments before the stored ones. They exist only in listings, so millions need no memory.
    pub(crate) fn list_old_segments(&self, sequences: Range<u64>) {
        self.state.lock().old_segments = sequences;
    }

    /// Applies a fault to the next `count` requests that match, and that no earlier fault affects.
    pub(crate) fn inject(&self, count: usize, fault: Fault, filter: Filter) {
        self.state.lock().faults.push((count, fault, filter));
    }

    /// Ends all faults, and lists all objects again.
    pub(crate) fn heal(&self) {
        let mut state = self.state.lock();
        (state.faults, state.listed) = (Vec::new(), None);
    }

    /// Omits new objects from listings until [`Self::heal`]. They can still be read.
    pub(crate) fn freeze_listings(&self) {
        let mut state = self.state.lock();
        state.listed = Some(state.objects.keys().cloned().collect());
    }

    /// The number of matching requests so far, including those that failed.
    pub(crate) fn count(&self, filter: Filter) -> usize {
        self.targets(filter).len()
    }

    /// Their paths and queries.
    pub(crate) fn targets(&self, filter: Filter) -> Vec<String> {
        self.state.lock().requests.iter().filter(|request| filter(request)).map(|it| it.word(1).to_owned()).collect()
    }
}

impl Request {
    /// Whether it has this method, and its path or query contains `text`.
    pub(crate) fn is(&self, method: &str, text: &str) -> bool {
        self.word(0) == method && self.word(1).contains(text)
    }

    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.0.iter().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    }

    fn parameter(&self, name: &str) -> Option<String> {
        let value = self.word(1).split(['?', '&']).find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='));
        value.map(|value| value.replace("%2F", "/"))
    }

    fn word(&self, index: usize) -> &str {
        self.0.first().and_then(|line| line.split(' ').nth(index)).unwrap_or_default()
    }
}

fn serve(mut connection: &TcpStream, state: &Mutex<State>, upstream: Option<u16>) -> io::Result<()> {
    let mut reader = BufReader::new(connection);
    let request = Request((&mut reader).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect());
    let fault = state.lock().admit(&request);
    let length = request.header("content-length").map_or(0, |text| text.parse().expect("a length"));
    let mut body = vec![0; length];
    for piece in body.chunks_mut(length / STEPS + 1) {
        reader.read_exact(piece)?;
        if let Some(Fault::SlowRequest(duration)) = fault {
            thread::sleep(duration.mul_f64(piece.len() as f64 / length as f64));
        }
    }
    let mut response = match (fault, upstream) {
        (Some(Fault::Silence), _) => return reader.read_to_end(&mut body).map(drop),
        (Some(Fault::Reject(status, code)), _) => error(status, code),
        (_, Some(port)) => forward(port, &request, &body)?,
        (_, None) => state.lock().execute(&request, body),
    };
    let head_bytes = response.windows(4).position(|bytes| bytes == b"\r\n\r\n").map_or(0, |at| at + 4);
    if request.is("HEAD", "") {
        response.truncate(head_bytes);
    }
    match fault {
        Some(Fault::LoseResponse) => Ok(()),
        Some(Fault::CutResponse(bytes)) => connection.write_all(&response[..response.len().min(head_bytes + bytes)]),
        Some(Fault::SlowResponse(duration)) => response.chunks(response.len() / STEPS + 1).try_for_each(|piece| {
            thread::sleep(duration.mul_f64(piece.len() as f64 / response.len() as f64));
            connection.write_all(piece)
        }),
        _ => connection.write_all(&response),
    }
}

fn forward(port: u16, request: &Request, body: &[u8]) -> io::Result<Vec<u8>> {
    let (mut server, mut response) = (TcpStream::connect(("127.0.0.1", port))?, Vec::new());
    server.write_all(&[request.0.join("\r\n").as_bytes(), b"\r\nconnection: close\r\n\r\n", body].concat())?;
    server.read_to_end(&mut response).map(|_| response)
}

impl State {
    fn admit(&mut self, request: &Request) -> Option<Fault> {
        self.requests.push(request.clone());
        let (count, fault, _) = self.faults.iter_mut().find(|(count, _, filter)| *count > 0 && filter(request))?;
        *count -= 1;
        Some(*fault)
    }

    fn execute(&mut self, request: &Request, body: Vec<u8>) -> Vec<u8> {
        let Some(path) = request.word(1).split('?').next().and_then(|path| path.strip_prefix("/backups")) else {
            return error(404, "NoSuchBucket");
        };
        let key = path.trim_start_matches('/').to_owned();
        match (request.word(0), request.parameter("uploadId").is_some()) {
            ("GET", _) if key.is_empty() => return self.list(request),
            ("GET" | "HEAD", _) => return self.read(&key, request),
            ("PUT", false) if request.header("if-none-match").is_some() && self.objects.contains_key(&key) => {
                return error(412, "PreconditionFailed");
            }
            ("PUT", false) => drop(self.objects.insert(key, body)),
            ("DELETE", false) => drop(self.objects.remove(&key)),
            ("POST", false) if !key.is_empty() => drop(self.uploads.insert(key, BTreeMap::new())),
            (_, true) if !self.uploads.contains_key(&key) => return error(404, "NoSuchUpload"),
            ("PUT", true) => {
                let number = request.parameter("partNumber").and_then(|text| text.parse().ok()).expect("a number");
                self.uploads.entry(key).or_default().insert(number, body);
            }
            ("POST", true) => {
                let parts: Vec<_> = self.uploads.remove(&key).unwrap_or_default().into_values().collect();
                self.objects.insert(key, parts.concat());
            }
            ("DELETE", true) => drop(self.uploads.remove(&key)),
            _ => return error(501, "NotImplemented"),
        }
        response(200, "", b"<Result><UploadId>1</UploadId><ETag>1</ETag></Result>")
    }

    fn read(&self, key: &str, request: &Request) -> Vec<u8> {
        let Some(object) = self.objects.get(key) else { return error(404, "NoSuchKey") };
        let range = request.header("range").and_then(|range| range.strip_prefix("bytes=")?.split_once('-'));
        let Some((first, last)) = range else { return response(200, "", object) };
        let (first, last) = (first.parse().expect("an offset"), last.parse().unwrap_or(object.len() - 1));
        response(206, &format!("Content-Range: bytes {first}-{last}/{}\r\n", object.len()), &object[first..=last])
    }

    fn list(&self, request: &Request) -> Vec<u8> {
        let prefix = request.parameter("prefix").unwrap_or_default();
        let after = request.parameter("start-after").unwrap_or_default();
        let from = request.parameter("continuation-token").unwrap_or_else(|| after.clone());
        let first: u64 = from.strip_prefix(SEGMENT_PREFIX).map_or(0, |number| number.parse().expect("a segment"));
        let old =
            if prefix == SEGMENT_PREFIX { first.max(self.old_segments.start)..self.old_segments.end } else { 0..0 };
        let old = old.map(|sequence| (format!("{SEGMENT_PREFIX}{sequence:012}"), 1));
        let stored = self.objects.range(from..).map(|(key, object)| (key.clone(), object.len()));
        let is_listed = |key: &String| self.listed.as_ref().is_none_or(|listed| listed.contains(key));
        let mut objects =
            old.chain(stored).filter(|(key, _)| key.starts_with(&prefix) && *key > after && is_listed(key));
        let (mut xml, time) = (String::new(), "<LastModified>2027-01-01T00:00:00Z</LastModified>");
        let page_keys = if self.old_segments.is_empty() { PAGE_KEYS } else { REAL_PAGE_KEYS };
        for (key, bytes) in objects.by_ref().take(page_keys) {
            xml += &format!("<Contents><Key>{key}</Key><Size>{bytes}</Size>{time}</Contents>");
        }
        xml.extend(objects.next().map(|(key, _)| format!("<NextContinuationToken>{key}</NextContinuationToken>")));
        response(200, "", format!("<ListBucketResult>{xml}</ListBucketResult>").as_bytes())
    }
}

fn error(status: u16, code: &str) -> Vec<u8> {
    let body = format!("<Error><Code>{code}</Code><Message>not\n{SECRET}</Message><Token>role-token</Token></Error>");
    response(status, "", body.as_bytes())
}

fn response(status: u16, headers: &str, body: &[u8]) -> Vec<u8> {
    let headers = format!("{headers}ETag: \"1\"\r\nConnection: close\r\nContent-Length: {}", body.len());
    [format!("HTTP/1.1 {status} Status\r\n{headers}\r\n\r\n").as_bytes(), body].concat()
}
