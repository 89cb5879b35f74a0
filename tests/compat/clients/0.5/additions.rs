//! The handwritten API that release 0.5 added.

use std::collections::BTreeMap;
use std::error::Error;
use std::fmt::{Debug, Display};
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use store_api::write_id::{self, WriteId};
use store_client::mvccpb::KeyValue;
use store_client::{
    Applied, Availability, Bytes, CallChannel, Client, ClientError, Config, FollowError,
    FollowRequest, Followed, Keys, Lease, Lock, LockLost, LockRequest, Status, WatchError,
};

type Limits = BTreeMap<String, u32>;

implements!(Keys<'static>, Config<'static>: Copy + Debug + Send + Sync);
implements!(Applied, Availability: Clone + Debug + Eq + Send + Sync);
implements!(FollowError, LockLost: Clone + Error + Eq + Send + Sync);
implements!(Lease, Lock, LockRequest: Debug + Send + Sync);
implements!(Followed<Limits>: Clone + Debug + Send + Sync);
implements!(WriteId: Copy + Debug + Display + Eq + FromStr<Err = Status>);

const METADATA_KEYS: [&str; 4] = [
    control_api::QUEUE_KEY,
    control_api::WITHIN_LIMITS_KEY,
    write_id::ID_KEY,
    write_id::POSITION_KEY,
];
const WRITE_ERRORS: [fn() -> Status; 3] =
    [write_id::cancelled, write_id::expired, write_id::too_large];
const WRITE_ID: WriteId = WriteId {
    position: 1_u64,
    nonce: 1_u64,
    settles: false,
};

async fn writes(client: Client) -> Result<(), ClientError> {
    let client: Client = client
        .follow_members()
        .with_deadline(Duration::from_secs(1));
    let call = |_: CallChannel| async { Ok::<u8, Status>(1) };
    let _: [u8; 2] = [client.write(call).await?, client.write_once(call).await?];
    Ok(())
}

async fn keys(client: &Client) -> Result<(), ClientError> {
    let keys: Keys<'_> = client.keys();
    let _: i64 = keys.put("key", b"value").await?;
    let _: Option<Bytes> = keys.get("key").await?;
    let _: Vec<KeyValue> = keys.list("prefix/").await?;
    let _: bool = keys.delete("key").await?;
    Ok(())
}

async fn config(client: &Client) -> Result<(u64, bool, Vec<String>), ClientError> {
    let config: Config<'_> = client.config();
    let applied: Applied = config.apply("kind: Defaults").await?;
    Ok((applied.version, applied.is_staged, applied.warnings))
}

async fn follow(client: &Client) -> Result<(), FollowError> {
    let request: FollowRequest<Limits> = client.follow("limits/");
    let request = request.cache("limits.cache").on_error(|_: FollowError| {});
    let mut followed: Followed<Limits> = request.await?;
    followed.changed().await;
    let _: Arc<Limits> = followed.current();
    let _: bool = followed.is_stale();
    match followed.error() {
        Some(FollowError::Store(error)) => drop::<WatchError>(error),
        Some(FollowError::Invalid { key, message, .. }) => drop::<[String; 2]>([key, message]),
        Some(FollowError::Cache { path, message, .. }) => {
            drop::<(PathBuf, String)>((path, message))
        }
        _ => {}
    }
    Ok(())
}

async fn lease(client: &Client) -> Result<(), ClientError> {
    let lease: Lease = client.lease(Duration::from_secs(10)).await?;
    let _: (i64, Duration) = (lease.id(), lease.ttl());
    let notify = |availability| {
        let _: bool = availability == Availability::Restored;
        if let Availability::Lost(error) = availability {
            drop::<ClientError>(error);
        }
    };
    let _: ClientError = lease.ended(notify).await;
    lease.revoke().await
}

async fn lock(client: &Client) -> Result<(), ClientError> {
    let request: LockRequest = client.lock("job").ttl(Duration::from_secs(10));
    let lock: Lock = request.await?;
    let _: (i64, i64, &str, &Lease) = (lock.token(), lock.revision(), lock.key(), lock.lease());
    let _ = [LockLost::NotRenewed, LockLost::Deleted];
    if let LockLost::Refused(error) = lock.lost().await {
        return Err(error);
    }
    lock.release().await
}
