//! Runs a sequence on one of the two stores and normalizes the responses.

use std::net::Ipv4Addr;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use bytes::Bytes;
use store_api::etcdserverpb as pb;
use store_api::etcdserverpb::kv_client::KvClient;
use store_api::etcdserverpb::lease_client::LeaseClient;
use store_api::etcdserverpb::watch_client::WatchClient;
use store_api::etcdserverpb::{compare, request_op, response_op, watch_request};
use store_api::mvccpb;
use tokio::time::timeout_at;
use tonic::transport::{Channel, Endpoint};
use tonic::{Response, Status, Streaming};

use super::operations::{
    Against, Compare, Delete, Keys, Operation, Put, Range, Revision, Txn, TxnOperation, Watch,
};
use crate::harness::{Subnet, WAIT_TIMEOUT};

/// The normalized base revision of a sequence. It is nonzero so that 0 still means "not set".
const ZERO: i64 = 1_000_000;

const ALL_KEYS: [&str; 6] = ["a", "aa", "b", "c", "ca", "d"];

/// Whether etcd is not installed. With `CI=true`, that fails the test.
pub(super) fn is_missing() -> bool {
    let reason = "etcd is not in PATH (Debian: etcd-server)";
    testkit::cannot_run(Command::new("etcd").arg("--version"), reason)
}

/// A single-member etcd, killed when dropped.
pub(super) struct Etcd {
    pub(super) client: String,
    child: Child,
}

impl Etcd {
    pub(super) fn start(subnet: &Subnet, dir: &Path) -> Self {
        let ip: Ipv4Addr = subnet.ip(100);
        let (client, peer) = (format!("{ip}:2379"), format!("http://{ip}:2380"));
        let url = format!("http://{client}");
        let log = std::fs::File::create(dir.join("etcd.log")).unwrap();
        let child = Command::new("etcd")
            .args(["--name", "e", "--data-dir"])
            .arg(dir.join("etcd"))
            .args([
                "--listen-client-urls",
                &url,
                "--advertise-client-urls",
                &url,
            ])
            .args(["--listen-peer-urls", &peer])
            .args(["--initial-advertise-peer-urls", &peer])
            .args(["--initial-cluster", &format!("e={peer}")])
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .unwrap();
        Self { client, child }
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Clients of one store, and the base revision of the current sequence.
pub(super) struct Peer {
    kv: KvClient<Channel>,
    lease: LeaseClient<Channel>,
    watch: WatchClient<Channel>,
    base: i64,
    newest: i64,
    first_lease: i64,
    /// Replaces a zero byte as the start of a range.
    lowest_key: &'static str,
}

/// The result of creating a watch.
enum Watching {
    Open {
        from: i64,
        watch: Watch,
        responses: Box<Streaming<pb::WatchResponse>>,
        _requests: tokio::sync::mpsc::Sender<pb::WatchRequest>,
    },
    Refused(String),
}

impl Peer {
    /// Connects, and waits until the store accepts writes.
    pub(super) async fn connect(address: &str, lowest_key: &'static str) -> Self {
        let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
        let channel = endpoint.connect_lazy();
        let mut peer = Self {
            kv: KvClient::new(channel.clone()),
            lease: LeaseClient::new(channel.clone()),
            watch: WatchClient::new(channel),
            base: 0,
            newest: 0,
            first_lease: 0,
            lowest_key,
        };
        let deadline = Instant::now() + WAIT_TIMEOUT;
        while let Err(error) = peer.kv.put(put_of("a", "first")).await {
            assert!(Instant::now() < deadline, "{address}: {error}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        peer
    }

    /// Clears the store and runs a sequence. Returns one response per operation, then one per
    /// watch.
    pub(super) async fn play(&mut self, sequence: &[Operation], number: i64) -> Vec<String> {
        self.clear().await;
        self.first_lease = number * 10;
        let mut responses = Vec::new();
        let mut watches = Vec::new();
        for operation in sequence {
            let response = match operation {
                Operation::Watch(watch) => {
                    watches.push(self.open(watch).await);
                    "watch".to_owned()
                }
                operation => match self.execute(operation).await {
                    Ok(response) => response,
                    Err(status) => format!("{:?}: {}", status.code(), status.message()),
                },
            };
            responses.push(response);
        }
        for watching in watches {
            let events = self.events(watching).await;
            responses.push(events);
        }
        for id in 0..10 {
            let id = self.first_lease + id;
            let _ = self.lease.lease_revoke(pb::LeaseRevokeRequest { id }).await;
        }
        responses
    }

    async fn clear(&mut self) {
        let everything = pb::DeleteRangeRequest {
            key: "a".into(),
            range_end: "e".into(),
            ..Default::default()
        };
        let response = self.kv.delete_range(everything).await.unwrap().into_inner();
        self.base = response.header.unwrap().revision;
        self.newest = self.base;
    }

    async fn execute(&mut self, operation: &Operation) -> Result<String, Status> {
        Ok(match operation {
            Operation::Range(range) => {
                let request = self.range(range);
                let response = body(self.kv.range(request).await?);
                format!("{:?}", self.normalize_range(response))
            }
            Operation::Put(put) => {
                let request = self.put(put);
                let response = body(self.kv.put(request).await?);
                format!("{:?}", self.normalize_put(response))
            }
            Operation::Delete(delete) => {
                let request = self.delete(delete);
                let response = body(self.kv.delete_range(request).await?);
                format!("{:?}", self.normalize_delete(response))
            }
            Operation::Txn(txn) => {
                let request = self.txn(txn);
                let response = body(self.kv.txn(request).await?);
                format!("{:?}", self.normalize_txn(response))
            }
            Operation::Compact { revision } => {
                let request = pb::CompactionRequest {
                    revision: self.revision(*revision),
                    physical: true,
                };
                let response = body(self.kv.compact(request).await?);
                format!("{:?}", self.normalize_header(response.header))
            }
            Operation::Watch(_) => unreachable!("watches are opened"),
            lease => return self.execute_lease(lease).await,
        })
    }

    async fn execute_lease(&mut self, operation: &Operation) -> Result<String, Status> {
        Ok(match operation {
            Operation::Grant { id, ttl } => {
                let request = pb::LeaseGrantRequest {
                    id: self.lease_id(*id),
                    ttl: *ttl,
                };
                let response = body(self.lease.lease_grant(request).await?);
                format!(
                    "{} {} {}",
                    response.id - self.first_lease,
                    response.ttl,
                    response.error
                )
            }
            Operation::Revoke { id } => {
                let request = pb::LeaseRevokeRequest {
                    id: self.lease_id(*id),
                };
                let response = body(self.lease.lease_revoke(request).await?);
                format!("{:?}", self.normalize_header(response.header))
            }
            Operation::KeepAlive { id } => {
                let request = pb::LeaseKeepAliveRequest {
                    id: self.lease_id(*id),
                };
                let once = tokio_stream::iter([request]);
                let mut responses = body(self.lease.lease_keep_alive(once).await?);
                let response = responses.message().await?;
                match response {
                    Some(response) => {
                        format!("{} {}", response.id - self.first_lease, response.ttl)
                    }
                    None => "ended".to_owned(),
                }
            }
            Operation::TimeToLive { id, keys } => {
                let request = pb::LeaseTimeToLiveRequest {
                    id: self.lease_id(*id),
                    keys: *keys,
                };
                let mut response = body(self.lease.lease_time_to_live(request).await?);
                response.keys.sort();
                let pb::LeaseTimeToLiveResponse {
                    granted_ttl, keys, ..
                } = &response;
                format!("{} {granted_ttl} {keys:?}", response.ttl.signum())
            }
            Operation::Leases => {
                let response = self.lease.lease_leases(pb::LeaseLeasesRequest {}).await?;
                let leases = body(response).leases.into_iter();
                let mut ids: Vec<i64> = leases.map(|item| item.id - self.first_lease).collect();
                ids.sort_unstable();
                format!("{ids:?}")
            }
            other => unreachable!("{other:?} is not about leases"),
        })
    }

    async fn open(&mut self, watch: &Watch) -> Watching {
        // Skip the deletion that cleared the store.
        let from = match self.revision(watch.from) {
            ..=0 => 0,
            from => from.max(self.base + 1),
        };
        let create = pb::WatchCreateRequest {
            key: watch.keys.key.into(),
            range_end: watch.keys.end.into(),
            start_revision: from,
            filters: watch.filters.clone(),
            prev_kv: watch.prev_kv,
            ..Default::default()
        };
        let (requests, outgoing) = tokio::sync::mpsc::channel(1);
        let request = pb::WatchRequest {
            request_union: Some(watch_request::RequestUnion::CreateRequest(create)),
        };
        requests
            .send(request)
            .await
            .expect("the channel has capacity");
        let outgoing = tokio_stream::wrappers::ReceiverStream::new(outgoing);
        let mut responses = match self.watch.watch(outgoing).await {
            Ok(responses) => responses.into_inner(),
            Err(status) => return Watching::Refused(status.to_string()),
        };
        match responses.message().await {
            Ok(Some(created)) if created.created && !created.canceled => Watching::Open {
                from,
                watch: watch.clone(),
                responses: Box::new(responses),
                _requests: requests,
            },
            other => Watching::Refused(format!(
                "{:?}",
                other.map(|it| it.map(|it| self.normalize_watch(it)))
            )),
        }
    }

    /// Writes a sentinel change, and collects the watch's events up to it.
    async fn events(&mut self, watching: Watching) -> String {
        let (from, watch, mut responses, _requests) = match watching {
            Watching::Refused(refusal) => return refusal,
            Watching::Open {
                from,
                watch,
                responses,
                _requests,
            } => (from, watch, responses, _requests),
        };
        let Some(key) = ALL_KEYS.iter().find(|key| contains(&watch.keys, key)) else {
            return "nothing to see".to_owned();
        };
        let mut last = [0, 0];
        while last[0] <= from {
            let put = body(self.kv.put(put_of(key, "last")).await.unwrap());
            let delete = pb::DeleteRangeRequest {
                key: (*key).into(),
                ..Default::default()
            };
            let delete = body(self.kv.delete_range(delete).await.unwrap());
            last = [put.header, delete.header].map(|header| header.unwrap().revision);
        }
        self.newest = last[1];
        let last = if watch.filters == [0] {
            last[1]
        } else {
            last[0]
        };
        let deadline = tokio::time::Instant::now() + WAIT_TIMEOUT;
        let mut seen = String::new();
        loop {
            let Ok(response) = timeout_at(deadline, responses.message()).await else {
                return format!("{seen} and then nothing");
            };
            let response = match response {
                Ok(Some(response)) => response,
                end => return format!("{seen} and then {end:?}"),
            };
            if response.canceled {
                return format!("{seen} and then {:?}", self.normalize_watch(response));
            }
            for event in response.events {
                let revision = event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
                let (kind, kv, prev) = (event.r#type, event.kv, event.prev_kv);
                let kv = kv.map(|kv| self.normalize_kv(kv));
                let prev = prev.map(|kv| self.normalize_kv(kv));
                seen += &format!("{kind} {kv:?} {prev:?}\n");
                if revision >= last {
                    return seen;
                }
            }
        }
    }

    fn lease_id(&self, id: u8) -> i64 {
        match id {
            0 => 0,
            id => self.first_lease + i64::from(id),
        }
    }

    fn revision(&self, revision: Revision) -> i64 {
        match revision {
            Revision::Unset => 0,
            // The stores have different histories before the sequence.
            Revision::Back(by) => (self.newest - by).max(self.base),
            Revision::Ahead(by) => self.newest + by,
            Revision::Negative => -1,
        }
    }

    fn start(&self, keys: &Keys) -> Bytes {
        match keys.key {
            "\0" => self.lowest_key.into(),
            key => key.into(),
        }
    }

    fn delete(&self, delete: &Delete) -> pb::DeleteRangeRequest {
        pb::DeleteRangeRequest {
            key: self.start(&delete.keys),
            range_end: delete.keys.end.into(),
            prev_kv: delete.prev_kv,
        }
    }

    fn range(&self, range: &Range) -> pb::RangeRequest {
        let [min_mod, max_mod, min_create, max_create] =
            range.bounds.map(|bound| self.revision(bound));
        pb::RangeRequest {
            key: self.start(&range.keys),
            range_end: range.keys.end.into(),
            limit: range.limit,
            revision: self.revision(range.revision),
            sort_order: range.order,
            sort_target: range.target,
            serializable: range.serializable,
            keys_only: range.keys_only,
            count_only: range.count_only,
            min_mod_revision: min_mod,
            max_mod_revision: max_mod,
            min_create_revision: min_create,
            max_create_revision: max_create,
        }
    }

    fn put(&self, put: &Put) -> pb::PutRequest {
        pb::PutRequest {
            lease: self.lease_id(put.lease),
            prev_kv: put.prev_kv,
            ignore_value: put.ignore_value,
            ignore_lease: put.ignore_lease,
            ..put_of(put.key, put.value)
        }
    }

    fn compare(&self, compare: &Compare) -> pb::Compare {
        use compare::{CompareTarget as Target, TargetUnion as Union};
        let (target, union) = match compare.against {
            Against::Version(version) => (Target::Version, Union::Version(version)),
            Against::Create(index) => (Target::Create, Union::CreateRevision(self.revision(index))),
            Against::Mod(index) => (Target::Mod, Union::ModRevision(self.revision(index))),
            Against::Value(value) => (Target::Value, Union::Value(value.into())),
            Against::Lease(id) => (Target::Lease, Union::Lease(self.lease_id(id))),
        };
        pb::Compare {
            result: compare.result,
            target: target.into(),
            key: self.start(&compare.keys),
            target_union: Some(union),
            range_end: compare.keys.end.into(),
        }
    }

    fn txn(&self, txn: &Txn) -> pb::TxnRequest {
        let operations = |all: &[TxnOperation]| {
            let all = all.iter().map(|item| pb::RequestOp {
                request: Some(match item {
                    TxnOperation::Range(it) => request_op::Request::RequestRange(self.range(it)),
                    TxnOperation::Put(it) => request_op::Request::RequestPut(self.put(it)),
                    TxnOperation::Delete(it) => {
                        request_op::Request::RequestDeleteRange(self.delete(it))
                    }
                    TxnOperation::Txn(it) => request_op::Request::RequestTxn(self.txn(it)),
                }),
            });
            all.collect()
        };
        pb::TxnRequest {
            compare: txn.compares.iter().map(|it| self.compare(it)).collect(),
            success: operations(&txn.success),
            failure: operations(&txn.failure),
        }
    }

    /// Makes a revision relative to the start of the sequence.
    fn relative(&self, revision: i64) -> i64 {
        match revision {
            0 => 0,
            revision => revision - self.base + ZERO,
        }
    }

    /// Keeps only the revision, the one header field that is comparable.
    fn normalize_header(
        &mut self,
        header: Option<pb::ResponseHeader>,
    ) -> Option<pb::ResponseHeader> {
        let header = header?;
        self.newest = self.newest.max(header.revision);
        Some(pb::ResponseHeader {
            revision: self.relative(header.revision),
            ..Default::default()
        })
    }

    fn normalize_kv(&self, kv: mvccpb::KeyValue) -> mvccpb::KeyValue {
        mvccpb::KeyValue {
            create_revision: self.relative(kv.create_revision),
            mod_revision: self.relative(kv.mod_revision),
            lease: match kv.lease {
                0 => 0,
                lease => lease - self.first_lease,
            },
            ..kv
        }
    }

    fn normalize_range(&mut self, response: pb::RangeResponse) -> pb::RangeResponse {
        let kvs = response
            .kvs
            .into_iter()
            .map(|kv| self.normalize_kv(kv))
            .collect();
        pb::RangeResponse {
            header: self.normalize_header(response.header),
            kvs,
            ..response
        }
    }

    fn normalize_put(&mut self, response: pb::PutResponse) -> pb::PutResponse {
        pb::PutResponse {
            header: self.normalize_header(response.header),
            prev_kv: response.prev_kv.map(|kv| self.normalize_kv(kv)),
        }
    }

    fn normalize_delete(&mut self, response: pb::DeleteRangeResponse) -> pb::DeleteRangeResponse {
        let prev_kvs = response.prev_kvs.into_iter();
        let prev_kvs = prev_kvs.map(|kv| self.normalize_kv(kv)).collect();
        pb::DeleteRangeResponse {
            header: self.normalize_header(response.header),
            prev_kvs,
            ..response
        }
    }

    fn normalize_txn(&mut self, response: pb::TxnResponse) -> pb::TxnResponse {
        use response_op::Response as Op;
        let responses = response.responses.into_iter().map(|item| pb::ResponseOp {
            response: item.response.map(|item| match item {
                Op::ResponseRange(it) => Op::ResponseRange(self.normalize_range(it)),
                Op::ResponsePut(it) => Op::ResponsePut(self.normalize_put(it)),
                Op::ResponseDeleteRange(it) => Op::ResponseDeleteRange(self.normalize_delete(it)),
                Op::ResponseTxn(it) => Op::ResponseTxn(self.normalize_txn(it)),
            }),
        });
        let responses = responses.collect();
        pb::TxnResponse {
            header: self.normalize_header(response.header),
            responses,
            ..response
        }
    }

    /// Normalizes a response that cancels a watch.
    fn normalize_watch(&self, response: pb::WatchResponse) -> pb::WatchResponse {
        pb::WatchResponse {
            header: None,
            compact_revision: self.relative(response.compact_revision),
            ..response
        }
    }
}

fn body<T>(response: Response<T>) -> T {
    response.into_inner()
}

fn put_of(key: &str, value: &str) -> pb::PutRequest {
    pb::PutRequest {
        key: Bytes::copy_from_slice(key.as_bytes()),
        value: Bytes::copy_from_slice(value.as_bytes()),
        ..Default::default()
    }
}

fn contains(keys: &Keys, key: &str) -> bool {
    match keys.end {
        "" => key == keys.key,
        "\0" => key >= keys.key,
        end => key >= keys.key && key < end,
    }
}
