//! The unary methods that the command-line tools call: the path and the response type for each request type.
//!
//! A test compares the table with the descriptors generated from `proto/`.

use api::sinew::v1;
use api::{etcdserverpb as pb, v3electionpb, v3lockpb};
use prost::Message;

/// The request of a unary method.
pub trait UnaryRequest: Message {
    /// The gRPC path of the method.
    const PATH: &'static str;
    /// The response of the method.
    type Response: Message + Default;
}

macro_rules! methods {
    ($($path:literal: $request:ty => $response:ty,)*) => {
        $(impl UnaryRequest for $request {
            const PATH: &'static str = $path;
            type Response = $response;
        })*

        #[cfg(test)]
        const METHODS: &[[&str; 3]] = &[$([$path, stringify!($request), stringify!($response)]),*];
    };
}

methods! {
    "/etcdserverpb.KV/Range": pb::RangeRequest => pb::RangeResponse,
    "/etcdserverpb.KV/Put": pb::PutRequest => pb::PutResponse,
    "/etcdserverpb.KV/DeleteRange": pb::DeleteRangeRequest => pb::DeleteRangeResponse,
    "/etcdserverpb.KV/Txn": pb::TxnRequest => pb::TxnResponse,
    "/etcdserverpb.KV/Compact": pb::CompactionRequest => pb::CompactionResponse,
    "/etcdserverpb.Lease/LeaseGrant": pb::LeaseGrantRequest => pb::LeaseGrantResponse,
    "/etcdserverpb.Lease/LeaseRevoke": pb::LeaseRevokeRequest => pb::LeaseRevokeResponse,
    "/etcdserverpb.Lease/LeaseTimeToLive": pb::LeaseTimeToLiveRequest => pb::LeaseTimeToLiveResponse,
    "/etcdserverpb.Lease/LeaseLeases": pb::LeaseLeasesRequest => pb::LeaseLeasesResponse,
    "/etcdserverpb.Cluster/MemberAdd": pb::MemberAddRequest => pb::MemberAddResponse,
    "/etcdserverpb.Cluster/MemberRemove": pb::MemberRemoveRequest => pb::MemberRemoveResponse,
    "/etcdserverpb.Cluster/MemberUpdate": pb::MemberUpdateRequest => pb::MemberUpdateResponse,
    "/etcdserverpb.Cluster/MemberList": pb::MemberListRequest => pb::MemberListResponse,
    "/etcdserverpb.Cluster/MemberPromote": pb::MemberPromoteRequest => pb::MemberPromoteResponse,
    "/etcdserverpb.Maintenance/Alarm": pb::AlarmRequest => pb::AlarmResponse,
    "/etcdserverpb.Maintenance/Status": pb::StatusRequest => pb::StatusResponse,
    "/etcdserverpb.Maintenance/Defragment": pb::DefragmentRequest => pb::DefragmentResponse,
    "/etcdserverpb.Maintenance/HashKV": pb::HashKvRequest => pb::HashKvResponse,
    "/etcdserverpb.Maintenance/MoveLeader": pb::MoveLeaderRequest => pb::MoveLeaderResponse,
    "/etcdserverpb.Maintenance/Downgrade": pb::DowngradeRequest => pb::DowngradeResponse,
    "/etcdserverpb.Auth/AuthEnable": pb::AuthEnableRequest => pb::AuthEnableResponse,
    "/etcdserverpb.Auth/AuthDisable": pb::AuthDisableRequest => pb::AuthDisableResponse,
    "/etcdserverpb.Auth/AuthStatus": pb::AuthStatusRequest => pb::AuthStatusResponse,
    "/etcdserverpb.Auth/Authenticate": pb::AuthenticateRequest => pb::AuthenticateResponse,
    "/etcdserverpb.Auth/UserAdd": pb::AuthUserAddRequest => pb::AuthUserAddResponse,
    "/etcdserverpb.Auth/UserGet": pb::AuthUserGetRequest => pb::AuthUserGetResponse,
    "/etcdserverpb.Auth/UserList": pb::AuthUserListRequest => pb::AuthUserListResponse,
    "/etcdserverpb.Auth/UserDelete": pb::AuthUserDeleteRequest => pb::AuthUserDeleteResponse,
    "/etcdserverpb.Auth/UserChangePassword": pb::AuthUserChangePasswordRequest => pb::AuthUserChangePasswordResponse,
    "/etcdserverpb.Auth/UserGrantRole": pb::AuthUserGrantRoleRequest => pb::AuthUserGrantRoleResponse,
    "/etcdserverpb.Auth/UserRevokeRole": pb::AuthUserRevokeRoleRequest => pb::AuthUserRevokeRoleResponse,
    "/etcdserverpb.Auth/RoleAdd": pb::AuthRoleAddRequest => pb::AuthRoleAddResponse,
    "/etcdserverpb.Auth/RoleGet": pb::AuthRoleGetRequest => pb::AuthRoleGetResponse,
    "/etcdserverpb.Auth/RoleList": pb::AuthRoleListRequest => pb::AuthRoleListResponse,
    "/etcdserverpb.Auth/RoleDelete": pb::AuthRoleDeleteRequest => pb::AuthRoleDeleteResponse,
    "/etcdserverpb.Auth/RoleGrantPermission": pb::AuthRoleGrantPermissionRequest => pb::AuthRoleGrantPermissionResponse,
    "/etcdserverpb.Auth/RoleRevokePermission":
        pb::AuthRoleRevokePermissionRequest => pb::AuthRoleRevokePermissionResponse,
    "/v3lockpb.Lock/Lock": v3lockpb::LockRequest => v3lockpb::LockResponse,
    "/v3lockpb.Lock/Unlock": v3lockpb::UnlockRequest => v3lockpb::UnlockResponse,
    "/v3electionpb.Election/Campaign": v3electionpb::CampaignRequest => v3electionpb::CampaignResponse,
    "/sinew.v1.Events/List": v1::ListEventsRequest => v1::ListEventsResponse,
    "/sinew.v1.Import/Status": v1::ImportStatusRequest => v1::ImportStatusResponse,
    "/sinew.v1.Import/Changes": v1::ImportChangesRequest => v1::ImportResponse,
    "/sinew.v1.Import/Leases": v1::ImportLeasesRequest => v1::ImportResponse,
    "/sinew.v1.Import/Users": v1::ImportUsersRequest => v1::ImportResponse,
    "/sinew.v1.Import/Finish": v1::ImportFinishRequest => v1::ImportResponse,
    "/sinew.v1.Insight/Top": v1::TopRequest => v1::TopResponse,
    "/sinew.v1.Jobs/Time": v1::TimeRequest => v1::TimeResponse,
    "/sinew.v1.Limits/Set": v1::SetLimitRequest => v1::SetLimitResponse,
    "/sinew.v1.Limits/Remove": v1::RemoveLimitRequest => v1::RemoveLimitResponse,
    "/sinew.v1.Limits/List": v1::ListLimitsRequest => v1::ListLimitsResponse,
    "/sinew.v1.Nodes/Availability": v1::AvailabilityRequest => v1::ListNodesResponse,
    "/sinew.v1.Nodes/List": v1::ListNodesRequest => v1::ListNodesResponse,
    "/sinew.v1.Nodes/Token": v1::JoinTokenRequest => v1::JoinTokenResponse,
    "/sinew.v1.Nodes/Drain": v1::DrainNodeRequest => v1::NodeChangeResponse,
    "/sinew.v1.Nodes/Remove": v1::RemoveNodeRequest => v1::NodeChangeResponse,
    "/sinew.v1.Nodes/Configure": v1::ConfigureNodesRequest => v1::NodeChangeResponse,
    "/sinew.v1.Nodes/RecoverPartition": v1::RecoverPartitionRequest => v1::RecoverPartitionResponse,
    "/sinew.v1.Nodes/Grow": v1::GrowRequest => v1::GrowResponse,
    "/sinew.v1.Nodes/Advise": v1::AdviseRequest => v1::AdviseResponse,
    "/sinew.v1.Partitions/List": v1::ListPartitionsRequest => v1::ListPartitionsResponse,
    "/sinew.v1.Partitions/Locate": v1::LocateRequest => v1::LocateResponse,
    "/sinew.v1.Partitions/AddRule": v1::AddRuleRequest => v1::AddRuleResponse,
    "/sinew.v1.Partitions/Transactions": v1::ListTransactionsRequest => v1::ListTransactionsResponse,
    "/sinew.v1.Partitions/Resolve": v1::ResolveRequest => v1::ResolveResponse,
    "/sinew.v1.Replication/Status": v1::ReplicationStatusRequest => v1::ReplicationStatusResponse,
    "/sinew.v1.Replication/Report": v1::ReportProgressRequest => v1::ReportProgressResponse,
    "/sinew.v1.Replication/Forget": v1::ForgetBackupRequest => v1::ForgetBackupResponse,
    "/sinew.v1.Replication/Fence": v1::FenceRequest => v1::FenceResponse,
}

#[cfg(test)]
mod tests {
    use prost_types::FileDescriptorSet;

    use super::*;

    /// Whether `proto/` declares a unary method with this path and these types.
    fn is_declared([path, request, response]: [&str; 3]) -> bool {
        // The generator changes the case of acronyms, as in `HashKvRequest`.
        let name = |qualified: &str| qualified.rsplit(['.', ':', ' ']).next().map(str::to_lowercase);
        let files = FileDescriptorSet::decode(api::FILE_DESCRIPTOR_SET).expect("valid descriptors").file;
        let mut services = files.iter().flat_map(|file| file.service.iter().map(move |service| (file, service)));
        services.any(|(file, service)| {
            service.method.iter().any(|method| {
                path == format!("/{}.{}/{}", file.package(), service.name(), method.name())
                    && name(request) == name(method.input_type())
                    && name(response) == name(method.output_type())
                    && !method.client_streaming()
                    && !method.server_streaming()
            })
        })
    }

    #[test]
    fn every_method_matches_its_declaration() {
        for &method in METHODS {
            assert!(is_declared(method), "{method:?}");
        }
    }

    #[test]
    fn wrong_paths_types_and_streaming_methods_are_detected() {
        for method in [
            ["/etcdserverpb.Kv/Put", "PutRequest", "PutResponse"],
            ["/etcdserverpb.KV/Put", "TxnRequest", "PutResponse"],
            ["/etcdserverpb.KV/Put", "PutRequest", "TxnResponse"],
            ["/etcdserverpb.KV/RangeStream", "RangeRequest", "RangeStreamResponse"],
        ] {
            assert!(!is_declared(method), "{method:?}");
        }
    }
}
