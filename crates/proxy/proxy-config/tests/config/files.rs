//! The validation of `files`.

use proxy_config::parse_documents;

use crate::texts;

#[test]
fn invalid_files_name_their_field() {
    for (route, part) in [
        ("files: {root: www}", "files.root: invalid directory"),
        (
            "files: {root: /a, candidates: [file: '{path}/../b']}",
            "candidates[0].file: invalid",
        ),
        (
            "files: {root: /a, candidates: [file: '/b{path}']}",
            "must come first",
        ),
        (
            "files: {root: /a, candidates: [file: /b], extensions: [c]}",
            "lists all files",
        ),
        (
            "files: {root: /a, default_type: text}",
            "invalid content type",
        ),
        ("files: {root: /}", "files.root: invalid directory"),
        ("files: {root: /a/../b}", "files.root: invalid directory"),
        (
            "files: {root: /a, index: [../b]}",
            "files.index[0]: invalid",
        ),
        (
            "files: {root: /a, extensions: [.html]}",
            "extensions[0]: invalid",
        ),
        ("files: {root: /a, fallback: /.env}", "fallback: invalid"),
        (
            "files: {root: /a, fallback: /b}, to: c",
            "already falls back",
        ),
        (
            "files: {root: /a, content_types: {.md: a/b}}",
            "without a dot",
        ),
        (
            "files: {root: /a}, respond: {status: 200}",
            "exactly one action",
        ),
        (
            "files: {root: /a}, rewrite: {host: b}",
            "only a path rewrite",
        ),
        (
            "files: {root: /a}, retry: {times: 1}",
            "routes that forward",
        ),
    ] {
        let host = format!("{{kind: VirtualHost, name: a, domains: [a], routes: [{{{route}}}]}}");
        let errors = texts(&parse_documents("test", &host).unwrap_err());
        assert!(errors[0].contains(part), "{route}: {errors:?}");
    }
}
