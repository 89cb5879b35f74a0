//! The validation of `error_pages`.

use proxy_config::parse_documents;

use crate::texts;

fn listener(protocol: &str, page: &str) -> String {
    format!(
        "{{kind: Listener, name: a, bind: ':80', protocol: {protocol}, error_pages: [{{statuses: {page}}}]}}"
    )
}

#[test]
fn invalid_error_pages_name_their_field() {
    let large = format!("[404], html: {}", "a".repeat(65_537));
    let many = format!("[404], html: '{}'", "%PROTOCOL%".repeat(33));
    for (page, part) in [
        ("[]", "statuses: list statuses from 400"),
        ("[3xx]", "statuses: list statuses from 400"),
        ("[404]}, {statuses: [404]", "error_pages[1].statuses"),
        ("[404], html: '%RESPONSE_COD%'", "did you mean"),
        ("[404], json: '[%REQ(a)%]'", "inside a string"),
        (r#"[404], json: '"\%REQ(a)%"'"#, "json: invalid JSON"),
        ("[404], file: {root: a, path: /b}", "file.root: invalid"),
        ("[404], file: {root: /a, path: /../b}", "path: invalid"),
        ("[404], html: a, file: {root: /a, path: /b}", "remove one"),
        (&large, "64 KiB"),
        (&many, "32 variables"),
    ] {
        let errors = texts(&parse_documents("test", &listener("http", page)).unwrap_err());
        assert!(errors[0].contains(part), "{page}: {errors:?}");
    }
    let errors = texts(&parse_documents("test", &listener("tcp, to: b", "[404]")).unwrap_err());
    assert!(errors[0].contains("only to http listeners"), "{errors:?}");
}

#[test]
fn css_and_encoded_urls_are_not_variables() {
    let page = "[404], html: 'width:100%;top:5% %C3%ABLE%20 %%NAME%% %'";
    parse_documents("test", &listener("http", page)).unwrap();
}
