//! Which documents a Service's copies keep, and when they must be written.

use super::*;

fn target(key: &str, values: Option<&str>) -> KeyTarget {
    KeyTarget {
        key: key.to_owned(),
        values: values.map(str::to_owned),
    }
}

fn document(text: &'static str, revision: Option<i64>) -> Document {
    Document {
        tag: text.try_into().unwrap(),
        body: text.into(),
        revision,
    }
}

#[test]
fn only_a_later_read_with_a_quorum_takes_a_copy_back() {
    let earlier = Origin::Quorum(Instant::now() - Duration::from_secs(1));
    let later = Origin::Quorum(Instant::now() + Duration::from_secs(3600));
    for (kept, offered, origin, is_replaced) in [
        (Some(5), Some(4), later, true),
        (Some(5), Some(4), earlier, false),
        (Some(5), Some(6), earlier, true),
        (Some(5), None, earlier, true),
        (Some(5), Some(4), Origin::Stale, false),
        (Some(5), Some(6), Origin::Stale, true),
        (Some(5), None, Origin::Stale, false),
        (None, Some(6), Origin::Stale, false),
    ] {
        let (mut copies, all) = (ServiceCopies::new("a/".into()), target("a/", None));
        assert!(copies.offer(&all, document("old", kept), Origin::Stale));
        assert_eq!(
            copies.offer(&all, document("new", offered), origin),
            is_replaced
        );
        let body = &copies.find(&all).unwrap().document.body;
        assert_eq!(
            body == "new",
            is_replaced,
            "{kept:?} {offered:?} {origin:?}"
        );
    }
}

#[test]
fn an_unchanged_document_is_not_written_again() {
    let (mut copies, all) = (ServiceCopies::new("a/".into()), target("a/", None));
    let mut offer = |it| {
        copies.offer(
            &all,
            document("same", Some(it)),
            Origin::Quorum(Instant::now()),
        )
    };
    assert_eq!([5, 5, 9, 2].map(&mut offer), [true, false, false, true]);
}

#[test]
fn reading_many_prefixes_in_turn_causes_no_writes() {
    let mut copies = ServiceCopies::new("a/".into());
    let mut pass = || {
        let parts = (0..2 * COPIES_MAX).map(|it| target(&format!("a/{it}/"), None));
        let mut offer = |it| copies.offer(&it, document("part", Some(1)), Origin::Stale);
        parts.map(&mut offer).filter(|it| *it).count()
    };
    assert_eq!([pass(), pass()], [COPIES_MAX, 0]);
}

#[test]
fn a_part_gives_way_to_the_whole_document_or_once_it_is_idle() {
    let (mut copies, all) = (ServiceCopies::new("a/".into()), target("a/", None));
    let part = |number| target(&format!("a/{number}/"), None);
    for number in 0..COPIES_MAX {
        copies.offer(&part(number), document("part", None), Origin::Stale);
    }
    assert!(copies.offer(&all, document("all", None), Origin::Stale));
    for number in COPIES_MAX..3 * COPIES_MAX {
        copies.entries.iter_mut().for_each(|it| it.received = None);
        assert!(copies.offer(&part(number), document("part", None), Origin::Stale));
        assert!(copies.find(&part(number)).is_some() && copies.find(&all).is_some());
    }
    assert_eq!(copies.entries.len(), COPIES_MAX);
    assert!(copies.find(&target("a/", Some("json"))).is_none());
}

#[test]
fn a_document_that_outgrows_the_limit_loses_only_its_own_copy() {
    let mut copies = ServiceCopies::new("a/".into());
    let [all, part] = ["a/", "a/b/"].map(|it| target(it, None));
    copies.offer(&all, document("all", Some(1)), Origin::Stale);
    copies.offer(&part, document("part", Some(1)), Origin::Stale);
    let large = Document {
        body: vec![0; COPY_BYTES_MAX].into(),
        ..document("large", Some(2))
    };
    let writes = [(); 2].map(|()| copies.offer(&part, large.clone(), Origin::Stale));
    assert_eq!(writes, [true, false]);
    assert!(copies.find(&part).is_none() && copies.find(&all).is_some());
}

#[tokio::test]
async fn a_body_counts_until_its_last_reader_drops_it() {
    let buffers = Buffers {
        receiving: tokio::sync::Mutex::default(),
        bytes: Arc::new(Semaphore::new(4)),
    };
    let collect = async || buffers.collect(Body::new("abc".to_owned())).await.ok();
    let unread = collect().await.unwrap();
    assert_eq!(collect().await, None);
    drop(unread);
    assert_eq!(collect().await.unwrap(), "abc");
}
