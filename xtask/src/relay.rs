//! TCP relays that delay the traffic between the nodes of a local cluster, whatever its protocol.
//!
//! Invariant: bytes are forwarded unchanged and in order. A relay reads ahead while it waits, so the delay does not
//! limit the bandwidth. Opening a connection takes no time.

use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::sync_channel;
use std::thread;
use std::time::{Duration, Instant};

const READ_BYTES: usize = 64 * 1024;
/// The reads that may be in flight in one direction of a connection.
const READS_MAX: usize = 1024;

/// The relays of one cluster. They listen until the process ends.
#[derive(Clone, Debug, Default)]
pub struct Relays {
    round_trip_us: Arc<AtomicU64>,
    bytes: Arc<AtomicU64>,
}

impl Relays {
    /// Forwards the connections to `port` to the port `target`.
    pub(crate) fn add(&self, port: u16, target: u16) -> Result<(), String> {
        let listener = TcpListener::bind(("127.0.0.1", port)).map_err(|cause| format!("port {port}: {cause}"))?;
        let relays = self.clone();
        thread::spawn(move || {
            for stream in listener.incoming() {
                // The target may not have started yet. Its peer sees a closed connection, and retries.
                let _ = stream.and_then(|stream| relays.connect(stream, target));
            }
        });
        Ok(())
    }

    /// Delays each direction by half of this from now on.
    pub fn set_round_trip(&self, time: Duration) {
        self.round_trip_us.store(time.as_micros() as u64, Ordering::Relaxed);
    }

    /// What has been forwarded in both directions.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    fn connect(&self, source: TcpStream, target: u16) -> io::Result<()> {
        let target = TcpStream::connect(("127.0.0.1", target))?;
        source.set_nodelay(true)?;
        target.set_nodelay(true)?;
        let source = Arc::new(source);
        let target = Arc::new(target);
        self.forward(Arc::clone(&source), Arc::clone(&target));
        self.forward(target, source);
        Ok(())
    }

    /// Starts the threads of one direction. Any error ends the connection, which the nodes notice.
    fn forward(&self, from: Arc<TcpStream>, to: Arc<TcpStream>) {
        let (sender, receiver) = sync_channel(READS_MAX);
        let relays = self.clone();
        thread::spawn(move || {
            let mut buffer = vec![0; READ_BYTES];
            while let Ok(length @ 1..) = (&*from).read(&mut buffer) {
                relays.bytes.fetch_add(length as u64, Ordering::Relaxed);
                let delay = Duration::from_micros(relays.round_trip_us.load(Ordering::Relaxed) / 2);
                if sender.send((Instant::now() + delay, buffer[..length].to_vec())).is_err() {
                    break;
                }
            }
        });
        thread::spawn(move || -> io::Result<()> {
            for (due, bytes) in receiver {
                thread::sleep(due.saturating_duration_since(Instant::now()));
                (&*to).write_all(&bytes)?;
            }
            to.shutdown(Shutdown::Write)
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::free_ports;

    #[test]
    fn an_echo_takes_at_least_a_round_trip_and_is_counted() {
        const ROUND_TRIP: Duration = Duration::from_millis(60);
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = free_ports(1).unwrap()[0];
        let relays = Relays::default();
        relays.add(port, server.local_addr().unwrap().port()).unwrap();
        relays.set_round_trip(ROUND_TRIP);
        thread::spawn(move || {
            let (stream, _) = server.accept().unwrap();
            io::copy(&mut &stream, &mut &stream).unwrap()
        });
        let start = Instant::now();
        let mut client = TcpStream::connect(("127.0.0.1", port)).unwrap();
        client.write_all(b"hello").unwrap();
        client.shutdown(Shutdown::Write).unwrap();
        assert_eq!(io::read_to_string(client).unwrap(), "hello");
        assert!(start.elapsed() >= ROUND_TRIP);
        assert_eq!(relays.bytes(), 10);
    }
}
