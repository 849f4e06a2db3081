//! The cluster metadata in a snapshot file, and how a restore or a recovery uses it.
//!
//! Invariant: a restored cluster partitions its keys like the original unless flags override that, and starts above
//! every revision that the original's oracle could have issued when the state was read. Ranges keep their bounds. A
//! cluster whose splits only hash is restored as if it had been founded with its partitions and rules.

use base::codec::{put_bytes, put_varint, put_varint_signed};
use base::{DecodeError, Fault, GroupId, NodeId, Reader, Revision, put};
use bytes::Bytes;
use mvcc::{AddedRule, AddedRules, Joined, KeySummary, RuleFate, Saved, Splitter, View};
use placement::{Auto, BadRules, Factor, PartitionCount, PartitionId, PartitionMap, Partitioning, Rule, Topology};

use crate::routing::Routing;
use node::revision_oracle::end_of_window;

pub use mvcc::BUMP_REVISION;

/// How a cluster places its keys.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Layout {
    /// What the cluster was founded with. It is kept apart: the members' flags name it, and jobs are placed by it.
    founded: PartitionMap,
    /// The founding map plus the rules that were added at run time, and the splits if any has bounds.
    map: PartitionMap,
    auto: Option<Auto>,
}

impl Layout {
    /// The layout of a cluster that is founded with this map, and gets these rules later.
    ///
    /// # Errors
    /// The rules conflict.
    pub fn new(founded: PartitionMap, added: impl IntoIterator<Item = Rule>) -> Result<Self, BadRules> {
        Ok(Self { map: founded.with_added(added)?, founded, auto: None })
    }

    /// The layout of a cluster with automatic splits, whose first partitions are those of an ordered map.
    #[must_use]
    pub fn automatic(map: PartitionMap, auto: Auto) -> Self {
        Self { founded: PartitionMap::default(), map, auto: Some(auto) }
    }

    /// The layout that continues a cluster with this topology, and with the rules in its store of group 0.
    ///
    /// # Errors
    /// The stored data is corrupt.
    pub fn of(founded: &PartitionMap, topology: &Topology, cluster: &dyn View) -> Result<Self, Fault> {
        let routing = Routing::of(founded, topology, &AddedRules::load(cluster)?)?;
        Self::saved(founded, routing.map().clone(), topology.auto)
    }

    /// The layout that continues a cluster with this map.
    fn saved(founded: &PartitionMap, map: PartitionMap, auto: Option<Auto>) -> Result<Self, Fault> {
        let founded = founded.clone();
        let map = match map.splits() {
            // Numbers are never used twice, so a new cluster begins them again where no hash depends on them.
            [only] if map.is_ordered() => {
                let bounds = only.division.bounds().to_vec();
                let ordered = PartitionMap::ordered(bounds).map_err(|error| damaged("mtopology", &error))?;
                ordered.with_added(map.rules().cloned()).map_err(|error| damaged("mtopology", &error))?
            }
            [_, ..] if map.splits().iter().all(|split| !split.division.is_ordered()) => {
                return Ok(Self { auto, ..Self::flattened(&map)? });
            }
            _ => map,
        };
        Ok(Self { founded, map, auto })
    }

    /// The layout that replaces a map with splits: the next power of two of partitions, with the same rules.
    fn flattened(grown: &PartitionMap) -> Result<Self, Fault> {
        let layout =
            PartitionMap::new(hashed_count(grown), grown.rules().cloned().collect()).and_then(|map| Self::new(map, []));
        layout.map_err(|error| damaged("mtopology", &error))
    }

    /// A description for messages, like that of [`Partitioning::describe`].
    #[must_use]
    pub fn describe(&self) -> String {
        let partitions = match self.map.splits() {
            [] => Partitioning::new(self.map.clone(), Revision(1)).describe(),
            _ => format!("{} partitions, divided at keys", self.map.partitions().len()),
        };
        if self.auto.is_some() { format!("{partitions}, and splits and merges automatically") } else { partitions }
    }

    /// The settings of automatic splits, if they are on.
    #[must_use]
    pub const fn auto(&self) -> Option<Auto> {
        self.auto
    }

    /// The first topology of a cluster with this layout; see [`Topology::first`].
    pub fn topology(&self, founders: impl IntoIterator<Item = NodeId>, factor: Option<Factor>) -> Option<Topology> {
        Topology::first(founders, &self.map, factor, self.auto)
    }

    /// The partitions and all rules.
    #[must_use]
    pub const fn map(&self) -> &PartitionMap {
        &self.map
    }

    /// This layout with another number of partitions, if one is given, and with other rules, if any are given.
    /// Either one replaces the bounds and the automatic splits by hashing.
    ///
    /// # Errors
    /// The given rules conflict, or there is only one partition for them.
    pub fn overridden(&self, count: Option<PartitionCount>, rules: &[Rule]) -> Result<Self, BadRules> {
        if count.is_none() && rules.is_empty() {
            return Ok(self.clone());
        }
        let count = count.unwrap_or_else(|| hashed_count(&self.map));
        if count == PartitionCount::ONE || !rules.is_empty() {
            return Self::new(PartitionMap::new(count, rules.to_vec())?, []);
        }
        Self::new(PartitionMap::new(count, self.founded.rules().cloned().collect())?, self.added().cloned())
    }

    /// What the members of a new cluster with this layout agree on, if it begins at revision `start`.
    #[must_use]
    pub fn partitioning(&self, start: Revision) -> Partitioning {
        let is_divided = self.map.has_several() && !self.founded.has_several();
        Partitioning { map: self.founded.clone(), start, is_divided }
    }

    /// Spreads the rows of a snapshot over the several partitions of a new cluster that begins at revision `start`.
    ///
    /// # Errors
    /// Those of [`Splitter::new`].
    pub fn splitter(&self, start: Revision) -> Result<Splitter<impl Fn(&[u8]) -> GroupId>, Fault> {
        let partitions = self.map.partitions().map(PartitionId::group);
        let mut splitter = Splitter::new(partitions, |key| self.map.partition_of(key).group())?;
        let in_force = |rule: &Rule| AddedRule {
            prefix: Bytes::copy_from_slice(rule.prefix()),
            text: rule.to_string().into(),
            fate: RuleFate::InForce(start),
        };
        splitter.keep_rules(&self.added().map(in_force).collect());
        Ok(splitter)
    }

    fn added(&self) -> impl Iterator<Item = &Rule> {
        self.map.added_rules().iter()
    }
}

/// The cluster that a snapshot was taken from.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Origin {
    /// The revision of the data.
    pub revision: Revision,
    /// The highest revision that the cluster could issue without another entry in the log of group 0.
    pub horizon: Revision,
    /// How it placed its keys.
    pub layout: Layout,
}

impl Origin {
    /// Describes a cluster with several partitions by its store of group 0, for data at `revision`.
    fn of(cluster: &dyn View, founded: &Partitioning, window: u64, revision: Revision) -> Result<Self, Fault> {
        let layout = Layout::of(&founded.map, &topology(cluster)?, cluster)?;
        let mark = mvcc::mark(cluster)?.map(kernel::wire::decode_mark).transpose();
        let index = mark.map_err(|error| damaged("mmark", &error))?.unwrap_or_default().position.index;
        let issued_max =
            mvcc::reserved_revisions(cluster)?.unwrap_or_else(|| end_of_window(founded.start, window, index));
        Ok(Self { revision, horizon: issued_max.max(revision), layout })
    }

    /// A cluster with one partition, at `revision`. This is also assumed of a snapshot without a description.
    #[must_use]
    pub fn single(revision: Revision) -> Self {
        Self { revision, horizon: revision, layout: Layout::default() }
    }

    /// The revision at which a new cluster begins, with a margin of `bump` for what the old one did later.
    #[must_use]
    pub fn start(&self, bump: i64) -> Revision {
        Revision(self.horizon.0.saturating_add(bump.max(1)))
    }

    /// The description among the rows of a snapshot file, if this row is it.
    ///
    /// # Errors
    /// The stored data is corrupt.
    pub fn in_row(row_key: &[u8], row: &Bytes) -> Result<Option<Self>, Fault> {
        let decode = || Self::decode(row.clone()).map_err(|error| damaged("morigin", &error));
        mvcc::is_origin(row_key).then(decode).transpose()
    }

    fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        put_varint_signed(&mut out, self.revision.0);
        put_varint_signed(&mut out, self.horizon.0);
        put_bytes(&mut out, self.layout.map.founding_count().to_string().as_bytes());
        put_varint(&mut out, self.layout.founded.rules().count() as u64);
        for rule in self.layout.founded.rules().chain(self.layout.added()) {
            put_bytes(&mut out, rule.to_string().as_bytes());
        }
        let Layout { map, auto, .. } = &self.layout;
        if auto.is_some() || !map.splits().is_empty() {
            // No rule is empty.
            put_bytes(&mut out, b"");
            put!(&mut out, map.splits().to_vec(), *auto);
        }
        out.into()
    }

    fn decode(row: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(row);
        let revision = Revision(reader.varint_signed("revision")?);
        let horizon = Revision(reader.varint_signed("horizon")?).max(revision);
        let count = read_text(&mut reader, "number of partitions")?;
        let founded = (0..reader.varint("number of rules")?).map(|_| read_text(&mut reader, "rule"));
        let founded = founded.collect::<Result<_, _>>()?;
        let (mut added, mut splits, mut auto) = (Vec::new(), Vec::new(), None);
        while reader.remaining() > 0 {
            match &reader.bytes("added rule")?[..] {
                [] => (splits, auto) = (reader.read("splits")?, reader.read("automatic splits")?),
                text => added.push(parse(text).ok_or_else(|| reader.error("added rule"))?),
            }
        }
        let layout = PartitionMap::new(count, founded).ok().and_then(|founded| {
            let map = founded.with_splits(&splits).ok()?.with_added(added).ok()?;
            Some(Layout { founded, map, auto })
        });
        Ok(Self { revision, horizon, layout: layout.ok_or_else(|| reader.error("consistent partition rules"))? })
    }
}

/// The contents of a snapshot file.
pub struct Backup {
    /// The cluster.
    pub origin: Origin,
    /// Its state as the rows of one store, with a row for `origin`.
    pub rows: Box<dyn View>,
}

impl Backup {
    /// Saves a cluster by its store of group 0 and, if it has several, its partitions. `window` is that of its revision
    /// oracle.
    ///
    /// # Errors
    /// The stored data is corrupt.
    pub fn new(
        cluster: Box<dyn View>,
        partitions: Option<Joined>,
        founded: &Partitioning,
        window: u64,
    ) -> Result<Self, Fault> {
        cluster.pin();
        let cluster = mvcc::without_import(cluster)?;
        let (origin, store): (_, Box<dyn View>) = match partitions {
            None => {
                let layout = Layout { auto: topology(&*cluster)?.auto, ..Layout::default() };
                (Origin { layout, ..Origin::single(mvcc::state(&*cluster)?.revision) }, cluster)
            }
            Some(partitions) => {
                let origin = Origin::of(&*cluster, founded, window, mvcc::state(&partitions)?.revision)?;
                (origin, Box::new(Saved::new(cluster, partitions)?))
            }
        };
        Ok(Self::of_store(origin, store))
    }

    /// Saves the rows of a single store, which are already those of a snapshot.
    #[must_use]
    pub fn of_store(origin: Origin, store: Box<dyn View>) -> Self {
        Self { rows: mvcc::with_origin(store, origin.encode()), origin }
    }
}

/// The rows of a snapshot file other than keys and attachments, for a cluster with several partitions whose keys at
/// `revision` were read separately. The other arguments are those of [`Backup::new`].
pub(crate) fn metadata(
    cluster: Box<dyn View>,
    keys: KeySummary,
    revision: Revision,
    founded: &Partitioning,
    window: u64,
) -> Result<Box<dyn View>, Fault> {
    let cluster = mvcc::without_import(cluster)?;
    let origin = Origin::of(&*cluster, founded, window, revision)?;
    Ok(mvcc::with_origin(keys.finish(cluster, revision)?, origin.encode()))
}

/// The routing in a store of group 0.
pub(crate) fn routing(cluster: &dyn View, founded: &Partitioning) -> Result<Routing, Fault> {
    Routing::of(&founded.map, &topology(cluster)?, &AddedRules::load(cluster)?)
}

fn topology(cluster: &dyn View) -> Result<Topology, Fault> {
    let topology = mvcc::topology(cluster)?.map(|(_, encoded)| Topology::decode(encoded)).transpose();
    Ok(topology.map_err(|error| damaged("mtopology", &error))?.unwrap_or_default())
}

/// The lowest number of hashed partitions that is at least that of a map.
fn hashed_count(map: &PartitionMap) -> PartitionCount {
    let count = u16::try_from(map.partitions().len().next_power_of_two()).ok();
    count.and_then(|count| PartitionCount::new(count).ok()).expect("the most partitions of a map are a power of two")
}

fn read_text<T: std::str::FromStr>(reader: &mut Reader, what: &'static str) -> Result<T, DecodeError> {
    parse(&reader.bytes(what)?).ok_or_else(|| reader.error(what))
}

fn parse<T: std::str::FromStr>(text: &[u8]) -> Option<T> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

fn damaged(row: &str, error: &dyn std::error::Error) -> Fault {
    Fault::corrupt(format!("row {row}"), error.to_string())
}

#[cfg(test)]
mod tests {
    use base::Index;
    use kernel::Mark;
    use mvcc::{Command, Engine as _, Machine, MemEngine};
    use placement::{Division, PartitionSplit};

    use super::*;

    fn layout(founded: &str, added: &[&str]) -> Layout {
        let founded = founded.parse::<Partitioning>().unwrap().map;
        Layout::new(founded, added.iter().map(|rule| rule.parse().unwrap())).unwrap()
    }

    #[test]
    fn an_origin_has_these_bytes_and_damage_is_refused() {
        let origin = Origin { revision: Revision(3), horizon: Revision(300), layout: layout("16 1 a/=2", &["=keys"]) };
        let row = origin.encode();
        assert_eq!(row.as_ref(), b"\x06\xd8\x04\x0216\x01\x04a/=2\x05=keys");
        assert_eq!(Origin::in_row(b"morigin", &row), Ok(Some(origin)));
        assert_eq!(Origin::in_row(b"mstate", &row), Ok(None));
        for bad in [&row[..8], b"\x06\x06\x013\x00", b"\x06\x06\x011\x01\x05=keys", b"\x06\x06\x012\x01\x01\xff"] {
            assert!(Origin::in_row(b"morigin", &Bytes::copy_from_slice(bad)).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn bounds_and_automatic_splits_have_these_bytes() {
        let merge_after = std::time::Duration::from_secs(1);
        let auto = Auto { split_bytes: 1024, split_rate: 2, spread_bytes: 3, merge_after };
        let layout = Layout::automatic(PartitionMap::ordered(vec!["m".into()]).unwrap(), auto);
        let origin = Origin { revision: Revision(3), horizon: Revision(3), layout };
        assert_eq!(
            origin.encode().as_ref(),
            b"\x06\x06\x011\0\0\x01\0\x02\x01\x02\x02\x01\x01m\x01\x80\x08\x02\x03\xe8\x07"
        );
        assert_eq!(Origin::in_row(b"morigin", &origin.encode()), Ok(Some(origin)));
    }

    #[test]
    fn flags_override_only_what_they_name() {
        let saved = layout("16 1 a/=2", &["b/=keys"]);
        let check = |count: Option<&str>, rules: &[&str]| {
            let rules: Vec<_> = rules.iter().map(|rule| rule.parse().unwrap()).collect();
            saved.overridden(count.map(|count| count.parse().unwrap()), &rules).ok()
        };
        assert_eq!(check(None, &[]), Some(saved.clone()));
        assert_eq!(check(Some("4"), &[]), Some(layout("4 1 a/=2", &["b/=keys"])));
        assert_eq!(check(None, &["c/=keys"]), Some(layout("16 1 c/=keys", &[])));
        assert_eq!(check(Some("1"), &[]), Some(Layout::default()));
        assert_eq!(check(Some("1"), &["c/=keys"]), None);
    }

    #[test]
    fn a_grown_cluster_is_restored_into_the_next_power_of_two_with_all_rules() {
        let division = Division::Prefix("a/=3".parse().unwrap());
        let split = PartitionSplit { source: PartitionId(1), targets: (3..=6).map(PartitionId).collect(), division };
        let grown = layout("2 1 a/=2", &["b/=keys"]).map.with_splits(&[split]).unwrap();
        let flattened = Layout::flattened(&grown).unwrap();
        let rules: Vec<_> = flattened.founded.rules().map(ToString::to_string).collect();
        assert_eq!((flattened.map.partitions().len(), flattened.map.splits()), (8, &[][..]));
        assert!(rules.len() == 2 && ["a/=3", "b/=keys"].iter().all(|rule| rules.contains(&(*rule).to_owned())));
    }

    #[test]
    fn the_horizon_follows_the_log_until_the_first_reservation() {
        let (engine, founded) = (MemEngine::new(), "2 100".parse().unwrap());
        let mut machine = Machine::open(&engine).unwrap();
        let mut horizon_after = |commands: &[Command]| {
            let (mut mark, mut row) = (Mark::default(), Vec::new());
            mark.position.index = Index(50);
            kernel::wire::encode_mark(&mark, &mut row);
            let mut apply = machine.begin(engine.view()).unwrap();
            commands.iter().for_each(|command| drop(apply.execute(command, false).unwrap()));
            engine.write(apply.finish(row.into()).0).unwrap();
            Origin::of(&*engine.view(), &founded, 10, Revision(105)).unwrap().horizon
        };
        assert_eq!(horizon_after(&[]), Revision(600));
        assert_eq!(horizon_after(&[Command::ReserveRevisions(Revision(120))]), Revision(120));
    }
}
