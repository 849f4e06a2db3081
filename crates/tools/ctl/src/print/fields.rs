//! The fields format: every field of the response, as one `"Name" : value` per line.

use std::fmt::Write as _;

use api::etcdserverpb::response_op::Response;
use api::etcdserverpb::{DeleteRangeResponse, Member, PutResponse, RangeResponse, ResponseHeader, TxnResponse};
use api::mvccpb::KeyValue;

use super::{HashKv, Output, Status, duration, event_type};
use crate::quote::quoted;

/// Renders `output`.
pub(super) fn render(output: &Output) -> Vec<u8> {
    let mut page = Page::default();
    match output {
        Output::Put(response) => page.put(response),
        Output::Get(response) => page.get(response),
        Output::History(history) => {
            page.header(history.header.as_ref());
            for version in &history.versions {
                page.pair("", &version.kv);
                page.field("DeleteRevision", version.deleted);
            }
            page.field("Count", history.versions.len());
        }
        Output::Revisions(header, revisions) => {
            page.header(header.as_ref());
            for changes in revisions {
                page.field("ModRevision", changes.revision);
                page.field("Puts", changes.puts);
                page.field("Deletes", changes.deletes);
            }
            page.field("Count", revisions.len());
        }
        Output::Delete(response) => page.delete(response),
        Output::Txn(response) => page.txn(response),
        Output::LeaseGrant(response) => {
            page.header(response.header.as_ref());
            page.field("ID", response.id);
            page.field("TTL", response.ttl);
        }
        Output::LeaseRevoke(_, response) => page.header(response.header.as_ref()),
        Output::LeaseKeepAlive(response) => {
            page.header(response.header.as_ref());
            page.field("ID", response.id);
            page.field("TTL", response.ttl);
        }
        Output::LeaseTimeToLive(response, _) => {
            page.header(response.header.as_ref());
            page.field("ID", response.id);
            page.field("TTL", response.ttl);
            page.field("GrantedTTL", response.granted_ttl);
            for key in &response.keys {
                page.field("Key", quoted(key));
            }
        }
        Output::Leases(response) => {
            page.header(response.header.as_ref());
            for lease in &response.leases {
                page.field("ID", lease.id);
            }
        }
        Output::Watch(response) => {
            page.header(response.header.as_ref());
            for event in &response.events {
                page.field("Type", event_type(event));
                if let Some(pair) = &event.prev_kv {
                    page.pair("Prev", pair);
                }
                page.pair("", &event.kv.clone().unwrap_or_default());
            }
        }
        Output::Members(response) => page.members(response.header.as_ref(), &response.members),
        Output::MemberAdd(response) => page.members(response.header.as_ref(), &response.members),
        Output::MemberPromote(_, response) => page.members(response.header.as_ref(), &response.members),
        Output::MemberRemove(_, response) => page.members(response.header.as_ref(), &response.members),
        Output::MemberUpdate(_, response) => page.members(response.header.as_ref(), &response.members),
        Output::Health(list) => {
            for health in list {
                page.field("Endpoint", quoted(health.endpoint.as_bytes()));
                page.field("Health", health.error.is_none());
                page.field("Took", duration(health.took));
                page.field("Error", health.error.as_deref().unwrap_or(""));
                page.0.push('\n');
            }
        }
        Output::HashKv(list) => {
            for HashKv { endpoint, response } in list {
                page.header(response.header.as_ref());
                page.field("Endpoint", quoted(endpoint.as_bytes()));
                page.field("Hash", response.hash);
                page.0.push('\n');
            }
        }
        Output::Alarms(response) => {
            page.header(response.header.as_ref());
            for alarm in &response.alarms {
                page.field("MemberID", alarm.member_id);
                page.field("AlarmType", alarm.alarm().as_str_name());
                page.0.push('\n');
            }
        }
        Output::SnapshotHash(hash) => {
            page.field("Hash", hash.hash);
            page.field("Hash revision", hash.revision.0);
            page.field("Compact revision", hash.compacted.0);
        }
        Output::SnapshotStatus(summary) => {
            page.field("Hash", summary.hash);
            page.field("Revision", summary.revision);
            page.field("Keys", summary.keys);
            page.field("Size", summary.bytes);
            if let Some(map) = &summary.partitions {
                page.field("Partitions", map.partitions().len());
                map.rules().for_each(|rule| page.field("Rule", super::json::string(&rule.to_string())));
            }
        }
        Output::Status(list) => list.iter().for_each(|status| page.status(status)),
    }
    page.0.into_bytes()
}

/// The fields of a header.
pub(super) fn header(header: Option<&ResponseHeader>) -> String {
    let mut page = Page::default();
    page.header(header);
    page.0
}

#[derive(Default)]
struct Page(String);

impl Page {
    fn field(&mut self, name: &str, value: impl std::fmt::Display) {
        let _ = writeln!(self.0, "\"{name}\" : {value}");
    }

    fn header(&mut self, header: Option<&ResponseHeader>) {
        let header = header.copied().unwrap_or_default();
        self.field("ClusterID", header.cluster_id);
        self.field("MemberID", header.member_id);
        self.field("Revision", header.revision);
        self.field("RaftTerm", header.raft_term);
    }

    fn members(&mut self, header: Option<&ResponseHeader>, members: &[Member]) {
        self.header(header);
        for member in members {
            self.field("ID", member.id);
            self.field("Name", quoted(member.name.as_bytes()));
            for url in &member.peer_urls {
                self.field("PeerURL", quoted(url.as_bytes()));
            }
            for url in &member.client_urls {
                self.field("ClientURL", quoted(url.as_bytes()));
            }
            self.field("IsLearner", member.is_learner);
            self.0.push('\n');
        }
    }

    fn pair(&mut self, prefix: &str, pair: &KeyValue) {
        self.field(&format!("{prefix}Key"), quoted(&pair.key));
        self.field(&format!("{prefix}CreateRevision"), pair.create_revision);
        self.field(&format!("{prefix}ModRevision"), pair.mod_revision);
        self.field(&format!("{prefix}Version"), pair.version);
        self.field(&format!("{prefix}Value"), quoted(&pair.value));
        self.field(&format!("{prefix}Lease"), pair.lease);
    }

    fn put(&mut self, response: &PutResponse) {
        self.header(response.header.as_ref());
        if let Some(pair) = &response.prev_kv {
            self.pair("Prev", pair);
        }
    }

    fn get(&mut self, response: &RangeResponse) {
        self.header(response.header.as_ref());
        for pair in &response.kvs {
            self.pair("", pair);
        }
        self.field("More", response.more);
        self.field("Count", response.count);
    }

    fn delete(&mut self, response: &DeleteRangeResponse) {
        self.header(response.header.as_ref());
        self.field("Deleted", response.deleted);
        for pair in &response.prev_kvs {
            self.pair("Prev", pair);
        }
    }

    fn txn(&mut self, response: &TxnResponse) {
        self.header(response.header.as_ref());
        self.field("Succeeded", response.succeeded);
        for operation in &response.responses {
            match &operation.response {
                Some(Response::ResponsePut(response)) => self.put(response),
                Some(Response::ResponseRange(response)) => self.get(response),
                Some(Response::ResponseDeleteRange(response)) => self.delete(response),
                Some(Response::ResponseTxn(response)) => self.txn(response),
                None => self.field("Unknown", "\"empty response\""),
            }
        }
    }

    fn status(&mut self, status: &Status) {
        let response = &status.response;
        self.header(response.header.as_ref());
        self.field("Version", quoted(response.version.as_bytes()));
        self.field("DBSize", response.db_size);
        self.field("Leader", response.leader);
        self.field("IsLearner", response.is_learner);
        self.field("RaftIndex", response.raft_index);
        self.field("RaftTerm", response.raft_term);
        self.field("RaftAppliedIndex", response.raft_applied_index);
        self.field("Errors", format_args!("[{}]", response.errors.join(" ")));
        self.field("Endpoint", quoted(status.endpoint.as_bytes()));
        self.0.push('\n');
    }
}
