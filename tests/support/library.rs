//! Clients of the Rust library, and a relay that loses one commit of theirs.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use sinew_client::{Client, Error, ErrorKind};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use crate::support::scenario::{TIMEOUT, eventually};

pub(crate) async fn connect(endpoints: &[String]) -> Client {
    Client::builder(endpoints)
        .spread(false)
        .connect_timeout(TIMEOUT)
        .timeout(TIMEOUT)
        .connect()
        .await
        .expect("a connection")
}

pub(crate) fn kind<T>(result: Result<T, Error>) -> Option<ErrorKind> {
    result.err().map(|error| error.kind())
}

/// Writes a key in a transaction.
pub(crate) async fn write(db: &Client, key: &str, value: &str) -> Result<(), Error> {
    db.transact(async |tx| {
        tx.put(key, value);
        Ok(())
    })
    .await
}

/// Waits until exactly `count` keys have this prefix.
pub(crate) async fn has_keys(db: &Client, prefix: &str, count: usize) {
    eventually(prefix, || async {
        let pairs = db.list(prefix).await.map_err(|error| error.to_string())?;
        if pairs.len() == count { Ok(()) } else { Err(format!("{pairs:?}")) }
    })
    .await;
}

/// What a relay loses.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Loss {
    Request,
    Response,
}

/// Starts a relay to `upstream`, and returns its address. It closes the connection of the first request that contains
/// `key`, before or after the key is written, and that of the first query for an outcome.
pub(crate) async fn lossy_relay(upstream: &str, key: &'static str, loss: Loss) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address").to_string();
    let relay = Arc::new(Relay { upstream: upstream.to_owned(), key, loss, has_lost: Default::default() });
    tokio::task::spawn_local(async move {
        loop {
            tokio::task::spawn_local(Arc::clone(&relay).serve(listener.accept().await.expect("a connection").0));
        }
    });
    address
}

struct Relay {
    upstream: String,
    key: &'static str,
    loss: Loss,
    /// For the write, and for the query.
    has_lost: [AtomicBool; 2],
}

impl Relay {
    async fn serve(self: Arc<Self>, mut client: TcpStream) -> std::io::Result<()> {
        let mut server = TcpStream::connect(&self.upstream).await?;
        let ((mut requests, mut to_client), (mut responses, mut to_server)) = (client.split(), server.split());
        let mut received = Vec::with_capacity(1 << 16);
        let until_loss = async {
            while requests.read_buf(&mut received).await? > 0 {
                let text = String::from_utf8_lossy(&received);
                for (marker, has_lost) in [self.key, "not done"].into_iter().zip(&self.has_lost) {
                    if text.contains(marker) && !has_lost.swap(true, Ordering::Relaxed) {
                        return Ok(marker == self.key && self.loss == Loss::Response);
                    }
                }
                to_server.write_all(&received).await?;
                received.clear();
            }
            Ok::<_, std::io::Error>(false)
        };
        let is_delivered = tokio::select! {
            is_delivered = until_loss => is_delivered?,
            copied = tokio::io::copy(&mut responses, &mut to_client) => return copied.map(drop),
        };
        if is_delivered {
            to_server.write_all(&received).await?;
            let db = connect(std::slice::from_ref(&self.upstream)).await;
            tokio::select! {
                () = has_keys(&db, self.key, 1) => {}
                copied = tokio::io::copy(&mut requests, &mut to_server) => return copied.map(drop),
            }
        }
        Ok(())
    }
}
