//! Tests of the pre-compaction images that are kept for watchers.

use store_mvcc::{Command, Proposal};

use crate::harness::{Mesh, Options};

#[test]
fn an_image_from_before_a_compaction_is_kept_until_it_is_taken() {
    store_sim::test(async {
        let mesh = Mesh::form(1, Options::default()).await;
        for value in ["1", "2"] {
            mesh.put("a", value).await;
        }
        let store = &mesh.node(0).store;
        let revision = store.image().revision();
        let compact = Proposal::internal(Command::Compact { revision });
        store.propose(&compact).await.unwrap();
        assert!(store.image().changes_since(revision - 1).is_err());
        assert!(store.uncompacted().take(revision - 1).is_empty());
        let kept = store.uncompacted().take(revision);
        assert_eq!(kept.len(), 1);
        assert_eq!(kept[0].changes_since(revision - 1).unwrap().count(), 2);
        assert!(store.uncompacted().take(i64::MAX).is_empty());
    });
}
