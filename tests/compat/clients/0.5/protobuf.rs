//! The generated messages, clients and servers that release 0.5 added.

use std::hash::Hash;

use bytes::Bytes;
use store_api::keyspb::*;

messages! {
    Selection [Eq, Hash] { key: Bytes, prefix: bool }
    Content [Eq, Hash] { state: i32 => content::State | set_state, value: Bytes }
    HistoryRequest [Eq, Hash] { selection: Option<Selection>, limit: u32, last_revision: i64,
        last_key: Bytes }
    HistoryResponse { revision: i64, changes: Vec<Change>, more: bool, oldest_revision: i64,
        oldest_time_ms: u64, policy: String }
    Change [Eq, Hash] { key: Bytes, revision: i64, time_ms: u64, author: String,
        before: Option<Content>, after: Option<Content> }
    PlanRestoreRequest [Eq, Hash] { selection: Option<Selection>,
        target: Option<plan_restore_request::Target> }
    PlanRestoreResponse { target_revision: i64, commit: Option<CommitRequest>,
        current: Vec<Content>, leased: Vec<Bytes> }
    CommitRequest { writes: Vec<Write>, unchanged: Option<Unchanged> }
    Write [Eq, Hash] { key: Bytes, value: Option<Bytes>, mod_revision: i64 }
    Unchanged [Eq, Hash] { prefix: Bytes, revision: i64, count: u64 }
    CommitResponse [Copy, Eq, Hash] { revision: i64 }
    EraseRequest [Eq, Hash] { key: Bytes, revision: i64, dry_run: bool }
    EraseResponse [Eq, Hash] { revisions: Vec<i64>, compact_revision: i64 }
    SearchRequest [Eq, Hash] { prefix: Bytes, text: String, limit: u32, last_key: Bytes }
    SearchResponse { revision: i64, matches: Vec<Match>, last_key: Bytes }
    Match [Eq, Hash] { key: Bytes, create_revision: i64, mod_revision: i64, version: i64,
        lease: i64, value_bytes: u64 }
    UsageRequest [Copy, Eq, Hash] {}
    UsageResponse { revision: i64, compact_revision: i64, quota_bytes: u64, used_bytes: u64,
        live_bytes: u64, revision_bytes: u64, key_history_bytes: u64,
        prefixes: Vec<PrefixUsage>, server: String, watchers: u64, watched: Vec<WatchedRange>,
        locks: Vec<Lock>, more_locks: bool }
    PrefixUsage [Eq, Hash] { prefix: Bytes, keys: u64, bytes: u64 }
    WatchedRange [Eq, Hash] { key: Bytes, range_end: Bytes, watchers: u64 }
    Lock [Eq, Hash] { name: Bytes, holder: Bytes, lease: i64, ttl_seconds: i64, token: i64,
        waiters: u64 }
}

enumerations! {
    content::State { Unknown = 0, Value = 1, Absent = 2, Leased = 3, Erased = 4, Omitted = 5 }
}

oneofs! {
    plan_restore_request::Target { Revision(i64), TimeMs(u64) }
}

service! {
    keys_client::KeysClient, keys_server::{Keys, KeysServer};
    history(HistoryRequest) -> HistoryResponse;
    plan_restore(PlanRestoreRequest) -> PlanRestoreResponse;
    commit(CommitRequest) -> CommitResponse;
    erase(EraseRequest) -> EraseResponse;
    search(SearchRequest) -> SearchResponse;
    usage(UsageRequest) -> UsageResponse;
}
