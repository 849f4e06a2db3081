//! Checks that every object is the result of its last acknowledged write.
//!
//! Invariant: each run plants defects in the first three objects of a kind, after it has checked them singly. A check
//! passes only if it finds those and no others, so one pass over the data tests both the store and the check.

use std::collections::BTreeSet;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use prost::Message as _;

use super::connection::{Item, Page};
use super::objects::{Failure, Object, Objects};
use super::phase::{Client, Meter, Shared};
use crate::bench::scenario::{Run, items, report};
use crate::say;

const DELETED: usize = 0;
const STALE: usize = 1;
const ALTERED: usize = 2;
const PLANTED: [usize; 3] = [DELETED, STALE, ALTERED];

/// Plants the defects, and measures the phase `list`, which reads all objects in pages.
pub(super) fn lists(meter: &mut Meter, kinds: &[Objects], page_objects: usize) -> Result<(), String> {
    kinds.iter().try_for_each(|objects| settle_and_plant(meter, objects))?;
    let work = |client: &mut Client| kinds.iter().try_for_each(|objects| list(client, objects, page_objects));
    meter.measure("list", 1, &work, |_| Ok(Duration::MAX))?;
    report("\nThe lists have every acknowledged write, and the check found its planted losses.")
}

/// Checks the revisions in the store itself, because [`lists`], which must precede this, may be served from a cache.
pub(super) fn keys(run: &Run, meter: &Meter, kinds: &[Objects]) -> Result<(), String> {
    for objects in kinds {
        let command = format!("get --prefix {} --keys-only --command-timeout=2m", objects.kind.prefix());
        let mut check = Check::new(objects);
        for pair in items(&run.json(&meter.store.cluster.endpoints(), &command)?["kvs"]) {
            let key = pair["key"].as_str().and_then(|key| String::from_utf8(BASE64.decode(key).ok()?).ok());
            let (key, revision) = (key.ok_or_else(|| format!("no key in {pair}"))?, pair["mod_revision"].to_string());
            check.visit(&key, |object| object.version == revision)?;
        }
        check.finish(&[DELETED, STALE])?;
    }
    report("The store has every acknowledged revision, and the check found its planted losses.")
}

fn settle_and_plant(meter: &Meter, objects: &Objects) -> Result<(), String> {
    let shared = Shared::default();
    let mut client = Client::new(meter.server.port, &shared);
    for number in (0..objects.count()).filter(|number| !objects.lock(*number).is_settled()) {
        client.retry(|connection| objects.lock(number).write(connection))?;
    }
    for number in PLANTED {
        client.retry(|connection| objects.lock(number).read(connection))?;
    }
    meter.store.run(&format!("del {} --command-timeout=1m", objects.lock(DELETED).key()))?;
    objects.lock(STALE).version.push('0');
    objects.lock(ALTERED).content = "planted".into();
    for number in PLANTED {
        let is_found = client.retry(|connection| match objects.lock(number).read(connection) {
            Err(Failure::Loss(_)) => Ok(true),
            other => other.map(|()| false),
        })?;
        if !is_found {
            return Err(format!("a read missed the planted loss of {}", objects.lock(number).key()));
        }
    }
    Ok(())
}

fn list(client: &mut Client, objects: &Objects, page_objects: usize) -> Result<(), String> {
    let (mut check, mut token, mut bytes) = (Check::new(objects), String::new(), 0);
    loop {
        let path = format!("{}?limit={page_objects}&continue={token}", objects.kind.path(None));
        let page = client.retry(|connection| connection.get::<Page>(&path).map_err(Failure::Call))?;
        let page = page.ok_or_else(|| format!("GET {path}: not found"))?;
        for encoded in page.items {
            bytes += encoded.len();
            let item = Item::decode(encoded).map_err(|cause| format!("GET {path}: {cause}"))?;
            check.visit(&item.metadata.name, |object| object.matches(&item))?;
        }
        token = page.metadata.continue_token;
        if token.is_empty() {
            say(&format!("listed {} {:?}s, {bytes} bytes", objects.count() - check.missing.len(), objects.kind));
            return check.finish(&PLANTED);
        }
    }
}

struct Check<'a> {
    objects: &'a Objects,
    missing: BTreeSet<usize>,
    different: BTreeSet<usize>,
}

impl<'a> Check<'a> {
    fn new(objects: &'a Objects) -> Self {
        Self { objects, missing: (0..objects.count()).collect(), different: BTreeSet::new() }
    }

    /// `name` ends with the object's number.
    fn visit(&mut self, name: &str, is_intact: impl FnOnce(&Object) -> bool) -> Result<(), String> {
        let number = name.rsplit('-').next().and_then(|digits| self.missing.take(&digits.parse().ok()?));
        let number = number.ok_or_else(|| format!("{name} is listed twice, or was never written"))?;
        if !is_intact(&self.objects.lock(number)) {
            self.different.insert(number);
        }
        Ok(())
    }

    fn finish(self, planted: &[usize]) -> Result<(), String> {
        let (mut lost, key) = (&self.missing | &self.different, |number: &usize| self.objects.lock(*number).key());
        if let Some(number) = planted.iter().find(|number| !lost.remove(number)) {
            return Err(format!("the check missed the planted loss of {}", key(number)));
        }
        match lost.first() {
            Some(number) => {
                Err(format!("{} acknowledged writes are lost, such as that of {}", lost.len(), key(number)))
            }
            None => Ok(()),
        }
    }
}
