//! A request and a response for each route, as JSON and as generated types.

use bytes::Bytes;
use prost::Message;
use serde_json::{Value, json};
use store_api::etcdserverpb as pb;
use store_api::etcdserverpb::watch_request::RequestUnion;
use store_api::{authpb, mvccpb, v3electionpb, v3lockpb};

pub(super) struct Case {
    pub(super) path: &'static str,
    pub(super) request_json: Value,
    pub(super) request: Bytes,
    pub(super) response: Bytes,
    pub(super) response_json: Value,
    pub(super) streams: bool,
}

/// One message in both of its forms.
struct Sample<M> {
    json: Value,
    message: M,
}

fn sample<M>(json: Value, message: M) -> Sample<M> {
    Sample { json, message }
}

fn case(path: &'static str, request: Sample<impl Message>, response: Sample<impl Message>) -> Case {
    Case {
        path,
        request_json: request.json,
        request: request.message.encode_to_vec().into(),
        response: response.message.encode_to_vec().into(),
        response_json: response.json,
        streams: [
            "watch",
            "lease/keepalive",
            "maintenance/snapshot",
            "election/observe",
        ]
        .contains(&path),
    }
}

/// Includes numbers that a double cannot represent.
fn header() -> Option<pb::ResponseHeader> {
    Some(pb::ResponseHeader {
        cluster_id: u64::MAX,
        member_id: (1 << 53) + 1,
        revision: 7,
        raft_term: 2,
    })
}

fn header_json() -> Value {
    json!({
        "cluster_id": "18446744073709551615", "member_id": "9007199254740993",
        "revision": "7", "raft_term": "2",
    })
}

/// Stands in for any response that has only a header.
fn only_header() -> Sample<pb::PutResponse> {
    let response = pb::PutResponse {
        header: header(),
        prev_kv: None,
    };
    sample(json!({ "header": header_json() }), response)
}

fn key_value() -> mvccpb::KeyValue {
    mvccpb::KeyValue {
        key: "foo".into(),
        create_revision: 2,
        mod_revision: 7,
        version: 3,
        value: "bar".into(),
        lease: 9,
    }
}

fn key_value_json() -> Value {
    json!({
        "key": "Zm9v", "create_revision": "2", "mod_revision": "7", "version": "3",
        "value": "YmFy", "lease": "9",
    })
}

fn key(key: &'static str) -> pb::RangeRequest {
    pb::RangeRequest {
        key: key.into(),
        ..Default::default()
    }
}

pub(super) fn all() -> Vec<Case> {
    let groups = [
        ranges_and_writes(),
        vec![txn()],
        watches(),
        leases(),
        locks(),
        elections(),
        members(),
        status_and_hashes(),
        maintenance(),
        authentication(),
        users(),
        roles(),
    ];
    groups.into_iter().flatten().collect()
}

fn range() -> Sample<pb::RangeRequest> {
    let request = pb::RangeRequest {
        range_end: "fop".into(),
        limit: 3,
        revision: 6,
        sort_order: 2,
        sort_target: 4,
        serializable: true,
        keys_only: true,
        count_only: true,
        min_mod_revision: 1,
        max_mod_revision: 2,
        min_create_revision: 3,
        max_create_revision: 4,
        ..key("foo")
    };
    let json = json!({
        "key": "Zm9v", "range_end": "Zm9w", "limit": "3", "revision": "6",
        "sort_order": "DESCEND", "sort_target": "VALUE", "serializable": true,
        "keys_only": true, "count_only": true, "min_mod_revision": "1",
        "max_mod_revision": "2", "min_create_revision": "3", "max_create_revision": "4",
    });
    sample(json, request)
}

fn put() -> Sample<pb::PutRequest> {
    let request = pb::PutRequest {
        key: "foo".into(),
        value: "bar".into(),
        lease: 9,
        prev_kv: true,
        ignore_value: true,
        ignore_lease: true,
    };
    let json = json!({
        "key": "Zm9v", "value": "YmFy", "lease": "9", "prev_kv": true, "ignore_value": true,
        "ignore_lease": true,
    });
    sample(json, request)
}

fn delete() -> Sample<pb::DeleteRangeRequest> {
    let request = pb::DeleteRangeRequest {
        key: "foo".into(),
        range_end: "fop".into(),
        prev_kv: true,
    };
    let json = json!({ "key": "Zm9v", "range_end": "Zm9w", "prev_kv": true });
    sample(json, request)
}

fn deleted() -> Sample<pb::DeleteRangeResponse> {
    let response = pb::DeleteRangeResponse {
        header: header(),
        deleted: 1,
        prev_kvs: vec![key_value()],
    };
    let expected =
        json!({ "header": header_json(), "deleted": "1", "prev_kvs": [key_value_json()] });
    sample(expected, response)
}

fn ranges_and_writes() -> Vec<Case> {
    let found = pb::RangeResponse {
        header: header(),
        kvs: vec![key_value(), mvccpb::KeyValue::default()],
        more: true,
        count: 4,
    };
    let found_json = json!({ "header": header_json(), "kvs": [key_value_json(), {}], "more": true, "count": "4" });
    let written = pb::PutResponse {
        header: header(),
        prev_kv: Some(key_value()),
    };
    let written_json = json!({ "header": header_json(), "prev_kv": key_value_json() });
    let compact = pb::CompactionRequest {
        revision: 5,
        physical: true,
    };
    let compact_json = json!({ "revision": "5", "physical": true });
    vec![
        case("kv/range", range(), sample(found_json, found)),
        case("kv/put", put(), sample(written_json, written)),
        case("kv/deleterange", delete(), deleted()),
        case(
            "kv/compaction",
            sample(compact_json, compact),
            only_header(),
        ),
    ]
}

fn txn() -> Case {
    use pb::compare::TargetUnion;
    use pb::request_op::Request as Op;
    use pb::response_op::Response as Part;

    let op = |request| pb::RequestOp {
        request: Some(request),
    };
    let part = |response| pb::ResponseOp {
        response: Some(response),
    };
    let nested = pb::TxnRequest {
        success: vec![op(Op::RequestDeleteRange(delete().message))],
        ..Default::default()
    };
    let request = pb::TxnRequest {
        compare: vec![pb::Compare {
            result: 3,
            target: 2,
            key: "foo".into(),
            // Set to zero, which is not the same as not set.
            target_union: Some(TargetUnion::ModRevision(0)),
            range_end: "fop".into(),
        }],
        success: vec![op(Op::RequestPut(put().message))],
        failure: vec![op(Op::RequestRange(key("foo"))), op(Op::RequestTxn(nested))],
    };
    let json = json!({
        "compare": [{
            "result": "NOT_EQUAL", "target": "MOD", "key": "Zm9v", "mod_revision": "0",
            "range_end": "Zm9w",
        }],
        "success": [{ "request_put": put().json }],
        "failure": [
            { "request_range": { "key": "Zm9v" } },
            { "request_txn": { "success": [{ "request_delete_range": delete().json }] } },
        ],
    });
    let nested = pb::TxnResponse {
        responses: vec![part(Part::ResponseDeleteRange(deleted().message))],
        ..Default::default()
    };
    let response = pb::TxnResponse {
        header: header(),
        succeeded: true,
        responses: vec![
            part(Part::ResponsePut(pb::PutResponse::default())),
            part(Part::ResponseTxn(nested)),
        ],
    };
    let expected = json!({
        "header": header_json(), "succeeded": true,
        "responses": [
            { "response_put": {} },
            { "response_txn": { "responses": [{ "response_delete_range": deleted().json }] } },
        ],
    });
    case("kv/txn", sample(json, request), sample(expected, response))
}

fn watches() -> Vec<Case> {
    let watch = |request| pb::WatchRequest {
        request_union: Some(request),
    };
    let create = watch(RequestUnion::CreateRequest(pb::WatchCreateRequest {
        key: "foo".into(),
        range_end: "fop".into(),
        start_revision: 5,
        progress_notify: true,
        filters: vec![0, 1],
        prev_kv: true,
        watch_id: 8,
        fragment: true,
    }));
    let create_json = json!({ "create_request": {
        "key": "Zm9v", "range_end": "Zm9w", "start_revision": "5", "progress_notify": true,
        "filters": ["NOPUT", "NODELETE"], "prev_kv": true, "watch_id": "8", "fragment": true,
    }});
    let cancel = watch(RequestUnion::CancelRequest(pb::WatchCancelRequest {
        watch_id: 8,
    }));
    let put = mvccpb::Event {
        kv: Some(key_value()),
        ..Default::default()
    };
    let delete = mvccpb::Event {
        r#type: 1,
        kv: None,
        prev_kv: Some(key_value()),
    };
    let events = pb::WatchResponse {
        header: header(),
        watch_id: -1,
        created: true,
        canceled: true,
        compact_revision: 4,
        cancel_reason: "why".to_owned(),
        fragment: true,
        events: vec![put, delete],
    };
    let events_json = json!({
        "header": header_json(), "watch_id": "-1", "created": true, "canceled": true,
        "compact_revision": "4", "cancel_reason": "why", "fragment": true,
        "events": [{ "kv": key_value_json() }, { "type": "DELETE", "prev_kv": key_value_json() }],
    });
    let cancel_json = json!({ "cancelRequest": { "watchId": 8 } });
    let nothing = sample(json!({}), pb::WatchResponse::default());
    vec![
        case(
            "watch",
            sample(create_json, create),
            sample(events_json, events),
        ),
        case("watch", sample(cancel_json, cancel), nothing),
    ]
}

fn leases() -> Vec<Case> {
    let id = || sample(json!({ "ID": "9" }), pb::LeaseRevokeRequest { id: 9 });
    let grant = pb::LeaseGrantRequest { ttl: 5, id: 9 };
    let granted = pb::LeaseGrantResponse {
        header: header(),
        id: 9,
        ttl: 5,
        error: "why".to_owned(),
    };
    let granted_json = json!({ "header": header_json(), "ID": "9", "TTL": "5", "error": "why" });
    let ttl_request = || {
        let request = pb::LeaseTimeToLiveRequest { id: 9, keys: true };
        sample(json!({ "ID": "9", "keys": true }), request)
    };
    let ttl_response = || {
        let response = pb::LeaseTimeToLiveResponse {
            header: header(),
            id: 9,
            ttl: -1,
            granted_ttl: 5,
            keys: vec!["foo".into()],
        };
        let expected = json!({
            "header": header_json(), "ID": "9", "TTL": "-1", "grantedTTL": "5", "keys": ["Zm9v"],
        });
        sample(expected, response)
    };
    let all = || {
        let response = pb::LeaseLeasesResponse {
            header: header(),
            leases: vec![pb::LeaseStatus { id: 9 }],
        };
        sample(
            json!({ "header": header_json(), "leases": [{ "ID": "9" }] }),
            response,
        )
    };
    let alive = pb::LeaseKeepAliveResponse {
        header: header(),
        id: 9,
        ttl: 5,
    };
    let alive_json = json!({ "header": header_json(), "ID": "9", "TTL": "5" });
    let grant_json = json!({ "TTL": "5", "ID": "9" });
    let nothing = || sample(json!({}), ());
    vec![
        case(
            "lease/grant",
            sample(grant_json, grant),
            sample(granted_json, granted),
        ),
        case("lease/revoke", id(), only_header()),
        case("kv/lease/revoke", id(), only_header()),
        case("lease/keepalive", id(), sample(alive_json, alive)),
        case("lease/timetolive", ttl_request(), ttl_response()),
        case("kv/lease/timetolive", ttl_request(), ttl_response()),
        case("lease/leases", nothing(), all()),
        case("kv/lease/leases", nothing(), all()),
    ]
}

fn locks() -> Vec<Case> {
    let lock = v3lockpb::LockRequest {
        name: "foo".into(),
        lease: 9,
    };
    let locked = v3lockpb::LockResponse {
        header: header(),
        key: "bar".into(),
    };
    let unlock = v3lockpb::UnlockRequest { key: "bar".into() };
    vec![
        case(
            "lock/lock",
            sample(json!({ "name": "Zm9v", "lease": "9" }), lock),
            sample(json!({ "header": header_json(), "key": "YmFy" }), locked),
        ),
        case(
            "lock/unlock",
            sample(json!({ "key": "YmFy" }), unlock),
            only_header(),
        ),
    ]
}

fn elections() -> Vec<Case> {
    let leader_key = || {
        Some(v3electionpb::LeaderKey {
            name: "foo".into(),
            key: "bar".into(),
            rev: 7,
            lease: 9,
        })
    };
    let leader_key_json = || json!({ "name": "Zm9v", "key": "YmFy", "rev": "7", "lease": "9" });
    let campaign = v3electionpb::CampaignRequest {
        name: "foo".into(),
        lease: 9,
        value: "bar".into(),
    };
    let elected = v3electionpb::CampaignResponse {
        header: header(),
        leader: leader_key(),
    };
    let proclaim = v3electionpb::ProclaimRequest {
        leader: leader_key(),
        value: "bar".into(),
    };
    let resign = v3electionpb::ResignRequest {
        leader: leader_key(),
    };
    let leader_request = || {
        let request = v3electionpb::LeaderRequest { name: "foo".into() };
        sample(json!({ "name": "Zm9v" }), request)
    };
    let leader = || {
        let response = v3electionpb::LeaderResponse {
            header: header(),
            kv: Some(key_value()),
        };
        sample(
            json!({ "header": header_json(), "kv": key_value_json() }),
            response,
        )
    };
    vec![
        case(
            "election/campaign",
            sample(
                json!({ "name": "Zm9v", "lease": "9", "value": "YmFy" }),
                campaign,
            ),
            sample(
                json!({ "header": header_json(), "leader": leader_key_json() }),
                elected,
            ),
        ),
        case(
            "election/proclaim",
            sample(
                json!({ "leader": leader_key_json(), "value": "YmFy" }),
                proclaim,
            ),
            only_header(),
        ),
        case("election/leader", leader_request(), leader()),
        case("election/observe", leader_request(), leader()),
        case(
            "election/resign",
            sample(json!({ "leader": leader_key_json() }), resign),
            only_header(),
        ),
    ]
}

fn members() -> Vec<Case> {
    let urls = || vec!["http://a:2380".to_owned(), "http://b:2380".to_owned()];
    let member = || pb::Member {
        id: 3,
        name: "n3".to_owned(),
        peer_ur_ls: urls(),
        client_ur_ls: vec!["http://a:2379".to_owned()],
        is_learner: true,
    };
    let member_json = json!({
        "ID": "3", "name": "n3", "peerURLs": urls(), "clientURLs": ["http://a:2379"],
        "isLearner": true,
    });
    let list = || {
        let response = pb::MemberListResponse {
            header: header(),
            members: vec![member()],
        };
        sample(
            json!({ "header": header_json(), "members": [member_json] }),
            response,
        )
    };
    let add = pb::MemberAddRequest {
        peer_ur_ls: urls(),
        is_learner: true,
    };
    let added = pb::MemberAddResponse {
        header: header(),
        member: Some(member()),
        members: vec![member()],
    };
    let added_json =
        json!({ "header": header_json(), "member": member_json, "members": [member_json] });
    let update = pb::MemberUpdateRequest {
        id: 3,
        peer_ur_ls: urls(),
    };
    let linearizable = pb::MemberListRequest { linearizable: true };
    let id = || sample(json!({ "ID": "3" }), pb::MemberRemoveRequest { id: 3 });
    let add_json = json!({ "peerURLs": urls(), "isLearner": true });
    let update_json = json!({ "ID": "3", "peerURLs": urls() });
    vec![
        case(
            "cluster/member/add",
            sample(add_json, add),
            sample(added_json, added),
        ),
        case("cluster/member/remove", id(), list()),
        case("cluster/member/update", sample(update_json, update), list()),
        case(
            "cluster/member/list",
            sample(json!({ "linearizable": true }), linearizable),
            list(),
        ),
        case("cluster/member/promote", id(), list()),
    ]
}

fn status_and_hashes() -> Vec<Case> {
    let status = pb::StatusResponse {
        header: header(),
        version: "3.7.0".to_owned(),
        db_size: 1,
        leader: 3,
        raft_index: 4,
        raft_term: 5,
        raft_applied_index: 6,
        errors: vec!["why".to_owned()],
        db_size_in_use: 7,
        is_learner: true,
        storage_version: "3.7.0".to_owned(),
        db_size_quota: 8,
        downgrade_info: Some(pb::DowngradeInfo {
            enabled: true,
            target_version: "3.6.0".to_owned(),
        }),
    };
    let status_json = json!({
        "header": header_json(), "version": "3.7.0", "dbSize": "1", "leader": "3", "raftIndex": "4",
        "raftTerm": "5", "raftAppliedIndex": "6", "errors": ["why"], "dbSizeInUse": "7",
        "isLearner": true, "storageVersion": "3.7.0", "dbSizeQuota": "8",
        "downgradeInfo": { "enabled": true, "targetVersion": "3.6.0" },
    });
    let hash_kv = pb::HashKvResponse {
        header: header(),
        hash: u32::MAX,
        compact_revision: 4,
        hash_revision: 6,
    };
    let hash_kv_json = json!({
        "header": header_json(), "hash": 4_294_967_295_u32, "compact_revision": "4", "hash_revision": "6",
    });
    let hash = pb::HashResponse {
        header: header(),
        hash: 1,
    };
    let revision = pb::HashKvRequest { revision: 6 };
    let revision_json = json!({ "revision": "6" });
    let nothing = || sample(json!({}), ());
    let hashed = sample(json!({ "header": header_json(), "hash": 1 }), hash);
    vec![
        case("maintenance/status", nothing(), sample(status_json, status)),
        case("maintenance/hash", nothing(), hashed),
        case(
            "maintenance/hashkv",
            sample(revision_json, revision),
            sample(hash_kv_json, hash_kv),
        ),
    ]
}

fn maintenance() -> Vec<Case> {
    let alarm = pb::AlarmRequest {
        action: 2,
        member_id: 3,
        alarm: 1,
    };
    let alarms = pb::AlarmResponse {
        header: header(),
        alarms: vec![pb::AlarmMember {
            member_id: 3,
            alarm: 2,
        }],
    };
    let alarms_json =
        json!({ "header": header_json(), "alarms": [{ "memberID": "3", "alarm": "CORRUPT" }] });
    let alarm_json = json!({ "action": "DEACTIVATE", "memberID": "3", "alarm": "NOSPACE" });
    let chunk = pb::SnapshotResponse {
        header: header(),
        remaining_bytes: 5,
        blob: "bar".into(),
        version: "3.7.0".to_owned(),
    };
    let piece_json = json!({
        "header": header_json(), "remaining_bytes": "5", "blob": "YmFy", "version": "3.7.0",
    });
    let downgrade = pb::DowngradeRequest {
        action: 1,
        version: "3.6".to_owned(),
    };
    let downgraded = pb::DowngradeResponse {
        header: header(),
        version: "3.6.0".to_owned(),
    };
    let nothing = || sample(json!({}), ());
    let target = pb::MoveLeaderRequest { target_id: 3 };
    vec![
        case(
            "maintenance/alarm",
            sample(alarm_json, alarm),
            sample(alarms_json, alarms),
        ),
        case("maintenance/defragment", nothing(), only_header()),
        case("maintenance/snapshot", nothing(), sample(piece_json, chunk)),
        case(
            "maintenance/transfer-leadership",
            sample(json!({ "targetID": "3" }), target),
            only_header(),
        ),
        case(
            "maintenance/downgrade",
            sample(json!({ "action": "ENABLE", "version": "3.6" }), downgrade),
            sample(
                json!({ "header": header_json(), "version": "3.6.0" }),
                downgraded,
            ),
        ),
    ]
}

fn authentication() -> Vec<Case> {
    let nothing = || sample(json!({}), ());
    let status = pb::AuthStatusResponse {
        header: header(),
        enabled: true,
        auth_revision: 4,
    };
    let authenticate = pb::AuthenticateRequest {
        name: "u".to_owned(),
        password: "p".to_owned(),
    };
    let token = pb::AuthenticateResponse {
        header: header(),
        token: "abc.7".to_owned(),
    };
    let status_json = json!({ "header": header_json(), "enabled": true, "authRevision": "4" });
    let token_json = json!({ "header": header_json(), "token": "abc.7" });
    let authenticate_json = json!({ "name": "u", "password": "p" });
    vec![
        case("auth/enable", nothing(), only_header()),
        case("auth/disable", nothing(), only_header()),
        case("auth/status", nothing(), sample(status_json, status)),
        case(
            "auth/authenticate",
            sample(authenticate_json, authenticate),
            sample(token_json, token),
        ),
    ]
}

fn users() -> Vec<Case> {
    let nothing = || sample(json!({}), ());
    let name = || {
        let request = pb::AuthUserGetRequest {
            name: "u".to_owned(),
        };
        sample(json!({ "name": "u" }), request)
    };
    let add = pb::AuthUserAddRequest {
        name: "u".to_owned(),
        password: "p".to_owned(),
        options: Some(authpb::UserAddOptions { no_password: true }),
        hashed_password: "h".to_owned(),
    };
    let add_json = json!({
        "name": "u", "password": "p", "options": { "no_password": true }, "hashedPassword": "h",
    });
    let roles = pb::AuthUserGetResponse {
        header: header(),
        roles: vec!["r".to_owned()],
    };
    let users = pb::AuthUserListResponse {
        header: header(),
        users: vec!["u".to_owned()],
    };
    let change = pb::AuthUserChangePasswordRequest {
        name: "u".to_owned(),
        password: "p".to_owned(),
        hashed_password: "h".to_owned(),
    };
    let change_json = json!({ "name": "u", "password": "p", "hashedPassword": "h" });
    let grant = pb::AuthUserGrantRoleRequest {
        user: "u".to_owned(),
        role: "r".to_owned(),
    };
    let revoke = pb::AuthUserRevokeRoleRequest {
        name: "u".to_owned(),
        role: "r".to_owned(),
    };
    vec![
        case("auth/user/add", sample(add_json, add), only_header()),
        case(
            "auth/user/get",
            name(),
            sample(json!({ "header": header_json(), "roles": ["r"] }), roles),
        ),
        case(
            "auth/user/list",
            nothing(),
            sample(json!({ "header": header_json(), "users": ["u"] }), users),
        ),
        case("auth/user/delete", name(), only_header()),
        case(
            "auth/user/changepw",
            sample(change_json, change),
            only_header(),
        ),
        case(
            "auth/user/grant",
            sample(json!({ "user": "u", "role": "r" }), grant),
            only_header(),
        ),
        case(
            "auth/user/revoke",
            sample(json!({ "name": "u", "role": "r" }), revoke),
            only_header(),
        ),
    ]
}

fn roles() -> Vec<Case> {
    let permission = || authpb::Permission {
        perm_type: 2,
        key: "foo".into(),
        range_end: Bytes::from_static(b"\0"),
    };
    let permission_json = json!({ "permType": "READWRITE", "key": "Zm9v", "range_end": "AA==" });
    let name = || {
        let request = pb::AuthRoleGetRequest {
            role: "r".to_owned(),
        };
        sample(json!({ "role": "r" }), request)
    };
    let add = pb::AuthRoleAddRequest {
        name: "r".to_owned(),
    };
    let found = pb::AuthRoleGetResponse {
        header: header(),
        perm: vec![permission()],
    };
    let roles = pb::AuthRoleListResponse {
        header: header(),
        roles: vec!["r".to_owned()],
    };
    let grant = pb::AuthRoleGrantPermissionRequest {
        name: "r".to_owned(),
        perm: Some(permission()),
    };
    let revoke = pb::AuthRoleRevokePermissionRequest {
        role: "r".to_owned(),
        key: "foo".into(),
        range_end: "fop".into(),
    };
    let grant_json = json!({ "name": "r", "perm": permission_json });
    let revoke_json = json!({ "role": "r", "key": "Zm9v", "range_end": "Zm9w" });
    let found_json = json!({ "header": header_json(), "perm": [permission_json] });
    vec![
        case(
            "auth/role/add",
            sample(json!({ "name": "r" }), add),
            only_header(),
        ),
        case("auth/role/get", name(), sample(found_json, found)),
        case(
            "auth/role/list",
            sample(json!({}), ()),
            sample(json!({ "header": header_json(), "roles": ["r"] }), roles),
        ),
        case("auth/role/delete", name(), only_header()),
        case("auth/role/grant", sample(grant_json, grant), only_header()),
        case(
            "auth/role/revoke",
            sample(revoke_json, revoke),
            only_header(),
        ),
    ]
}
