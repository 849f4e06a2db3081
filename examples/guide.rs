//! The Rust code of docs/clients.md. Run it only against an empty test cluster: it compacts the history.
//!
//! usage: guide HOST:PORT,...

use std::collections::BTreeMap;
use std::time::Duration;

use etcd_client::{
    Client, Compare, CompareOp, ConnectOptions, DeleteOptions, EventType, GetOptions, PutOptions, Txn, TxnOp,
    WatchOptions,
};

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

async fn connect(endpoints: &[&str]) -> Result<Client> {
    let options = ConnectOptions::new().with_timeout(Duration::from_secs(30)).with_require_leader(true);
    Ok(Client::connect(endpoints, Some(options)).await?)
}

async fn keys(client: &mut Client) -> Result {
    client.put("app/greeting", "hello", None).await?;
    for kv in client.get("app/", Some(GetOptions::new().with_prefix())).await?.kvs() {
        println!("{} = {}", kv.key_str()?, kv.value_str()?);
    }
    client.delete("app/greeting", None).await?;
    Ok(())
}

async fn update(client: &mut Client, key: &str, change: impl AsyncFn(&[u8]) -> Result<Vec<u8>>) -> Result {
    loop {
        let found = client.get(key, None).await?;
        let (value, revision) = found.kvs().first().map(|kv| (kv.value(), kv.mod_revision())).unwrap_or_default();
        let unchanged = Compare::mod_revision(key, CompareOp::Equal, revision);
        let put = TxnOp::put(key, change(value).await?, None);
        if client.txn(Txn::new().when([unchanged]).and_then([put])).await?.succeeded() {
            return Ok(());
        }
    }
}

#[derive(Default)]
struct Mirror {
    values: BTreeMap<Vec<u8>, Vec<u8>>,
    revision: i64, // 0 until the keys are listed
}

impl Mirror {
    async fn follow(&mut self, client: &mut Client, prefix: &str, done: impl Fn(&Self) -> bool) -> Result {
        if self.revision == 0 {
            let listed = client.get(prefix, Some(GetOptions::new().with_prefix())).await?;
            self.values = listed.kvs().iter().map(|kv| (kv.key().into(), kv.value().into())).collect();
            self.revision = listed.header().ok_or("no header")?.revision();
        }
        let options = WatchOptions::new().with_prefix().with_start_revision(self.revision + 1);
        let mut responses = client.watch(prefix, Some(options)).await?;
        while !done(self) {
            let response = responses.message().await?.ok_or("the watch was closed")?;
            if response.compact_revision() != 0 {
                self.revision = 0;
            }
            if response.canceled() {
                return Err(format!("the watch was cancelled: {}", response.cancel_reason()).into());
            }
            for event in response.events() {
                let kv = event.kv().ok_or("no key")?;
                match event.event_type() {
                    EventType::Put => self.values.insert(kv.key().into(), kv.value().into()),
                    EventType::Delete => self.values.remove(kv.key()),
                };
                self.revision = kv.mod_revision();
            }
        }
        Ok(())
    }
}

async fn register(client: &mut Client, key: &str, value: &str, done: impl AsyncFn() -> Result<bool>) -> Result {
    let lease = client.lease_grant(30, None).await?.id();
    client.put(key, value, Some(PutOptions::new().with_lease(lease))).await?;
    let (mut keeper, mut renewals) = client.lease_keep_alive(lease).await?;
    loop {
        keeper.keep_alive().await?;
        let renewal = tokio::time::timeout(Duration::from_secs(15), renewals.message()).await??;
        renewal.filter(|renewal| renewal.ttl() > 0).ok_or("the lease was lost")?;
        if done().await? {
            client.lease_revoke(lease).await?;
            return Ok(());
        }
        tokio::time::sleep(Duration::from_secs(10)).await;
    }
}

async fn put_once(client: &mut Client, marker: &str, key: &str, value: &str) -> Result {
    let is_new = Compare::create_revision(marker, CompareOp::Equal, 0);
    let txn = Txn::new().when([is_new]).and_then([TxnOp::put(marker, "", None), TxnOp::put(key, value, None)]);
    let mut attempt = 1;
    while let Err(error) = client.txn(txn.clone()).await {
        if attempt == 5 {
            return Err(error.into());
        }
        tokio::time::sleep(Duration::from_secs(attempt)).await;
        attempt += 1;
    }
    Ok(())
}

/// Prints the lines of output.txt.
#[tokio::main(flavor = "current_thread")]
async fn main() -> Result {
    let endpoints = std::env::args().nth(1).ok_or("usage: guide HOST:PORT,...")?;
    let client = &mut connect(&endpoints.split(',').collect::<Vec<_>>()).await?;
    let other = client.clone();
    let show = async |label: &str, key: &str| -> Result {
        let found = other.clone().get(key, None).await?;
        println!("{label}: {}", found.kvs().first().map_or(Ok("absent"), |kv| kv.value_str())?);
        Ok(())
    };

    keys(client).await?;
    show("deleted", "app/greeting").await?;

    let append = async |value: &[u8]| -> Result<Vec<u8>> {
        if value.is_empty() {
            other.clone().put("app/list", "theirs", None).await?; // A competing write.
        }
        Ok([value, b",ours"].concat())
    };
    update(client, "app/list", append).await?;
    show("updated after a conflict", "app/list").await?;

    let mut mirror = Mirror::default();
    let reaches = |value: &'static [u8]| move |mirror: &Mirror| mirror.values[&b"app/step"[..]] == value;
    client.put("app/step", "1", None).await?;
    mirror.follow(client, "app/", reaches(b"1")).await?;
    println!("keys listed: {}", mirror.values.len());
    client.delete("app/list", None).await?;
    client.put("app/step", "2", None).await?;
    mirror.follow(client, "app/", reaches(b"2")).await?;
    println!("keys after resuming: {}", mirror.values.len());
    client.put("app/missed", "", None).await?;
    let revision = client.put("app/step", "3", None).await?.header().ok_or("no header")?.revision();
    client.compact(revision, None).await?;
    if mirror.follow(client, "app/", reaches(b"3")).await.is_err() {
        println!("revision after a compaction: {}", mirror.revision);
    }
    mirror.follow(client, "app/", reaches(b"3")).await?;
    println!("keys listed again: {}", mirror.values.len());

    register(client, "app/worker", "ready", async || show("registered", "app/worker").await.map(|()| true)).await?;
    show("revoked", "app/worker").await?;

    put_once(client, "app/request-1", "app/order", "placed").await?;
    show("first attempt", "app/order").await?;
    client.put("app/order", "shipped", None).await?;
    put_once(client, "app/request-1", "app/order", "placed").await?;
    show("late retry", "app/order").await?;
    client.delete("app/", Some(DeleteOptions::new().with_prefix())).await?;
    Ok(())
}
