//! Static files. `tests/system/gateway/static_files.py` compares them with nginx and Caddy.

mod cached;
mod deployed;

use std::fs::{self, File, FileTimes};
use std::io::Read as _;
use std::os::unix::fs::{FileExt as _, symlink};
use std::path::PathBuf;
use std::time::{Duration, UNIX_EPOCH};

use mesh_report::report::Effect;
use proxy_server::ProxyOptions;
use rustix::fs::{CWD, Mode, mkfifoat};
use tempfile::TempDir;
use testkit::eventually;
use tokio::io::AsyncReadExt as _;

use crate::harness::{Backend, Client, Response, TestProxy, compiled, fresh_address};
use crate::http2;

/// The mtime of every file.
const MODIFIED: &str = "Sun, 09 Sep 2001 01:46:40 GMT";
/// The manual promises that requests see a change after this time.
const VALIDITY: Duration = Duration::from_millis(100);

/// A proxy that may serve `www`, in which `www/data` is its data directory.
struct Site {
    proxy: TestProxy,
    home: TempDir,
    config: String,
    _backend: Backend,
}

impl Site {
    /// `~` in `routes` stands for the directory above `www`.
    async fn start(routes: &str) -> Self {
        let (home, backend) = (
            TempDir::new().unwrap(),
            Backend::with_body("upstream").await,
        );
        fs::create_dir_all(home.path().join("www/data")).unwrap();
        let config = format!(
            "{{kind: Listener, name: edge, bind: '{}', protocol: http}}\n---\n\
             {{kind: Defaults, access_log: json, escaped_slashes: keep}}\n---\n\
             {{kind: Cluster, name: app, endpoints: ['{}']}}\n---\n\
             {{kind: VirtualHost, name: site, domains: [a], routes: [{}]}}",
            fresh_address(),
            backend.address,
            routes.replace('~', home.path().to_str().unwrap())
        );
        let options = ProxyOptions {
            files_roots: vec![home.path().join("www")],
            data_dir: Some(home.path().join("www/data")),
            ..ProxyOptions::default()
        };
        let proxy = TestProxy::start_with(options, &config).await;
        Self {
            proxy,
            home,
            config,
            _backend: backend,
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.home.path().join("www").join(name)
    }

    fn write(&self, name: &str, content: impl AsRef<[u8]>) -> File {
        fs::create_dir_all(self.path(name).parent().unwrap()).unwrap();
        let file = File::create(self.path(name)).unwrap();
        file.write_all_at(content.as_ref(), 0).unwrap();
        file.set_modified(UNIX_EPOCH + Duration::from_secs(1_000_000_000))
            .unwrap();
        file
    }

    /// Writes files that contain their names.
    fn create(&self, names: &str) {
        names
            .split(' ')
            .for_each(|name| drop(self.write(name, name)));
    }

    async fn send(&self, request: &str, headers: &[&str]) -> Client {
        let mut client = self.proxy.connect().await;
        let headers = [&["host: a"], headers].concat().join("\r\n");
        client
            .send(&format!("{request} HTTP/1.1\r\n{headers}\r\n\r\n"))
            .await;
        client
    }

    async fn ask(&self, request: &str, headers: &[&str]) -> Response {
        self.send(request, headers).await.response().await
    }

    /// Each of the paths must get this body or location, or else this status.
    async fn expect(&self, paths: &str, expected: &str) {
        for path in paths.split(' ') {
            let response = self.proxy.get(path).await;
            let found = match response.status {
                200 => response.text().to_owned(),
                301 => response.header("location").concat(),
                status => status.to_string(),
            };
            assert_eq!(found, expected, "{path}: {}", response.head);
        }
    }
}

#[tokio::test]
async fn a_path_leads_to_a_file_an_index_or_a_fallback() {
    let site = Site::start(
        "{match: {path_prefix: /alias}, rewrite: {path_prefix: /}, files: {root: ~/www/d}},
         {match: {path_prefix: /spa}, files: {root: ~/www, fallback: /index.html}},
         {match: {path_prefix: /app}, files: {root: ~/www}, to: app},
         {files: {root: ~/www, extensions: [html], content_types: {MD: a/b}}}",
    )
    .await;
    site.create("index.html d/index.html e.html e/index.html app/a.md é%.css");
    site.expect("/ /index.html /spa/x/y /spa/.env", "index.html")
        .await;
    site.expect("/d/ /alias/ /alias/index.html", "d/index.html")
        .await;
    site.expect("/d?a=b //d?a=b", "/d/?a=b").await;
    site.expect("/alias", "/alias/").await;
    site.expect("/e", "e.html").await;
    site.expect("/%c3%a9%25.css", "é%.css").await;
    site.expect("/app/a.md", "app/a.md").await;
    site.expect("/app /app/b", "upstream").await;
    site.expect("/none /e.html/ /alias../e.html", "404").await;
    assert_eq!(site.ask("PUT /app/a.md", &[]).await.text(), "upstream");
    assert_eq!(site.ask("PUT /", &[]).await.header("allow"), ["GET, HEAD"]);
    site.write("empty.md", "");
    for (path, kind) in [("/e", "text/html"), ("/empty.md", "a/b")] {
        assert_eq!(site.proxy.get(path).await.header("content-type"), [kind]);
    }
    site.proxy
        .wait_for_metric("http_rq_files_total", "", 19.0)
        .await;
    let logged = || {
        site.proxy
            .log
            .lines()
            .into_iter()
            .filter(|it| it["action"] == "files")
    };
    eventually("the log", || logged().count() == 19).await;

    for (root, failure) in [
        ("/www,", ""),
        ("/www/d,", "404"),
        ("/www/typo,", "not exist"),
        (",", "--files-root"),
    ] {
        let new = compiled(&site.config.replace("/www,", root));
        let rows = site
            .proxy
            .server
            .impact(compiled(&site.config), new, Duration::ZERO)
            .await
            .rows;
        let fails = rows
            .iter()
            .any(|it| it.effect == Effect::Fails && it.after.contains(failure));
        assert!(
            if failure.is_empty() {
                rows.is_empty()
            } else {
                fails
            },
            "{root} {rows:#?}"
        );
    }
}

#[tokio::test]
async fn a_lost_file_is_predicted_to_fail_unless_no_page_needs_it() {
    let site = Site::start("{files: {root: ~/www/v1, fallback: /index.html}}").await;
    site.create("v1/app.1a.js renamed/app.2b.js stale/app.2b.js");
    for (release, hash) in [
        ("v1", "1a"),
        ("renamed", "2b"),
        ("stale", "1a"),
        ("bare", "2b"),
    ] {
        let page = format!("<script src='/app.{hash}.js'></script>");
        site.write(&format!("{release}/index.html"), page);
    }
    for path in ["/", "/app.1a.js", "/orders/7", "/wp-login.php"] {
        assert_eq!(site.proxy.get(path).await.status, 200);
    }
    let release = |name: &str| site.config.replace("www/v1", &format!("www/{name}"));
    let refuse = |path: &str| {
        let route = format!("{{match: {{path_prefix: {path}}}, respond: {{status: 403}}}}");
        site.config.replace("{files:", &(route + ", {files:"))
    };
    for (new, expected) in [
        (release("renamed"), ""),
        (release("stale"), "GET a/app.1a.js"),
        (release("bare"), "GET a/app.1a.js"),
        (refuse("/wp-login.php"), ""),
        (refuse("/orders"), "GET a/orders/7"),
        (refuse("/app.1a.js"), "GET a/app.1a.js"),
    ] {
        let (old, new) = (compiled(&site.config), compiled(&new));
        let rows = site
            .proxy
            .server
            .impact(old, new, Duration::ZERO)
            .await
            .rows;
        let failing = rows.iter().filter(|it| it.effect == Effect::Fails);
        let traffic: String = failing.map(|it| &*it.traffic).collect();
        assert!(!rows.is_empty() && traffic == expected, "{rows:#?}");
    }
}

#[tokio::test]
async fn only_regular_files_inside_an_allowed_root_are_served() {
    let route = |name| {
        format!(
            "{{match: {{path_prefix: /r/{name}}}, rewrite: {{path_prefix: /}}, files: {{root: ~/www/{name}}}}},"
        )
    };
    let routes = ["current", "out", "data", "none"].map(route).concat();
    let site = Site::start(&(routes + "{files: {root: ~/www, precompressed: [gzip]}}")).await;
    site.create("../www2/key data/key v1/a v2/a .env .git/a .well-known/a .well-known/.b");
    for (link, to) in [
        ("current", "v1"),
        ("out", "../www2"),
        ("state", "data"),
        ("loop", "loop"),
        ("v1/a.gz", "data/key"),
        ("v1/up", "v2"),
    ] {
        symlink(site.path(to), site.path(link)).unwrap();
    }
    mkfifoat(CWD, site.path("fifo"), Mode::RWXU).unwrap();
    site.expect("/current/a /r/current/a", "v1/a").await;
    site.expect("/r/current/up/a", "v2/a").await;
    site.expect("/.well-known/a", ".well-known/a").await;
    site.expect(
        "/.env /%2eenv /.git/a /.well-known/.b /v1/ /fifo /loop",
        "404",
    )
    .await;
    site.expect("/out/key /data/key /state/key /v1%2Fa", "404")
        .await;
    site.expect("/r/out/key /r/data/key /r/none/a", "503").await;
    assert_eq!(
        site.ask("GET /v1/a", &["accept-encoding: gzip"])
            .await
            .text(),
        "v1/a"
    );

    site.create("v2/b");
    fs::remove_file(site.path("current")).unwrap();
    symlink("v2", site.path("current")).unwrap();
    site.expect("/r/current/b", "v2/b").await;
}

#[tokio::test]
async fn no_other_path_of_a_file_evades_its_protection() {
    let guarded = format!(
        "files: {{root: ~/www, extensions: [html]}}, filters: [api_key: {{keys: {{k: 'sha256:{:064}'}}}}]",
        1
    );
    let route = |path| format!("{{match: {{path: '{path}'}}, {guarded}}},");
    let routes = ["/a@b%2Bc", "/d/index.html", "/e/", "/f", "/g.html"]
        .map(route)
        .concat();
    let site = Site::start(&format!(
        "{{match: {{path: /open/}}, files: {{root: ~/www}}}}, {routes}
         {{match: {{path_prefix: /open}}, {guarded}}},
         {{match: {{path: '/h!'}}, respond: {{status: 410}}}},
         {{files: {{root: ~/www, extensions: [html]}}, filters: [authorize: {{deny: [path: /i+]}}]}}"
    )).await;
    site.create(
        "a@b+c d/index.html e/index.html f.html f.css g.html g.html.gz h! i+ j+ open/index.html",
    );
    site.expect("/a@b%2bc //d/./index.html /%65/ /f /g.html", "401")
        .await;
    site.expect("/a@b+c /a%40b+c /a%40b%2Bc /h%21 /i+ /i%2B", "403")
        .await;
    site.expect("/d/ /e/index.html /f.html /g /g.html.gz", "403")
        .await;
    site.expect("/g.html/ /g.html;a /d%2Findex.html", "404")
        .await;
    site.expect("/j+ /j%2B", "j+").await;
    site.expect("/f.css", "f.css").await;
    site.expect("/open/", "open/index.html").await;
}

#[tokio::test]
async fn preconditions_and_ranges_follow_the_content() {
    const TAG: &str = "\"84d89877f0d4041efb6bf91a16f0248f\"";
    let site = Site::start(
        "{files: {root: ~/www, precompressed: [br, gzip]}, headers: {response: {set: {x-a: b}}}}",
    )
    .await;
    site.write("a.js", "0123456789");
    site.create("a.js.gz");
    for (headers, status, body) in [
        ("if-none-match: \"x\", W/TAG", 304, ""),
        ("if-modified-since: DATE", 304, ""),
        (
            "if-modified-since: Sun, 09 Sep 2001 01:46:41 GMT",
            200,
            "0123456789",
        ),
        (
            "if-none-match: \"x\"|if-modified-since: DATE",
            200,
            "0123456789",
        ),
        ("if-match: W/TAG", 412, ""),
        (
            "if-unmodified-since: Sun, 09 Sep 2001 01:46:39 GMT",
            412,
            "",
        ),
        ("range: bytes=2-3|if-match: TAG", 206, "23"),
        ("range: bytes=-2|if-range: TAG", 206, "89"),
        ("range: bytes=7-99|if-range: DATE", 206, "789"),
        ("range: bytes=7-|if-range: W/TAG", 200, "0123456789"),
        ("range: bytes=1-2,4-5", 200, "0123456789"),
        ("range: bytes=10-", 416, ""),
        (
            "accept-encoding: br, gzip|if-none-match: TAG",
            200,
            "a.js.gz",
        ),
        ("accept-encoding: gzip;q=0", 200, "0123456789"),
    ] {
        let headers = headers
            .replace("TAG", TAG)
            .replace("DATE", MODIFIED)
            .replace('|', "\r\n");
        let response = site
            .ask("GET /a.js", &[&headers, "connection: close"])
            .await;
        assert_eq!(
            (response.status, response.text()),
            (status, body),
            "{headers}"
        );
        assert_eq!(
            response.header("etag") == [TAG],
            response.header("content-encoding").is_empty()
        );
        assert_eq!(response.header("vary"), ["Accept-Encoding"]);
        assert_eq!(response.header("x-a"), ["b"]);
    }
    let mut client = site.send("HEAD /a.js", &["connection: close"]).await;
    assert!(
        client
            .head()
            .await
            .unwrap()
            .contains("content-length: 10\r\n")
    );
    assert!(client.is_closed().await);
}

#[tokio::test]
async fn large_files_stream_over_both_protocols_and_through_filters() {
    let site = Site::start("{files: {root: ~/www}, filters: [compress: {}]}").await;
    let content = String::from_iter((0..100_000).map(|it| format!("{it} ")));
    site.write("a.txt", &content);
    let mut client = site.send("GET /a.txt", &["range: bytes=7-500000"]).await;
    assert!(client.response().await.text() == &content[7..=500_000]);
    site.proxy
        .wait_for_metric("http_downstream_cx_tx_bytes_total", "", 499_994.0)
        .await;
    client
        .send("GET /a.txt HTTP/1.1\r\nhost: a\r\naccept-encoding: gzip\r\n\r\n")
        .await;
    let (compressed, mut text) = (client.response().await, String::new());
    flate2::read::GzDecoder::new(&*compressed.body)
        .read_to_string(&mut text)
        .unwrap();
    assert!(text == content);
    let client = http2::Client::connect(site.proxy.address("edge")).await;
    assert!(client.get("/a.txt").await.text() == content);

    let cached = format!("if-none-match: {}", compressed.header("etag")[0]);
    let cached = [&*cached, "connection: close"];
    assert_eq!(site.ask("GET /a.txt", &cached).await.status, 304);
    // The same inode, size and mtime.
    site.write("a.txt", content.replace("5000", "five"));
    // If the requests above took seconds, the file was old enough to be cached.
    tokio::time::sleep(VALIDITY).await;
    assert_eq!(site.ask("GET /a.txt", &cached).await.status, 200);
}

#[tokio::test]
async fn a_download_survives_a_replacement_but_not_an_overwrite() {
    const SIZE: u64 = 65 << 20;
    let site = Site::start("{files: {root: ~/www}}").await;
    let harmless = ["replace", "append", "touch", "chmod"];
    for change in harmless
        .into_iter()
        .chain(["overwrite", "longer", "truncate"])
    {
        let file = site.write("big", "");
        file.set_len(SIZE).unwrap();
        file.set_modified(UNIX_EPOCH).unwrap();
        let mut client = site.send("GET /big", &["connection: close"]).await;
        assert!(!client.head().await.unwrap().contains("last-modified"));
        site.create("new");
        match change {
            "replace" => fs::rename(site.path("new"), site.path("big")).unwrap(),
            "append" => file.write_all_at(b"x", SIZE).unwrap(),
            "touch" => {
                let time = UNIX_EPOCH + Duration::from_secs(5);
                file.set_times(FileTimes::new().set_accessed(time).set_modified(time))
                    .unwrap();
            }
            "chmod" => file
                .set_permissions(file.metadata().unwrap().permissions())
                .unwrap(),
            "longer" => file.write_all_at(b"xx", SIZE - 1).unwrap(),
            "overwrite" => file.write_all_at(b"x", SIZE / 2).unwrap(),
            _ => file.set_len(SIZE / 2).unwrap(),
        }
        let (mut received, mut buffer) = (client.buffer.len(), vec![0; 1 << 20]);
        while let Ok(count @ 1..) = client.stream.read(&mut buffer).await {
            received += count;
        }
        assert_eq!(
            received as u64 == SIZE,
            harmless.contains(&change),
            "{change}"
        );
    }
}

#[tokio::test]
async fn a_node_can_confine_each_namespace_to_its_own_directory() {
    let home = TempDir::new().unwrap();
    for name in ["shop", "shop2"] {
        fs::create_dir(home.path().join(name)).unwrap();
        fs::write(home.path().join(name).join("f"), name).unwrap();
    }
    symlink("../shop2", home.path().join("shop/link")).unwrap();
    let config = "{kind: Listener, name: edge, bind: 'ADDRESS', protocol: http}\n---\n\
        {kind: VirtualHost, namespace: shop, name: site, domains: [a],
         error_pages: [{statuses: [503], file: {root: ~/shop2, path: /f}}],
         routes: [{match: {path: /other}, files: {root: ~/shop2, fallback: /f}},
                  {match: {path: /link}, files: {root: ~/shop/link, fallback: /f}},
                  {match: {path: /shop2/f}, files: {root: ~/}},
                  {files: {root: ~/shop}}]}"
        .replace("ADDRESS", &fresh_address().to_string())
        .replace('~', home.path().to_str().unwrap());
    let options = ProxyOptions {
        files_roots: vec![home.path().join("{namespace}")],
        ..ProxyOptions::default()
    };
    let proxy = TestProxy::start_with(options, &config).await;
    assert_eq!(proxy.get("/f").await.text(), "shop");
    assert_eq!(proxy.get("/link/f").await.status, 404);
    for path in ["/other", "/link", "/shop2/f"] {
        assert!(
            proxy.get(path).await.text().contains("not allowed"),
            "{path}"
        );
    }
}
