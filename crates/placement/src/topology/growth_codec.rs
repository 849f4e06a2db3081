//! The encoding of splits and of a growth, which are part of the topology.

use base::codec::{put_bytes, put_list, put_varint};
use base::{DecodeError, Reader};

use super::{Attempt, Growth, Topology};
use crate::partition::{PARTITIONS_MAX, PartitionId};
use crate::rule::{Rule, Split};
use crate::split::{Division, PartitionSplit};

pub(super) fn put_growth_state(out: &mut Vec<u8>, topology: &Topology) {
    for number in [topology.attempts, topology.created.start.into(), topology.created.end.into()] {
        put_varint(out, number);
    }
    put_list(out, &topology.splits, put_split);
    put_list(out, &topology.growth, put_growth);
}

pub(super) fn read_growth_state(reader: &mut Reader, topology: &mut Topology) -> Result<(), DecodeError> {
    topology.attempts = reader.varint("number of attempts")?;
    topology.created = read_number(reader, "first created group")?..read_number(reader, "next group")?;
    topology.splits = reader.list(read_split)?;
    topology.growth = reader.option(read_growth)?;
    Ok(())
}

fn put_growth(out: &mut Vec<u8>, growth: &Growth) {
    for number in [growth.goal.into(), growth.finished.into(), growth.targets_per_split.into(), growth.failures] {
        put_varint(out, number.into());
    }
    put_list(out, &growth.pending, put_partition);
    put_division(out, &growth.division);
    put_list(out, &growth.attempt, |out, attempt| {
        put_varint(out, attempt.number);
        put_split(out, &attempt.split);
    });
    put_bytes(out, growth.last_error.as_bytes());
}

fn read_growth(reader: &mut Reader) -> Result<Growth, DecodeError> {
    let growth = Growth {
        goal: read_number(reader, "goal of a growth")?,
        finished: read_number(reader, "finished splits")?,
        targets_per_split: read_number(reader, "targets per split")?,
        failures: read_number(reader, "failed attempts")?,
        pending: reader.list(read_partition)?,
        division: read_division(reader)?,
        attempt: reader
            .option(|reader| Ok(Attempt { number: reader.varint("attempt")?, split: read_split(reader)? }))?,
        last_error: reader.text("error of a growth")?,
    };
    let is_valid = (2..=PARTITIONS_MAX).contains(&growth.targets_per_split);
    if is_valid { Ok(growth) } else { Err(reader.error("targets per split")) }
}

fn put_split(out: &mut Vec<u8>, split: &PartitionSplit) {
    put_partition(out, &split.source);
    put_list(out, &split.targets, put_partition);
    put_division(out, &split.division);
}

fn read_split(reader: &mut Reader) -> Result<PartitionSplit, DecodeError> {
    let (source, targets) = (read_partition(reader)?, reader.list(read_partition)?);
    Ok(PartitionSplit { source, targets, division: read_division(reader)? })
}

fn put_division(out: &mut Vec<u8>, division: &Division) {
    match division {
        Division::Hash(rules) => {
            out.push(0);
            put_list(out, rules, put_rule);
        }
        Division::Prefix(rule) => {
            out.push(1);
            put_rule(out, rule);
        }
    }
}

fn read_division(reader: &mut Reader) -> Result<Division, DecodeError> {
    match reader.flag("kind of a split")? {
        false => reader.list(read_rule).map(Division::Hash),
        true => read_rule(reader).map(Division::Prefix),
    }
}

fn put_rule(out: &mut Vec<u8>, rule: &Rule) {
    put_bytes(out, rule.prefix());
    out.push(match rule.split() {
        Split::Parts(parts) => parts,
        Split::Keys => 0,
    });
}

fn read_rule(reader: &mut Reader) -> Result<Rule, DecodeError> {
    let prefix = reader.bytes("prefix of a rule")?;
    let parts = reader.u8("parts of a rule")?;
    Rule::new(prefix, if parts == 0 { Split::Keys } else { Split::Parts(parts) }).map_err(|_| reader.error("rule"))
}

fn put_partition(out: &mut Vec<u8>, partition: &PartitionId) {
    put_varint(out, partition.0.into());
}

fn read_partition(reader: &mut Reader) -> Result<PartitionId, DecodeError> {
    read_number(reader, "partition").map(PartitionId)
}

fn read_number<T: TryFrom<u64>>(reader: &mut Reader, what: &'static str) -> Result<T, DecodeError> {
    reader.varint(what)?.try_into().map_err(|_| reader.error(what))
}
