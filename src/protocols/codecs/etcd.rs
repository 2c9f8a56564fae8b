//! The messages of etcd's API and of its data file, and the gRPC methods that this project's
//! clients call.
//!
//! The messages have etcd's names. Messages with identical fields share one type. [`crate::schema`]
//! explains the notation.

use std::marker::PhantomData;

use crate::protobuf::{Message, bytes_field, number_in};
use crate::schema::{enums, messages};

enums! {
    EventType { Put = 0 "PUT", Delete = 1 "DELETE" }
    SortOrder { None = 0 "NONE", Ascend = 1 "ASCEND", Descend = 2 "DESCEND" }
    SortTarget {
        Key = 0 "KEY",
        Version = 1 "VERSION",
        Create = 2 "CREATE",
        Mod = 3 "MOD",
        Value = 4 "VALUE",
    }
    CompareResult {
        Equal = 0 "EQUAL",
        Greater = 1 "GREATER",
        Less = 2 "LESS",
        NotEqual = 3 "NOT_EQUAL",
    }
    CompareTarget {
        Version = 0 "VERSION",
        Create = 1 "CREATE",
        Mod = 2 "MOD",
        Value = 3 "VALUE",
        Lease = 4 "LEASE",
    }
    FilterType { NoPut = 0 "NOPUT", NoDelete = 1 "NODELETE" }
    AlarmAction { Get = 0 "GET", Activate = 1 "ACTIVATE", Deactivate = 2 "DEACTIVATE" }
    AlarmType { None = 0 "NONE", NoSpace = 1 "NOSPACE", Corrupt = 2 "CORRUPT" }
    DowngradeAction { Validate = 0 "VALIDATE", Enable = 1 "ENABLE", Cancel = 2 "CANCEL" }
    PermissionType { Read = 0 "READ", Write = 1 "WRITE", ReadWrite = 2 "READWRITE" }
    ServingStatus {
        Unknown = 0 "UNKNOWN",
        Serving = 1 "SERVING",
        NotServing = 2 "NOT_SERVING",
        ServiceUnknown = 3 "SERVICE_UNKNOWN",
    }
}

// Messages that several services use.
messages! {
    #[derive(Copy)]
    ResponseHeader {
        cluster_id: uint64 = 1 as CLUSTER_ID,
        member_id: uint64 = 2 as MEMBER_ID,
        revision: as_u64 = 3 as REVISION,
        raft_term: uint64 = 4 as RAFT_TERM,
    }
    /// Any request without fields.
    EmptyRequest {}
    /// Any response that has only a header. All responses keep their header in field 1, so this
    /// type can decode any response's header.
    EmptyResponse { header: ResponseHeader = 1 as HEADER }
    KeyValue {
        key: bytes = 1 as KEY,
        create_revision: as_u64 = 2 as CREATE_REVISION,
        mod_revision: as_u64 = 3 as MOD_REVISION,
        version: as_u64 = 4 as VERSION,
        value: bytes = 5 as VALUE,
        lease: as_u64 = 6 as LEASE,
    }
}

// The KV service.
messages! {
    RangeRequest {
        key: bytes = 1 as KEY,
        range_end: bytes = 2 as RANGE_END,
        limit: int64 = 3 as LIMIT,
        revision: as_u64 = 4 as REVISION,
        sort_order: (enum SortOrder) = 5 as SORT_ORDER,
        sort_target: (enum SortTarget) = 6 as SORT_TARGET,
        serializable: bool = 7 as SERIALIZABLE,
        keys_only: bool = 8 as KEYS_ONLY,
        count_only: bool = 9 as COUNT_ONLY,
        min_mod_revision: as_u64 = 10 as MIN_MOD_REVISION,
        max_mod_revision: as_u64 = 11 as MAX_MOD_REVISION,
        min_create_revision: as_u64 = 12 as MIN_CREATE_REVISION,
        max_create_revision: as_u64 = 13 as MAX_CREATE_REVISION,
    }
    RangeResponse {
        header: ResponseHeader = 1,
        kvs: [KeyValue] = 2 as KVS,
        more: bool = 3 as MORE,
        count: as_u64 = 4 as COUNT,
    }
    RangeStreamResponse { range_response: RangeResponse = 1 as RANGE_RESPONSE }
    PutRequest {
        key: bytes = 1 as KEY,
        value: bytes = 2 as VALUE,
        lease: as_u64 = 3 as LEASE,
        prev_kv: bool = 4 as PREV_KV,
        ignore_value: bool = 5 as IGNORE_VALUE,
        ignore_lease: bool = 6 as IGNORE_LEASE,
    }
    PutResponse { header: ResponseHeader = 1, prev_kv: KeyValue = 2 as PREV_KV }
    DeleteRangeRequest {
        key: bytes = 1 as KEY,
        range_end: bytes = 2 as RANGE_END,
        prev_kv: bool = 3 as PREV_KV,
    }
    DeleteRangeResponse {
        header: ResponseHeader = 1,
        deleted: as_u64 = 2 as DELETED,
        prev_kvs: [KeyValue] = 3 as PREV_KVS,
    }
    Compare oneof(4, 8) {
        result: (enum CompareResult) = 1 as RESULT,
        target: (enum CompareTarget) = 2 as TARGET,
        key: bytes = 3 as KEY,
        version: (optional as_u64) = 4 as VERSION,
        create_revision: (optional as_u64) = 5 as CREATE_REVISION,
        mod_revision: (optional as_u64) = 6 as MOD_REVISION,
        value: (optional bytes) = 7 as VALUE,
        lease: (optional as_u64) = 8 as LEASE,
        range_end: bytes = 64 as RANGE_END,
    }
    RequestOp oneof(1, 4) {
        range "request_range": RangeRequest = 1 as RANGE,
        put "request_put": PutRequest = 2 as PUT,
        delete_range "request_delete_range": DeleteRangeRequest = 3 as DELETE_RANGE,
        txn "request_txn": TxnRequest = 4 as TXN,
    }
    /// The response to a [`RequestOp`]. Each kind of response has the same field number as its
    /// request.
    ResponseOp oneof(1, 4) {
        range "response_range": RangeResponse = 1 as RANGE,
        put "response_put": PutResponse = 2 as PUT,
        delete_range "response_delete_range": DeleteRangeResponse = 3 as DELETE_RANGE,
        txn "response_txn": TxnResponse = 4 as TXN,
    }
    TxnRequest {
        compare: [Compare] = 1 as COMPARE,
        success: [RequestOp] = 2 as SUCCESS,
        failure: [RequestOp] = 3 as FAILURE,
    }
    TxnResponse {
        header: ResponseHeader = 1,
        succeeded: bool = 2 as SUCCEEDED,
        responses: [ResponseOp] = 3 as RESPONSES,
    }
    CompactionRequest { revision: as_u64 = 1, physical: bool = 2 }
}

// The Watch service.
messages! {
    WatchRequest oneof(1, 3) {
        create "create_request": WatchCreateRequest = 1 as CREATE,
        cancel "cancel_request": WatchCancelRequest = 2 as CANCEL,
        progress "progress_request": EmptyRequest = 3 as PROGRESS,
    }
    WatchCreateRequest {
        key: bytes = 1 as KEY,
        range_end: bytes = 2 as RANGE_END,
        start_revision: as_u64 = 3 as START_REVISION,
        progress_notify: bool = 4 as PROGRESS_NOTIFY,
        filters: [(enum FilterType)] = 5 as FILTERS,
        prev_kv: bool = 6 as PREV_KV,
        watch_id: int64 = 7 as WATCH_ID,
        fragment: bool = 8 as FRAGMENT,
    }
    WatchCancelRequest { watch_id: int64 = 1 as WATCH_ID }
    WatchResponse {
        header: ResponseHeader = 1,
        watch_id: int64 = 2 as WATCH_ID,
        created: bool = 3 as CREATED,
        canceled: bool = 4 as CANCELED,
        compact_revision: as_u64 = 5 as COMPACT_REVISION,
        cancel_reason: string = 6 as CANCEL_REASON,
        fragment: bool = 7 as FRAGMENT,
        events: [Event] = 11 as EVENTS,
    }
    Event {
        kind "type": (enum EventType) = 1 as TYPE,
        kv: KeyValue = 2 as KV,
        prev_kv: KeyValue = 3 as PREV_KV,
    }
}

// The Lease service.
messages! {
    /// Represents etcd's `LeaseRevokeRequest`, `LeaseKeepAliveRequest` and `LeaseStatus`.
    LeaseId { id "ID": as_u64 = 1 as ID }
    LeaseGrantRequest { ttl "TTL": as_u64 = 1 as TTL, id "ID": as_u64 = 2 as ID }
    LeaseGrantResponse {
        header: ResponseHeader = 1,
        id "ID": as_u64 = 2 as ID,
        ttl "TTL": as_u64 = 3 as TTL,
        error: string = 4,
    }
    LeaseKeepAliveResponse {
        header: ResponseHeader = 1,
        id "ID": as_u64 = 2 as ID,
        ttl "TTL": int64 = 3 as TTL,
    }
    LeaseTimeToLiveRequest { id "ID": as_u64 = 1 as ID, keys: bool = 2 as KEYS }
    LeaseTimeToLiveResponse {
        header: ResponseHeader = 1,
        id "ID": as_u64 = 2 as ID,
        ttl "TTL": int64 = 3 as TTL,
        granted_ttl "grantedTTL": as_u64 = 4 as GRANTED_TTL,
        keys: [bytes] = 5 as KEYS,
    }
    LeaseLeasesResponse { header: ResponseHeader = 1, leases: [LeaseId] = 2 as LEASES }
}

// The Lock and Election services.
messages! {
    LockRequest { name: bytes = 1, lease: as_u64 = 2 }
    LockResponse { header: ResponseHeader = 1, key: bytes = 2 }
    UnlockRequest { key: bytes = 1 }
    CampaignRequest { name: bytes = 1, lease: as_u64 = 2, value: bytes = 3 }
    CampaignResponse { header: ResponseHeader = 1, leader: LeaderKey = 2 }
    LeaderKey { name: bytes = 1, key: bytes = 2, rev: as_u64 = 3, lease: as_u64 = 4 }
    /// This type also represents a `ResignRequest`, which has no value.
    ProclaimRequest { leader: LeaderKey = 1, value: bytes = 2 }
    LeaderRequest { name: bytes = 1 }
    LeaderResponse { header: ResponseHeader = 1, kv: KeyValue = 2 as KV }
}

// The Cluster service.
messages! {
    Member {
        id "ID": uint64 = 1,
        name: string = 2,
        peer_urls "peerURLs": [string] = 3,
        client_urls "clientURLs": [string] = 4,
        is_learner "isLearner": bool = 5,
    }
    /// Represents etcd's `MemberRemoveRequest` and `MemberPromoteRequest`.
    MemberId { id "ID": uint64 = 1 }
    MemberAddRequest { peer_urls "peerURLs": [string] = 1, is_learner "isLearner": bool = 2 }
    MemberAddResponse { header: ResponseHeader = 1, member: Member = 2, members: [Member] = 3 }
    MemberUpdateRequest { id "ID": uint64 = 1, peer_urls "peerURLs": [string] = 2 }
    MemberListRequest { linearizable: bool = 1 }
    /// This type is also the response to the removal, update or promotion of a member.
    MemberListResponse { header: ResponseHeader = 1, members: [Member] = 2 }
}

// The Maintenance service.
messages! {
    MoveLeaderRequest { target_id "targetID": uint64 = 1 }
    StatusResponse {
        header: ResponseHeader = 1,
        version: string = 2,
        db_size "dbSize": as_u64 = 3,
        leader: uint64 = 4,
        raft_index "raftIndex": uint64 = 5,
        raft_term "raftTerm": uint64 = 6,
        raft_applied_index "raftAppliedIndex": uint64 = 7,
        errors: [string] = 8,
        db_size_in_use "dbSizeInUse": as_u64 = 9,
        is_learner "isLearner": bool = 10,
        storage_version "storageVersion": string = 11,
        db_size_quota "dbSizeQuota": as_u64 = 12,
        downgrade_info "downgradeInfo": DowngradeInfo = 13,
    }
    DowngradeInfo { enabled: bool = 1, target_version "targetVersion": string = 2 }
    AlarmRequest {
        action: (enum AlarmAction) = 1,
        member_id "memberID": uint64 = 2,
        alarm: (enum AlarmType) = 3,
    }
    AlarmMember { member_id "memberID": uint64 = 1, alarm: (enum AlarmType) = 2 }
    AlarmResponse { header: ResponseHeader = 1, alarms: [AlarmMember] = 2 }
    DowngradeRequest { action: (enum DowngradeAction) = 1, version: string = 2 }
    DowngradeResponse { header: ResponseHeader = 1, version: string = 2 }
    HashKvRequest { revision: as_u64 = 1 }
    /// This type also represents a `HashResponse`, which has only the first two fields.
    HashKvResponse {
        header: ResponseHeader = 1,
        hash: uint32 = 2,
        compact_revision: int64 = 3,
        hash_revision: as_u64 = 4,
    }
    SnapshotResponse {
        header: ResponseHeader = 1,
        remaining_bytes: uint64 = 2,
        blob: bytes = 3,
        version: string = 4,
    }
}

// The Auth service.
messages! {
    AuthStatusResponse {
        header: ResponseHeader = 1,
        enabled: bool = 2,
        auth_revision "authRevision": uint64 = 3,
    }
    AuthenticateRequest { name: string = 1, password: string = 2 }
    AuthenticateResponse { header: ResponseHeader = 1, token: string = 2 as TOKEN }
    /// Represents etcd's `AuthUserGetRequest`, `AuthUserDeleteRequest` and `AuthRoleAddRequest`.
    AuthNameRequest { name: string = 1 }
    /// Represents etcd's `AuthRoleGetRequest` and `AuthRoleDeleteRequest`.
    AuthRoleRequest { role: string = 1 }
    AuthUserAddRequest {
        name: string = 1,
        password: string = 2,
        options: UserAddOptions = 3,
        hashed_password "hashedPassword": string = 4,
    }
    UserAddOptions { no_password: bool = 1 }
    AuthUserChangePasswordRequest {
        name: string = 1,
        password: string = 2,
        hashed_password "hashedPassword": string = 3,
    }
    AuthUserGrantRoleRequest { user: string = 1, role: string = 2 }
    AuthUserRevokeRoleRequest { name: string = 1, role: string = 2 }
    AuthUserListResponse { header: ResponseHeader = 1, users: [string] = 2 }
    /// This type also represents an `AuthUserGetResponse`.
    AuthRoleListResponse { header: ResponseHeader = 1, roles: [string] = 2 }
    AuthRoleGetResponse { header: ResponseHeader = 1, perm: [Permission] = 2 }
    AuthRoleGrantPermissionRequest { name: string = 1, perm: Permission = 2 }
    AuthRoleRevokePermissionRequest { role: string = 1, key: bytes = 2, range_end: bytes = 3 }
    Permission {
        perm_type "permType": (enum PermissionType) = 1,
        key: bytes = 2,
        range_end: bytes = 3,
    }
}

// The records of etcd's data file.
messages! {
    /// A stored user. `password` is a bcrypt hash, and `roles` is sorted.
    User { name: bytes = 1, password: bytes = 2, roles: [bytes] = 3, options: UserAddOptions = 4 }
    /// A stored role. Its permissions are sorted by key.
    Role { name: bytes = 1, permissions "keyPermission": [Permission] = 2 }
    /// A stored lease. `remaining_ttl` is the time that was left at etcd's last lease checkpoint,
    /// or 0. Both TTLs are in seconds.
    Lease { id "ID": as_u64 = 1, ttl "TTL": as_u64 = 2, remaining_ttl "RemainingTTL": as_u64 = 3 }
}

// gRPC's standard health service.
messages! {
    HealthCheckRequest { service: string = 1 }
    HealthCheckResponse { status: (enum ServingStatus) = 1 }
    HealthListResponse { statuses: [HealthListEntry] = 1 }
    /// An entry of the map from service names to their statuses.
    HealthListEntry { key: (optional bytes) = 1, value: HealthCheckResponse = 2 }
}

/// The revision in the header of any encoded response.
pub fn header_revision(response: &[u8]) -> u64 {
    number_in(bytes_field(response, EmptyResponse::HEADER), ResponseHeader::REVISION)
}

/// A gRPC method: its path, and the types of its messages.
pub struct Rpc<Request, Response> {
    pub path: &'static str,
    messages: PhantomData<fn(Request) -> Response>,
}

impl<Request: Message, Response> Rpc<Request, Response> {
    /// Returns the path and the encoded request.
    pub fn encode(&self, request: &Request) -> (&'static str, Vec<u8>) {
        (self.path, request.encode_to_vec())
    }
}

/// The methods that this project's clients call.
pub mod rpc {
    use super::*;

    const fn method<Request, Response>(path: &'static str) -> Rpc<Request, Response> {
        Rpc { path, messages: PhantomData }
    }

    pub const RANGE: Rpc<RangeRequest, RangeResponse> = method("/etcdserverpb.KV/Range");
    pub const RANGE_STREAM: Rpc<RangeRequest, RangeStreamResponse> =
        method("/etcdserverpb.KV/RangeStream");
    pub const PUT: Rpc<PutRequest, PutResponse> = method("/etcdserverpb.KV/Put");
    pub const DELETE_RANGE: Rpc<DeleteRangeRequest, DeleteRangeResponse> =
        method("/etcdserverpb.KV/DeleteRange");
    pub const TXN: Rpc<TxnRequest, TxnResponse> = method("/etcdserverpb.KV/Txn");
    pub const COMPACT: Rpc<CompactionRequest, EmptyResponse> = method("/etcdserverpb.KV/Compact");
    pub const WATCH: Rpc<WatchRequest, WatchResponse> = method("/etcdserverpb.Watch/Watch");
    pub const LEASE_GRANT: Rpc<LeaseGrantRequest, LeaseGrantResponse> =
        method("/etcdserverpb.Lease/LeaseGrant");
    pub const LEASE_REVOKE: Rpc<LeaseId, EmptyResponse> = method("/etcdserverpb.Lease/LeaseRevoke");
    pub const LEASE_KEEP_ALIVE: Rpc<LeaseId, LeaseKeepAliveResponse> =
        method("/etcdserverpb.Lease/LeaseKeepAlive");
    pub const LEASE_TIME_TO_LIVE: Rpc<LeaseTimeToLiveRequest, LeaseTimeToLiveResponse> =
        method("/etcdserverpb.Lease/LeaseTimeToLive");
    pub const LEASE_LEASES: Rpc<EmptyRequest, LeaseLeasesResponse> =
        method("/etcdserverpb.Lease/LeaseLeases");
    pub const LOCK: Rpc<LockRequest, LockResponse> = method("/v3lockpb.Lock/Lock");
    pub const UNLOCK: Rpc<UnlockRequest, EmptyResponse> = method("/v3lockpb.Lock/Unlock");
    pub const MEMBER_LIST: Rpc<MemberListRequest, MemberListResponse> =
        method("/etcdserverpb.Cluster/MemberList");
    pub const MEMBER_UPDATE: Rpc<MemberUpdateRequest, MemberListResponse> =
        method("/etcdserverpb.Cluster/MemberUpdate");
    pub const MEMBER_REMOVE: Rpc<MemberId, MemberListResponse> =
        method("/etcdserverpb.Cluster/MemberRemove");
    pub const MOVE_LEADER: Rpc<MoveLeaderRequest, EmptyResponse> =
        method("/etcdserverpb.Maintenance/MoveLeader");
    pub const STATUS: Rpc<EmptyRequest, StatusResponse> =
        method("/etcdserverpb.Maintenance/Status");
    pub const ALARM: Rpc<AlarmRequest, AlarmResponse> = method("/etcdserverpb.Maintenance/Alarm");
    pub const HASH_KV: Rpc<HashKvRequest, HashKvResponse> =
        method("/etcdserverpb.Maintenance/HashKV");
    pub const SNAPSHOT: Rpc<EmptyRequest, SnapshotResponse> =
        method("/etcdserverpb.Maintenance/Snapshot");
    pub const AUTHENTICATE: Rpc<AuthenticateRequest, AuthenticateResponse> =
        method("/etcdserverpb.Auth/Authenticate");
    pub const AUTH_ENABLE: Rpc<EmptyRequest, EmptyResponse> =
        method("/etcdserverpb.Auth/AuthEnable");
    pub const AUTH_DISABLE: Rpc<EmptyRequest, EmptyResponse> =
        method("/etcdserverpb.Auth/AuthDisable");
    pub const AUTH_STATUS: Rpc<EmptyRequest, AuthStatusResponse> =
        method("/etcdserverpb.Auth/AuthStatus");
    pub const USER_ADD: Rpc<AuthUserAddRequest, EmptyResponse> =
        method("/etcdserverpb.Auth/UserAdd");
    pub const USER_GET: Rpc<AuthNameRequest, AuthRoleListResponse> =
        method("/etcdserverpb.Auth/UserGet");
    pub const USER_LIST: Rpc<EmptyRequest, AuthUserListResponse> =
        method("/etcdserverpb.Auth/UserList");
    pub const USER_DELETE: Rpc<AuthNameRequest, EmptyResponse> =
        method("/etcdserverpb.Auth/UserDelete");
    pub const USER_GRANT_ROLE: Rpc<AuthUserGrantRoleRequest, EmptyResponse> =
        method("/etcdserverpb.Auth/UserGrantRole");
    pub const ROLE_ADD: Rpc<AuthNameRequest, EmptyResponse> = method("/etcdserverpb.Auth/RoleAdd");
    pub const ROLE_LIST: Rpc<EmptyRequest, AuthRoleListResponse> =
        method("/etcdserverpb.Auth/RoleList");
    pub const ROLE_DELETE: Rpc<AuthNameRequest, EmptyResponse> =
        method("/etcdserverpb.Auth/RoleDelete");
    pub const HEALTH_CHECK: Rpc<HealthCheckRequest, HealthCheckResponse> =
        method("/grpc.health.v1.Health/Check");
}
