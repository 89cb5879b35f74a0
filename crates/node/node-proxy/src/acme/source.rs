//! Follows the certificate records in a server's own store.

use std::sync::Arc;
use std::time::Duration;

use node_base::blocking;
use node_base::state::images::ImageStream;
use node_trust::records::{self, RecordSet, Records};
use store_mvcc::Image;
use store_raft::Store;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::acme::local::LocalCertificates;
use crate::acme::record::PREFIX;

/// The pause between two images, so that a busy store does not wake this task for every write.
const BATCH_DELAY: Duration = Duration::from_millis(50);

/// Feeds `local` from the store. Never returns.
pub async fn follow(local: LocalCertificates, store: Store, records: Records) {
    let (sender, sets) = watch::channel(None);
    tokio::join!(local.follow(sets), publish(&store, &records, sender));
}

async fn publish(store: &Store, records: &Records, sets: watch::Sender<Option<Arc<RecordSet>>>) {
    // Until this server has caught up, its image may be older than the certificates on its disk.
    while records.image().await.is_err() {
        sleep(BATCH_DELAY * 4).await;
    }
    let mut images = ImageStream::of(store);
    let mut previous: Option<Image> = None;
    loop {
        let next = images.next().await;
        let before = previous.replace(next.image.clone());
        let is_changed = |before| records::changed(&before, &next.image, PREFIX);
        if next.repaired || before.is_none_or(is_changed) {
            let set = blocking::run(move || records::list(&next.image, PREFIX)).await;
            sets.send_replace(Some(Arc::new(set)));
        }
        sleep(BATCH_DELAY).await;
    }
}
