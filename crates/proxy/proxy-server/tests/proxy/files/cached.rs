//! Files that are old and busy enough to be cached.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, symlink};
use std::time::{Duration, Instant, UNIX_EPOCH};

use testkit::eventually;

use super::{Site, VALIDITY};

impl Site {
    /// Until the files are old enough to be cached.
    async fn settle(&self) {
        let changed = self.write("newest", "").metadata().unwrap().ctime();
        let age = || UNIX_EPOCH.elapsed().unwrap().as_secs().cast_signed() - changed;
        eventually("the files to settle", || age() > 2).await;
    }

    /// Requests `path` without a pause, which keeps its batches running.
    async fn keep_busy(&self, path: &str, time: Duration) {
        let (mut client, end) = (self.proxy.connect().await, Instant::now() + time);
        let request = format!("GET {path} HTTP/1.1\r\nhost: a\r\n\r\n");
        while Instant::now() < end {
            client.send(&request).await;
            client.response().await;
        }
    }
}

#[tokio::test]
async fn a_busy_and_an_idle_worker_see_each_change() {
    let site = Site::start("{files: {root: ~/www}, to: app}").await;
    let cases = [
        ("written", "new"),
        ("removed", "upstream"),
        ("created", "new"),
        ("moved/a", "upstream"),
        ("node/identity", "upstream"),
        ("secret", "upstream"),
    ];
    for state in ["busy", "idle"] {
        for (name, _) in cases.iter().filter(|it| it.0 != "created") {
            site.write(&format!("{state}/{name}"), "old");
        }
    }
    site.settle().await;
    for state in ["busy", "idle"] {
        for (name, expected) in cases {
            let (file, path) = (format!("{state}/{name}"), format!("/{state}/{name}"));
            site.keep_busy(&path, 2 * VALIDITY).await;
            let before = if name == "created" { "upstream" } else { "old" };
            site.expect(&path, before).await;
            match name {
                "removed" => fs::remove_file(site.path(&file)).unwrap(),
                "moved/a" => {
                    let directory = site.path(state).join("moved");
                    let outside = site.home.path().join(state);
                    fs::rename(&directory, &outside).unwrap();
                    symlink(outside, directory).unwrap();
                }
                "node/identity" => site.create(&format!("{state}/node/LOCK")),
                "secret" => drop(site.write(&file, model::credential::DATA_KEYS_PREFIX)),
                _ => drop(site.write(&file, "new")),
            }
            match state {
                "busy" => site.keep_busy(&path, VALIDITY).await,
                _ => tokio::time::sleep(VALIDITY).await,
            }
            site.expect(&path, expected).await;
        }
    }
}

#[tokio::test]
async fn a_cached_file_gets_the_same_responses() {
    let site = Site::start("{files: {root: ~/www, precompressed: [gzip]}}").await;
    let mut cases = Vec::new();
    for count in [0, 10, 20_000, 150_000] {
        let content = String::from_iter((0..count).map(|it| format!("{it} ")));
        site.write(&format!("{count}.gz"), content.replace(' ', "z"));
        site.write(&count.to_string(), content);
        let path = format!("/{count}");
        let tag = site.proxy.get(&path).await.header("etag").concat();
        for headers in [
            "accept: */*",
            "accept-encoding: gzip",
            "accept-encoding: gzip\r\nrange: bytes=-7",
            "range: bytes=5-70000\r\nif-range: TAG",
            "range: bytes=9999999-",
            "if-none-match: TAG",
            "if-match: \"x\"",
        ] {
            cases.push((format!("GET {path}"), headers.replace("TAG", &tag)));
        }
    }
    let ask = async |(request, headers): &(String, String)| {
        let response = site.ask(request, &[headers, "connection: close"]).await;
        let varies = |line: &&str| line.starts_with("date:") || line.starts_with("x-request-id:");
        let head = String::from_iter(response.head.lines().filter(|it| !varies(it)));
        (head, response.body)
    };
    let mut uncached = Vec::new();
    for case in &cases {
        uncached.push(ask(case).await);
    }
    site.settle().await;
    for (case, expected) in cases.iter().zip(uncached) {
        for _ in 0..3 {
            let found = ask(case).await;
            assert!(found == expected, "{case:?}: {}", found.0);
        }
    }
}
