//! Sites as they are deployed: candidates, content types, links and keys.

use std::fs;
use std::os::unix::fs::symlink;
use std::time::Duration;

use mesh_report::report::Effect;

use super::Site;
use crate::harness::compiled;

#[tokio::test]
async fn only_the_candidates_are_tried_and_in_their_order() {
    let site = Site::start(
        "{match: {path: /closed}, respond: {status: 403}},
         {headers: {response: {set: {x-a: route}}}, files: {root: ~/www, candidates: [
            {file: '{path}.html'}, {file: '{path}/page'}, {file: '{path}/'},
            {file: /app, headers: {set: {x-a: own}}}]}}",
    )
    .await;
    site.create("a.html a/page b/page c/index.html d/x.sql closed/page .env.html app");
    site.expect("/a", "a.html").await;
    site.expect("/b /b/", "b/page").await;
    site.expect("/c/", "c/index.html").await;
    site.expect("/d", "/d/").await;
    site.expect("/d/ /closed/", "403").await;
    site.expect("/d/x.sql /a.html /.env /a%2Fb", "app").await;
    for (path, value) in [("/a", "route"), ("/none", "own")] {
        assert_eq!(site.proxy.get(path).await.header("x-a"), [value]);
    }
}

#[tokio::test]
async fn a_candidate_that_exists_keeps_a_request_from_the_upstream() {
    let site = Site::start(
        "{to: app, files: {root: ~/www, candidates: [{file: '{path}'}, {file: '{path}/'}]}}",
    )
    .await;
    site.create("d/e/a .env");
    for (path, status) in [
        ("/d/e/a", 405),
        ("/d%2Fe/a", 405),
        ("/d/", 405),
        ("/.env", 405),
        ("/b", 200),
    ] {
        let response = site.ask(&format!("DELETE {path}"), &[]).await;
        assert_eq!(response.status, status, "{path}");
    }
    site.expect("/.env /d%2Fe/a", "upstream").await;
    site.expect("/d%2Fe/", "403").await;
}

#[tokio::test]
async fn a_default_type_can_replace_the_built_in_ones() {
    let site = Site::start(
        "{match: {path_prefix: /up}, files: {root: ~/www, builtin_types: false}},
         {files: {root: ~/www, default_type: a/b}}",
    )
    .await;
    for (name, kind) in [
        ("up/a.html", "application/octet-stream"),
        ("a.html", "text/html"),
        ("a.ts", "video/mp2t"),
        ("b.html/c", "a/b"),
    ] {
        site.create(name);
        assert_eq!(
            site.proxy
                .get(&format!("/{name}"))
                .await
                .header("content-type"),
            [kind]
        );
    }
}

#[tokio::test]
async fn links_stay_within_the_allowed_directories_and_reach_no_key() {
    let site = Site::start("{files: {root: ~/www/public}}").await;
    site.create("public/page shared/a data/a ../outside/a");
    site.write("shared/key", "-----BEGIN PRIVATE KEY-----");
    for (link, to) in [("up", "shared"), ("state", "data"), ("out", "../outside")] {
        symlink(site.path(to), site.path("public").join(link)).unwrap();
    }
    fs::hard_link(site.path("shared/key"), site.path("public/hard")).unwrap();
    let cluster = |(name, key): (&str, &str)| {
        let key = site.path(key).display().to_string();
        format!(
            "\n---\n{{kind: Cluster, name: {name}, endpoints: ['{}'], tls: {{sni: a.test, \
                 certificate: {{certificate_chain: {key}, private_key: {key}}}}}}}",
            site._backend.address
        )
    };
    let clusters = [("a", "shared/key"), ("b", "public/page")].map(cluster);
    let config = site.config.clone() + &clusters.concat();
    site.proxy.server.apply(compiled(&config)).await;
    site.expect("/up/a", "shared/a").await;
    site.expect("/page", "public/page").await;
    site.expect("/up/key /hard /state/a /out/a", "404").await;
}

#[tokio::test]
async fn links_can_be_confined_to_the_root() {
    let mut site = Site::start(
        "{match: {path: /down}, respond: {status: 503},
          error_pages: [{statuses: [503], file: {root: ~/www/public, path: /up/a}}]},
         {files: {root: ~/www/public}}",
    )
    .await;
    site.create("public/page shared/a");
    symlink(site.path("shared"), site.path("public/up")).unwrap();
    symlink(site.path("public/page"), site.path("public/inside")).unwrap();
    let open = site.config.clone();
    let confined = open.replace("Defaults,", "Defaults, links_leave_root: false,");
    site.expect("/up/a", "shared/a").await;
    let impact = site
        .proxy
        .server
        .impact(compiled(&open), compiled(&confined), Duration::ZERO);
    let rows = impact.await.rows;
    assert!(
        rows.iter().any(|row| row.effect == Effect::Fails),
        "{rows:#?}"
    );

    for (config, expected) in [(&confined, "404"), (&open, "shared/a"), (&confined, "404")] {
        site.proxy.apply(config).await;
        site.expect("/up/a", expected).await;
        site.expect("/inside", "public/page").await;
        let page = site.proxy.get("/down").await;
        assert_eq!(page.text() == "shared/a", config == &open);
    }
}

#[tokio::test]
async fn the_data_directory_of_another_node_is_never_served() {
    let site = Site::start("{files: {root: ~/www}}").await;
    site.create("a/LOCK a/identity a/data-keys a/wal/1 b/credentials/key.pem c/LOCK d/identity");
    symlink(site.path("a/wal"), site.path("link")).unwrap();
    site.expect(
        "/a/data-keys /a/wal/1 /link/1 /b/credentials/key.pem",
        "404",
    )
    .await;
    site.expect("/c/LOCK", "c/LOCK").await;
    site.expect("/d/identity", "d/identity").await;
}
