//! The settings of a shop, as sample keys with a history.

use cli_base::error::CommandError;
use store_api::etcdserverpb::{PutRequest, RangeRequest};
use store_client::{Client, prefix_end};

/// The resource that keeps the history. It must be applied before [`seed`].
pub(crate) const POLICY: &str =
    "kind: KeyPolicy\nname: shop\nprefix: shop/\nhistory: { versions: 20 }\n";
const PREFIX: &str = "shop/";

/// Keys and values, in the order in which they are written.
const CHANGES: [(&str, &str); 9] = [
    ("shop/database", "db1.internal:5432"),
    ("shop/workers", "4"),
    ("shop/features", r#"{"search": true, "reviews": false}"#),
    ("shop/banner", "Welcome to the shop"),
    ("shop/workers", "8"),
    ("shop/database", "db2.internal:5432"),
    ("shop/features", r#"{"search": true, "reviews": true}"#),
    ("shop/banner", "Summer sale: 20% off"),
    ("shop/workers", "16"),
];

/// Writes the keys, unless an earlier run in the same directory has left some.
pub(crate) async fn seed(client: &Client) -> Result<(), CommandError> {
    let request = RangeRequest {
        key: PREFIX.into(),
        range_end: prefix_end(PREFIX.as_bytes()),
        count_only: true,
        ..RangeRequest::default()
    };
    if client.range(request).await?.count > 0 {
        return Ok(());
    }
    for (key, value) in CHANGES {
        let request = PutRequest {
            key: key.into(),
            value: value.into(),
            ..PutRequest::default()
        };
        client.put(request).await?;
    }
    Ok(())
}
