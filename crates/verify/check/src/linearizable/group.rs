//! Groups of keys that are checked together, and the effect of an operation on the state of a group.
//!
//! Invariant: [`Group::step`] accepts every response that a correct store could give in that state, and as few others
//! as possible.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use super::state::State;
use crate::ephemeral::EphemeralKeys;
use crate::history::{
    Bytes, Compare, CompareResult, CompareTarget, DeleteRange, History, KeyValue, Level, Op, Operation, Outcome, Put,
    Range, Request, Response, Span, Txn,
};

/// An operation as a group sees it.
pub(super) struct Call<'a> {
    pub(super) id: u64,
    pub(super) invoked: u64,
    /// `None` for an unknown outcome.
    pub(super) returned: Option<u64>,
    /// The revision in the response, if there is one. It says which order to try first, and proves nothing.
    pub(super) hint: Option<i64>,
    operation: &'a Operation,
}

/// Keys that are checked together, and the operations on them.
pub(super) struct Group<'a> {
    keys: BTreeSet<&'a Bytes>,
    /// Keys that no group checks, because they are created and deleted without an operation.
    ephemeral: Rc<EphemeralKeys<'a>>,
    /// Whether there is no other key.
    is_whole: bool,
    /// Answered operations by invocation.
    pub(super) completed: Vec<Call<'a>>,
    /// Writes of unknown outcome by invocation.
    pub(super) unknown: Vec<Call<'a>>,
}

/// Splits a history; one group if it has at most `whole_max` operations.
pub(super) fn split(history: &History, whole_max: usize) -> Vec<Group<'_>> {
    let mut keys = BTreeSet::new();
    for operation in &history.operations {
        for span in operation.request.spans() {
            if let Span::Key(key) = span {
                keys.insert(key);
            }
        }
        if let Some(response) = operation.response() {
            add_keys(response, &mut keys);
        }
    }
    let ephemeral = Rc::new(EphemeralKeys::of(history));
    let keys: Vec<&Bytes> = keys.into_iter().filter(|key| !ephemeral.contains(key)).collect();
    let mut leader: Vec<usize> = (0..keys.len()).collect();
    if history.operations.len() <= whole_max {
        leader.fill(0);
    }
    for operation in history.operations.iter().filter(|operation| operation.request.may_write()) {
        let touched = indexes(&keys, operation);
        for pair in touched.windows(2) {
            let (one, two) = (find(&mut leader, pair[0]), find(&mut leader, pair[1]));
            leader[one.max(two)] = one.min(two);
        }
    }
    let mut groups: BTreeMap<usize, Group<'_>> = BTreeMap::new();
    for (at, key) in keys.iter().enumerate() {
        let (ephemeral, completed, unknown) = (Rc::clone(&ephemeral), Vec::new(), Vec::new());
        let group = Group { keys: BTreeSet::new(), ephemeral, is_whole: false, completed, unknown };
        groups.entry(find(&mut leader, at)).or_insert(group).keys.insert(key);
    }
    for operation in &history.operations {
        let members: BTreeSet<usize> = indexes(&keys, operation).into_iter().map(|at| find(&mut leader, at)).collect();
        for member in members {
            groups.get_mut(&member).expect("every key has a group").add(operation);
        }
    }
    let mut groups: Vec<Group<'_>> = groups.into_values().collect();
    let is_whole = groups.len() == 1 && ephemeral.is_empty();
    for group in &mut groups {
        group.is_whole = is_whole;
        group.completed.sort_by_key(|step| (step.invoked, step.id));
        group.unknown.sort_by_key(|step| (step.invoked, step.id));
    }
    groups
}

fn find(leader: &mut [usize], mut at: usize) -> usize {
    while leader[at] != at {
        leader[at] = leader[leader[at]];
        at = leader[at];
    }
    at
}

/// The known keys that an operation touches, in order.
fn indexes(keys: &[&Bytes], operation: &Operation) -> Vec<usize> {
    let mut indexes = BTreeSet::new();
    for span in operation.request.spans() {
        let Some(bounds) = span.bounds() else { continue };
        let start = match bounds.0 {
            std::ops::Bound::Included(key) => keys.partition_point(|known| &known[..] < key),
            std::ops::Bound::Excluded(_) | std::ops::Bound::Unbounded => 0,
        };
        indexes.extend((start..keys.len()).take_while(|at| span.contains(keys[*at])));
    }
    indexes.into_iter().collect()
}

fn add_keys<'a>(response: &'a Response, keys: &mut BTreeSet<&'a Bytes>) {
    match response {
        Response::Range { kvs, .. } => keys.extend(kvs.iter().map(|pair| &pair.key)),
        Response::Put { prev_kv } => keys.extend(prev_kv.iter().map(|pair| &pair.key)),
        Response::DeleteRange { prev_kvs, .. } => keys.extend(prev_kvs.iter().map(|pair| &pair.key)),
        Response::Txn { responses, .. } => responses.iter().for_each(|response| add_keys(response, keys)),
        Response::Compact {} | Response::Watch { .. } | Response::Lease { .. } | Response::Lock { .. } => {}
    }
}

impl<'a> Group<'a> {
    fn add(&mut self, operation: &'a Operation) {
        let Operation { id, invoked, returned, .. } = *operation;
        if operation.is_unknown() && operation.request.may_write() {
            self.unknown.push(Call { id, invoked, returned: None, hint: None, operation });
        } else if operation.response().is_some() && operation.request.level() == Level::Strict {
            let hint = match &operation.outcome {
                Outcome::Done { revision, .. } if *revision > 0 => Some(*revision),
                _ => None,
            };
            self.completed.push(Call { id, invoked, returned, hint, operation });
        }
    }

    /// Executes a call and returns whether its response is possible. Compares on fields that the state does not track
    /// hold if the response says so or, without a response, if `assumed`. After `false` the caller must undo the state.
    pub(super) fn step(&self, state: &mut State, call: &Call<'_>, assumed: bool) -> bool {
        let response = call.operation.response();
        match &call.operation.request {
            Request::Txn(txn) => {
                let mut path = Vec::new();
                if !self.choose(state, txn, response, assumed, &mut path) {
                    return false;
                }
                self.run_branch(state, txn, &mut path.into_iter(), response)
            }
            Request::Range(range) => self.run_range(state, range, response),
            Request::Put(put) => self.run_put(state, put, response),
            Request::DeleteRange(delete) => self.run_delete(state, delete, response),
            Request::Compact(_) | Request::Watch(_) | Request::Lease(_) | Request::Lock(_) => true,
        }
    }

    /// Whether a call may go two ways.
    pub(super) fn is_open(call: &Call<'_>) -> bool {
        call.returned.is_none() && matches!(call.operation.request, Request::Txn(_))
    }

    /// Checks the compares of a transaction and of the nested ones on its path; `false` if the response contradicts
    /// them.
    fn choose(
        &self,
        state: &State,
        txn: &Txn,
        response: Option<&Response>,
        assumed: bool,
        path: &mut Vec<bool>,
    ) -> bool {
        let holds = self.compares(state, txn);
        let (branch, responses) = match response {
            Some(Response::Txn { succeeded, responses }) => (*succeeded, Some(responses)),
            _ => (holds.unwrap_or(assumed), None),
        };
        if holds.is_some_and(|holds| holds != branch) {
            return false;
        }
        path.push(branch);
        let ops = if branch { &txn.success } else { &txn.failure };
        ops.iter().enumerate().all(|(at, op)| match op {
            Op::Txn(nested) => self.choose(state, nested, responses.map(|responses| &responses[at]), assumed, path),
            Op::Range(_) | Op::Put(_) | Op::DeleteRange(_) => true,
        })
    }

    /// Whether the compares hold; `None` if that rests on what a state does not have.
    fn compares(&self, state: &State, txn: &Txn) -> Option<bool> {
        let verdicts: Vec<Option<bool>> = txn.compares.iter().map(|compare| self.compare(state, compare)).collect();
        if verdicts.contains(&Some(false)) {
            return Some(false);
        }
        if verdicts.contains(&None) { None } else { Some(true) }
    }

    fn compare(&self, state: &State, compare: &Compare) -> Option<bool> {
        if !compare.range_end.is_empty() || !self.keys.contains(&compare.key) {
            return None;
        }
        let pair = state.get(&compare.key);
        let order = match &compare.target {
            CompareTarget::Version(operand) => pair.map_or(0, |pair| pair.1).cmp(operand),
            CompareTarget::Value(operand) => match pair {
                Some(pair) => pair.0.cmp(operand),
                None => return Some(false),
            },
            // Zero is the revision of what does not exist, and of nothing else.
            CompareTarget::Create(0) | CompareTarget::Mod(0) => i64::from(pair.is_some()).cmp(&0),
            CompareTarget::Create(_) | CompareTarget::Mod(_) if pair.is_none() => 0.cmp(&1),
            CompareTarget::Create(_) | CompareTarget::Mod(_) | CompareTarget::Lease(_) => return None,
        };
        Some(match compare.result {
            CompareResult::Equal => order.is_eq(),
            CompareResult::Greater => order.is_gt(),
            CompareResult::Less => order.is_lt(),
            CompareResult::NotEqual => order.is_ne(),
        })
    }

    fn run_branch(
        &self,
        state: &mut State,
        txn: &Txn,
        path: &mut impl Iterator<Item = bool>,
        response: Option<&Response>,
    ) -> bool {
        let responses = match response {
            Some(Response::Txn { responses, .. }) => Some(responses),
            _ => None,
        };
        let branch = path.next().expect("one choice for each transaction");
        let ops = if branch { &txn.success } else { &txn.failure };
        for (at, op) in ops.iter().enumerate() {
            let response = responses.map(|responses| &responses[at]);
            let is_possible = match op {
                Op::Range(range) => self.run_range(state, range, response),
                Op::Put(put) => self.run_put(state, put, response),
                Op::DeleteRange(delete) => self.run_delete(state, delete, response),
                Op::Txn(nested) => self.run_branch(state, nested, path, response),
            };
            if !is_possible {
                return false;
            }
        }
        true
    }

    fn run_range(&self, state: &State, range: &Range, response: Option<&Response>) -> bool {
        response.is_none_or(|response| self.shows(state, range, response))
    }

    /// Whether a read could show this. Only keys of the group count.
    fn shows(&self, state: &State, range: &Range, response: &Response) -> bool {
        let Response::Range { kvs, more, count } = response else { return true };
        if range.revision > 0 {
            return true;
        }
        let same = |pair: &KeyValue| {
            state
                .get(&pair.key)
                .is_some_and(|(value, version)| *version == pair.version && (range.keys_only || *value == pair.value))
        };
        let ours = kvs.iter().filter(|pair| self.keys.contains(&pair.key));
        if !ours.clone().all(same) {
            return false;
        }
        let span = Span::new(&range.key, &range.range_end);
        let there = state.count(&span);
        let is_all_ours = self.is_all_ours(&span, kvs);
        if is_all_ours && there as i64 != *count {
            return false;
        }
        // Of a response that is cut or filtered, what it leaves out says nothing.
        let is_complete = !more && !range.count_only && kvs.len() as i64 == *count;
        !is_complete || there == ours.count()
    }

    /// Whether nothing in `span` is ephemeral or belongs to another group.
    fn is_all_ours(&self, span: &Span<'_>, kvs: &[KeyValue]) -> bool {
        if let Span::Key(key) = span {
            return self.keys.contains(key);
        }
        self.is_whole && kvs.iter().all(|pair| self.keys.contains(&pair.key))
    }

    fn run_put(&self, state: &mut State, put: &Put, response: Option<&Response>) -> bool {
        if self.ephemeral.contains(&put.key) {
            return true;
        }
        let old = state.get(&put.key).cloned();
        if (put.ignore_value || put.ignore_lease) && old.is_none() {
            // Refused: an unknown one did nothing, an acknowledged one cannot be.
            return response.is_none();
        }
        let (old_value, old_version) = old.clone().unwrap_or_default();
        let value = if put.ignore_value { old_value } else { put.value.clone() };
        state.set(&put.key, Some((value, old_version + 1)));
        match response {
            Some(Response::Put { prev_kv }) if put.prev_kv => {
                prev_kv.as_ref().map(|pair| (pair.value.clone(), pair.version)) == old
            }
            _ => true,
        }
    }

    fn run_delete(&self, state: &mut State, delete: &DeleteRange, response: Option<&Response>) -> bool {
        let span = Span::new(&delete.key, &delete.range_end);
        let gone = state.keys(&span);
        let is_all_ours = !self.ephemeral.meets(&span);
        let prev_kvs: &[KeyValue] = match response {
            Some(Response::DeleteRange { deleted, prev_kvs }) if !is_all_ours || *deleted == gone.len() as i64 => {
                prev_kvs
            }
            Some(_) => return false,
            None => &[],
        };
        let same = |pair: &KeyValue| state.get(&pair.key).is_some_and(|old| *old == (pair.value.clone(), pair.version));
        if !prev_kvs.iter().filter(|pair| !self.ephemeral.contains(&pair.key)).all(same) {
            return false;
        }
        gone.iter().for_each(|key| state.set(key, None));
        true
    }
}
