//! Proof that the responses to a request cover each of its partitions exactly once.
//!
//! Invariant: only a complete [`Coverage`] yields a [`Covered`], and responses can be read only from that. So a
//! partition whose holders do not respond fails the read, and never looks empty.

use base::GroupId;
use base::planted::{Defect, planted};

use super::message::Response;

/// The responses so far.
#[derive(Debug)]
pub(super) struct Coverage {
    missing: Vec<GroupId>,
    responses: Vec<Response>,
}

/// Responses that together cover each requested partition exactly once.
#[derive(Debug)]
pub(super) struct Covered(Vec<Response>);

/// A response names no partition, one that was not requested, or one that is already covered.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct WrongPartitions;

impl Coverage {
    pub(super) fn of(partitions: &[GroupId]) -> Self {
        Self { missing: partitions.to_vec(), responses: Vec::new() }
    }

    /// The partitions that no response covers.
    pub(super) fn missing(&self) -> &[GroupId] {
        &self.missing
    }

    pub(super) fn with(mut self, response: Response) -> Result<Self, WrongPartitions> {
        let before = self.missing.len();
        self.missing.retain(|partition| !response.partitions.contains(partition));
        if response.partitions.is_empty() || before - self.missing.len() != response.partitions.len() {
            return Err(WrongPartitions);
        }
        self.responses.push(response);
        Ok(self)
    }

    /// Returns the responses if no partition is missing, and otherwise the unchanged coverage.
    pub(super) fn finish(self) -> Result<Covered, Self> {
        let is_complete = self.missing.is_empty() || (planted(Defect::PartitionMissing) && !self.responses.is_empty());
        if is_complete { Ok(Covered(self.responses)) } else { Err(self) }
    }
}

impl Covered {
    pub(super) fn responses(&self) -> &[Response] {
        &self.0
    }

    pub(super) fn into_responses(self) -> Vec<Response> {
        self.0
    }
}

#[cfg(test)]
mod tests {
    use base::Revision;

    use super::super::message::Body;
    use super::*;

    /// Whether responses for these partitions cover partitions 1 to 3.
    fn check(responses: &[&[u64]]) -> Result<bool, WrongPartitions> {
        let mut coverage = Coverage::of(&[1, 2, 3].map(GroupId));
        for partitions in responses {
            let partitions = partitions.iter().copied().map(GroupId).collect();
            coverage = coverage.with(Response { partitions, revision: Revision(1), rules: 0, body: Body::Settled })?;
        }
        Ok(coverage.finish().is_ok())
    }

    #[test]
    fn each_partition_must_be_covered_exactly_once() {
        assert_eq!(check(&[&[3, 1], &[2]]), Ok(true));
        assert_eq!(check(&[&[3, 1]]), Ok(false));
        assert_eq!(check(&[&[3, 1], &[1, 2]]), Err(WrongPartitions));
        assert_eq!(check(&[&[1, 1, 2, 3]]), Err(WrongPartitions));
        assert_eq!(check(&[&[1, 2, 3, 4]]), Err(WrongPartitions));
        assert_eq!(check(&[&[]]), Err(WrongPartitions));
    }
}
