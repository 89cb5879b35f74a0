//! Compares revalidation with a new lookup, and counts the work of the cache.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::Path;
use std::sync::OnceLock;

use futures_util::FutureExt as _;
use http::Method;
use proxy_config::compiled::CompiledConfig;
use proxy_config::filter::compress::Encoding;
use tempfile::TempDir;
use testkit::eventually;

use super::*;
use crate::cluster::manager::tests::config;
use crate::files::name::FileName;
use crate::files::node::Content;
use crate::files::open_file::Version;
use crate::files::revalidation::{PERIOD, VALIDITY};

const PATHS: &str = "/a /b /d /d/ /d/e/f /d/e/g /link /up/s /key /none /none/x /a/x /.hidden";

/// Below `www`, which the node allows. The root is `current`, a link to `v1`.
const CHANGES: [&str; 25] = [
    "write v1/a",
    "write v1/a.br",
    "write v1/b.gz",
    "write v1/none",
    "write v1/none/x",
    "write v1/d/LOCK",
    "write v1/LOCK",
    "write shared/s",
    "remove v1/a",
    "remove v1/a.gz",
    "remove v1/d/index.html",
    "remove v1/app",
    "remove current",
    "chmod v1/b",
    "link current v2",
    "link current ../outside",
    "link v1/link d/e/f",
    "link v1/up ../../outside",
    "link data v1/d",
    "link tls.key v1/key",
    "move v1/d ../outside/d",
    "move v1/d/e data/e",
    "move v1/d/e v1/moved",
    "move shared ../outside/shared",
    "move v1 ../outside/v1",
];

struct Site {
    home: TempDir,
    node: Arc<NodeFiles>,
    files: Arc<Files>,
}

impl Site {
    fn new(settings: &str) -> Self {
        let home = TempDir::new().unwrap();
        let www = home.path().join("www");
        let names = "v1/a v1/a.gz v1/b v1/app v1/identity v1/d/index.html v1/d/identity v1/d/e/f \
                     v1/d/e/g v2/a shared/s state/x ../outside/s";
        for name in names.split(' ') {
            write(&www.join(name), name).unwrap();
        }
        write(&www.join("v1/key"), "-----BEGIN PRIVATE KEY-----").unwrap();
        fs::set_permissions(www.join("v1/key"), Permissions::from_mode(0o644)).unwrap();
        for (link, to) in [
            ("current", "v1"),
            ("data", "state"),
            ("v1/link", "b"),
            ("v1/up", "../shared"),
        ] {
            symlink(to, www.join(link)).unwrap();
        }
        let config = compiled(&www, settings);
        let host = config.virtual_hosts.values().next().unwrap();
        let route = host.routes().next().unwrap().1;
        let files = route.action.files().unwrap().clone();
        let node = NodeFiles::new(vec![www.clone()], Some(www.join("data")), 100);
        node.apply(&config);
        Self { home, node, files }
    }

    /// Until its files are old enough to be cached.
    async fn settle(&self) {
        let newest = File::create(self.home.path().join("newest")).unwrap();
        let is_settled = || Version::new(&newest.metadata().unwrap()).is_settled;
        eventually("the files to settle", is_settled).await;
    }

    /// A change may fail because of an earlier one.
    fn change(&self, change: &str) -> std::io::Result<()> {
        let (www, words) = (
            self.home.path().join("www"),
            Vec::from_iter(change.split(' ')),
        );
        let path = www.join(words[1]);
        match words[0] {
            "write" => write(&path, &words[1].to_uppercase()),
            "remove" => fs::remove_file(path),
            "chmod" => fs::set_permissions(path, Permissions::from_mode(0o000)),
            "link" => {
                symlink(words[2], www.join("new")).and_then(|()| fs::rename(www.join("new"), path))
            }
            // The old name still leads to the same files, with the same versions.
            _ => fs::rename(&path, www.join(words[2]))
                .and_then(|()| symlink(www.join(words[2]), path)),
        }
    }

    fn key(&self, path: &str) -> Key {
        let request = FileRequest {
            name: FileName::of_request(&Method::GET, path).unwrap(),
            encodings: [Encoding::Brotli, Encoding::Gzip].into_iter().collect(),
        };
        Key::new(&self.files, request)
    }

    async fn look_up(&self, path: &str) -> Lookup {
        let opening = self
            .node
            .open(self.files.clone(), self.key(path).request, true);
        opening.await.map(Rc::new)
    }

    /// A cache with each of the `paths`, which have been requested often at `now`.
    async fn busy_cache(&self, paths: &[&str], now: Instant) -> Cache {
        let mut cache = Cache::new(self.node.clone());
        for path in paths {
            cache.insert(&self.files, self.key(path), self.look_up(path).await, now);
            assert!((0..5000).all(|_| self.hits(&mut cache, path, now)));
        }
        cache
    }

    fn hits(&self, cache: &mut Cache, path: &str, now: Instant) -> bool {
        matches!(cache.get(&self.key(path), now), Cached::Valid(_))
    }
}

fn write(path: &Path, content: &str) -> std::io::Result<()> {
    fs::create_dir_all(path.parent().unwrap())?;
    fs::write(path, content)
}

fn compiled(www: &Path, settings: &str) -> Arc<CompiledConfig> {
    let text = format!(
        "{{kind: VirtualHost, name: site, domains: [a], routes: [files: {{root: ~/current, {settings}}}]}}\n---\n\
         {{kind: Cluster, name: app, endpoints: ['127.0.0.1:1'], tls: {{sni: a.test, \
           certificate: {{certificate_chain: ~/tls.key, private_key: ~/tls.key}}}}}}"
    );
    config(&text.replace('~', www.to_str().unwrap()))
}

/// All that a response is made of.
fn describe(lookup: &Lookup) -> String {
    match lookup.as_deref() {
        Ok(
            file @ Representation {
                content: Content::Read(content),
                ..
            },
        ) => {
            let validators = (&file.etag, &file.last_modified);
            format!(
                "{content:?} {} {:?} {validators:?}",
                file.candidate, file.encoding
            )
        }
        other => format!("{other:?}"),
    }
}

async fn join_batch(cache: &Cache) -> bool {
    let revalidator = cache.revalidators.values().next().unwrap();
    revalidator.join_batch().await
}

#[tokio::test]
async fn a_survey_confirms_only_what_a_new_lookup_would_find() {
    let mut cases = Vec::new();
    for (at, first) in CHANGES.into_iter().enumerate() {
        for settings in ["", "fallback: /app"] {
            cases.push((Site::new(settings), vec![first]));
        }
        for second in &CHANGES[..at] {
            cases.push((Site::new("fallback: /app"), vec![first, *second]));
        }
    }
    cases[0].0.settle().await;
    for (site, changes) in cases {
        let mut earlier = Vec::new();
        for path in PATHS.split(' ') {
            let lookup = site.look_up(path).await;
            let found = lookup.clone().map(|file| file.source.unwrap());
            let survey = site.node.survey(&site.files);
            assert!(survey.confirms(&site.key(path).request, &found), "{path}");
            earlier.push((path, found, describe(&lookup)));
        }
        site.change(changes[0]).unwrap();
        changes[1..].iter().for_each(|it| drop(site.change(it)));
        let survey = site.node.survey(&site.files);
        for (path, found, description) in earlier {
            if survey.confirms(&site.key(path).request, &found) {
                let current = describe(&site.look_up(path).await);
                assert_eq!(description, current, "{path} after {changes:?}");
            }
        }
    }
}

#[tokio::test]
async fn a_batch_extends_only_the_lookups_that_are_unchanged() {
    let site = Site::new("");
    site.settle().await;
    let began = Instant::now();
    let paths = ["/a", "/b", "/none", "/missing"];
    let mut cache = site.busy_cache(&paths, began).await;
    assert!(!join_batch(&cache).await);
    site.change("write v1/b").unwrap();
    site.change("write v1/none").unwrap();
    assert!(site.hits(&mut cache, "/a", began + PERIOD));
    assert!(join_batch(&cache).await);
    // A batch that the machine delays stops early, so only the first lookup is certain.
    assert!(site.hits(&mut cache, "/a", began + VALIDITY));
    for path in ["/b", "/none"] {
        assert!(!site.hits(&mut cache, path, began + VALIDITY), "{path}");
    }

    // An idle cache runs no batch, so its entries expire, and are then freed.
    let mut now = Instant::now() + VALIDITY;
    assert!(paths.iter().all(|it| !site.hits(&mut cache, it, now)));
    for _ in 0..4 {
        assert!(!join_batch(&cache).await);
        now += SWEEP_INTERVAL;
        cache.sweep(now);
    }
    let left = [
        cache.found.len(),
        cache.misses.len(),
        cache.revalidators.len(),
    ];
    assert_eq!(left, [0; 3]);
}

#[tokio::test]
async fn invented_paths_start_no_batch_and_displace_no_file() {
    let site = Site::new("fallback: /app");
    site.settle().await;
    let mut now = Instant::now();
    let mut cache = Cache::new(site.node.clone());
    cache.insert(&site.files, site.key("/a"), site.look_up("/a").await, now);
    let fallback = site.look_up("/other").await;
    for number in 0..2 * SEEN_MAX {
        now += Duration::from_micros(100);
        let key = site.key(&format!("/{number}"));
        // Only a collision of hashes makes a new path wanted.
        if matches!(cache.get(&key, now), Cached::Wanted) {
            cache.insert(&site.files, key, fallback.clone(), now);
        }
        assert!(cache.seen.len() <= SEEN_MAX && cache.misses.len() < 20);
    }
    for number in 0..10 * MISSES_MAX {
        now += Duration::from_micros(100);
        let key = site.key(&format!("/twice/{number}"));
        cache.insert(&site.files, key, fallback.clone(), now);
        assert!(cache.misses.len() <= MISSES_MAX);
    }
    assert_eq!(cache.found.len(), 1);
    assert!(!join_batch(&cache).await);
    let long = site.key(&"/a".repeat(NAME_BYTES_MAX));
    assert!((0..3).all(|_| matches!(cache.get(&long, now), Cached::Unwanted)));
}

#[tokio::test]
async fn a_stalled_root_extends_nothing_and_delays_no_other() {
    let stalled = Site::new("");
    let began = Instant::now();
    let mut cache = stalled.busy_cache(&["/none"], began).await;
    let (queue, disk) = (
        stalled.node.queue(&stalled.files.root),
        Arc::new(OnceLock::<u8>::new()),
    );
    for _ in 0..100 {
        let disk = disk.clone();
        assert_eq!(queue.run(move || Ok(*disk.wait())).now_or_never(), None);
    }
    let missing = || Err(FileError::NotFound);
    for period in 1..100 {
        let (now, path) = (began + period * PERIOD, format!("/{period}"));
        assert_eq!(stalled.hits(&mut cache, "/none", now), period == 1);
        cache.insert(&stalled.files, stalled.key(&path), missing(), now);
        assert!((0..100).all(|_| stalled.hits(&mut cache, &path, now)));
        tokio::task::yield_now().await;
    }
    assert_eq!(
        tokio::runtime::Handle::current()
            .metrics()
            .num_alive_tasks(),
        1
    );
    let healthy = Arc::new(Files {
        root: stalled.files.root.replace("current", "v2").into(),
        ..Files::clone(&stalled.files)
    });
    let other = stalled.node.open(healthy, stalled.key("/a").request, true);
    assert!(other.await.is_ok());
    disk.set(0).unwrap();
    assert!(join_batch(&cache).await);
}

#[tokio::test]
async fn a_node_without_a_files_root_runs_no_batch() {
    let mut site = Site::new("");
    site.node = NodeFiles::new(Vec::new(), None, 100);
    let began = Instant::now();
    let mut cache = site.busy_cache(&["/a"], began).await;
    assert!(site.hits(&mut cache, "/a", began + PERIOD));
    assert!(!join_batch(&cache).await);
}
