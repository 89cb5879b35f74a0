//! Maps and directories as people write them.

mod round_trip;

use std::os::unix::fs::symlink;

use key_document::Conversion::{ForcedText, Json, Text};
use proptest::collection::btree_map;
use proptest::prelude::*;

use super::*;

fn target(conversion: Conversion) -> Target {
    Target {
        prefix: "p/".into(),
        export_prefix: None,
        conversion,
        mesh_flags: String::new(),
    }
}

fn parse(text: &str) -> Result<Values, CommandError> {
    parse_as(text, Text)
}

fn parse_as(text: &str, conversion: Conversion) -> Result<Values, CommandError> {
    parse_files(&[("keys.yaml", text)], &target(conversion))
}

fn parse_files(files: &[(&str, &str)], target: &Target) -> Result<Values, CommandError> {
    let mut reader = Reader::new(target);
    for (name, text) in files {
        reader.add_document(Path::new(name), text.as_bytes())?;
    }
    Ok(reader.finish()?.values)
}

fn printed(error: &CommandError) -> String {
    let lines = error.diagnostics.iter().map(|it| &*it.text);
    Vec::from_iter([&*error.message].into_iter().chain(lines)).join("\n")
}

/// The document of these files in a JSON prefix, or the error.
fn document(files: &[(&str, &str)]) -> String {
    match parse_files(files, &target(Json)) {
        Ok(values) => {
            key_document::render(relative(&values), key_document::Encoding::Json).unwrap()
        }
        Err(error) => printed(&error),
    }
}

fn relative(values: &Values) -> impl Iterator<Item = (&[u8], &[u8])> {
    values
        .iter()
        .map(|(key, value)| (&key["p/".len()..], &value[..]))
}

fn listed(values: &Values) -> String {
    let pairs = values.iter();
    let pairs = pairs.map(|(key, value)| format!("{}={}", escape::line(key), escape::line(value)));
    pairs.collect::<Vec<_>>().join(" ")
}

#[test]
fn values_arrive_as_they_were_typed() {
    for value in ["1.10", "007", "no", "1e3", "null", "0x1F", "2026-03-01"] {
        for text in [format!("a: {value}"), format!("{{\"a\":{value}}}")] {
            let forced = parse_as(&text, ForcedText).unwrap();
            assert_eq!(listed(&forced), format!("p/a={value}"));
            let expected = (!["no", "null"].contains(&value)).then_some(forced);
            assert_eq!(parse(&text).ok(), expected);
        }
    }
    let text = "007: ''\ndb:\n  hosts: |\n    a\n    b\n";
    for text in [
        text.to_owned(),
        format!("\u{feff}{}", text.replace('\n', "\r\n")),
    ] {
        assert_eq!(listed(&parse(&text).unwrap()), r"p/007= p/db/hosts=a\nb\n");
    }
    for empty in ["", "{}", "# nothing\n"] {
        assert!(parse(empty).unwrap().is_empty());
    }
}

#[test]
fn lists_are_json_and_with_the_option_so_is_every_value() {
    let list = "a: [x, 80, '80', 1.10, 007, no, true, FALSE, 'True', Null, ~, {b: []}]";
    let expected = r#"["x",80,"80",1.10,"007","no",true,false,"True",null,null,{"b":[]}]"#;
    assert_eq!(parse_as(list, ForcedText).unwrap()[&b"p/a"[..]], expected);
    let quoted = list.replace("007, no", "'007', 'no'");
    for conversion in [Text, Json] {
        assert_eq!(
            parse_as(&quoted, conversion).unwrap()[&b"p/a"[..]],
            expected
        );
        let error = printed(&parse_as(list, conversion).unwrap_err());
        assert!(
            error.contains("`p/a[4]`") && error.contains("`p/a[5]`"),
            "{error}"
        );
    }
    let values = parse_as("a: 4\nb: '4'\nc: {d: db1, e: {}}\nf: null", Json).unwrap();
    let values = Vec::from_iter(values.into_values());
    assert_eq!(values, ["4", r#""4""#, r#""db1""#, "{}", "null"]);
}

#[test]
fn the_refusal_of_types_lists_every_field_and_prints_the_policy() {
    let error = printed(&parse("a: false\nb: { c: ~, d: 1 }\ne: off").unwrap_err());
    for expected in [
        "`p/a` is a boolean, which programs would get as text (keys.yaml:1:1)",
        "`p/b/c` is null",
        "`p/e` is a boolean in YAML 1.1",
        r#"echo '{ kind: KeyPolicy, name: p-json, prefix: "p/", values: json }' | skein apply -f -"#,
        "--values text",
    ] {
        assert!(error.contains(expected), "{expected}: {error}");
    }
    // Neither remedy would help here.
    for (text, conversion) in [("a: off", Json), ("a/b: 1", Text)] {
        let error = printed(&parse_as(text, conversion).unwrap_err());
        assert!(
            !error.contains("KeyPolicy") && !error.contains("--values"),
            "{error}"
        );
    }
}

#[test]
fn later_files_override_earlier_ones() {
    let base = "db: { host: a, tls: off, port: 1 }\nlist: [1, 2]\nx: { y: 1 }\nz: ~\nm: { b: 1 }";
    let later = "list = [3]\nx = 2\nz.y = 3\nm.'a/b' = 2\n[db]\nhost = 'b'\ntls = true";
    assert_eq!(
        document(&[
            ("a.yaml", base),
            ("b.toml", later),
            ("c.json", r#"{"db": {}}"#)
        ]),
        r#"{"db":{"host":"b","port":1,"tls":true},"list":[3],"m":{"b":1,"a/b":2},"x":2,"z":{"y":3}}"#
    );
    let error = document(&[("a.yaml", "a: 1\nb: no"), ("b.yaml", "a: yes")]);
    assert!(
        error.contains("(b.yaml:1:1)") && error.contains("(a.yaml:2:1)"),
        "{error}"
    );
}

#[test]
fn an_export_moves_to_another_prefix_and_is_overridden_by_key() {
    let export = r#"{"format": "skein-kv-1", "keys": [
        {"key": "s/db/host", "value_text": "staging"}, {"key": "s/on", "value_text": "true"}]}"#;
    let files = [
        ("a.yaml", "on: 1\nz: 1"),
        ("s.json", export),
        ("b.yaml", "db: { host: prod }"),
    ];
    let from = |prefix: &'static str| Target {
        export_prefix: Some(prefix.into()),
        ..target(Text)
    };
    let values = parse_files(&files, &from("s/")).unwrap();
    assert_eq!(listed(&values), "p/db/host=prod p/on=true p/z=1");
    for (files, target) in [
        (&files[..], target(Text)),
        (&files[..], from("s/db/")),
        (&files[..1], from("s/")),
    ] {
        let error = parse_files(files, &target).unwrap_err();
        assert!(error.message.contains("--strip-prefix"), "{error}");
    }
}

#[test]
fn every_format_keeps_its_values_however_the_file_was_saved() {
    let toml = "n = 1_000\nh = 0b11\nf = +1.10\ns = '''\na\nb'''\nt = 1979-05-27 07:32:00Z\no = 'no'\n\
                [[r]]\n'/z' = true\n'/a' = {}\n";
    let properties = "# C:\\users\\\n! b=1\na.b = 1\na.b.c:false \n\n  d \\\n   x,\\\n  #y\n\
                      e\\ \\==\\u00e9\\ud83d\\ude00\\t\\\\\nf\na.b=2\\";
    for (name, text, expected) in [
        (
            "Config.TOML",
            toml,
            r#"{"f":1.10,"h":3,"n":1000,"o":"no","r":[{"/z":true,"/a":{}}],"s":"a\nb","t":"1979-05-27 07:32:00Z"}"#,
        ),
        (
            "a.properties",
            properties,
            r#"{"a.b":"2","a.b.c":"false ","d":"x,#y","e =":"é😀\t\\","f":""}"#,
        ),
        (
            ".env",
            "# a\nexport A=false\nB='1\n2'\n",
            r#"{"A":"false","B":"1\n2"}"#,
        ),
        (".env.production", "A=1", r#"{"A":"1"}"#),
        ("env.toml.example", "A=1", r#"{"A":1}"#),
        ("a.env.yaml", "A: 1", r#"{"A":1}"#),
        (
            "a.json",
            "{\n\t\"a\":\t\"\\ud83d\\ude00\\/\",\n\t\"<<\": {\"b\": 1E+2}\n}\n",
            r#"{"<<":{"b":1E+2},"a":"😀/"}"#,
        ),
    ] {
        assert_eq!(document(&[(name, text)]), expected);
        let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        assert_eq!(document(&[(name, &windows)]), expected);
        assert_eq!(document(&[(name, "\n")]), "{}");
    }
}

#[test]
fn an_invalid_file_is_refused_with_its_line() {
    for (name, text, expected) in [
        ("a.toml", "a = 1\na = 2", "a.toml:2:1"),
        ("a.toml", "a = 1\nb = [-inf]", "a.toml:2:1"),
        ("a.json", "{\"a\": {\n// note\n\"b\": 1}}", "line 2"),
        (".env", "A=1\nB", "line 2"),
        ("a.properties", "a=1\nb=C:\\users", "line 2"),
        ("a.properties", "a=1\nb=\\ud83d", "line 2"),
        ("a.properties", "a=1\n#---\na=2", "line 2"),
        ("a.properties", "a=1\na/b=2", "a.properties:2:1"),
    ] {
        let error = document(&[(name, text)]);
        assert!(error.contains(expected), "{text}: {error}");
    }
}

#[test]
fn aliases_and_long_names_expand_only_up_to_the_limit() {
    let text = "x".repeat(10_000);
    for (count, is_accepted) in [(500, true), (5000, false)] {
        let fields = |value| String::from_iter((0..count).map(|it| format!("k{it}: {value}, ")));
        for map in [
            format!("{{a: &a {text}, {}}}", fields("*a")),
            format!("{{? {text} : {{{}}}}}", fields("x")),
        ] {
            let error = parse(&map).err().map(|it| format!("{it:?}"));
            assert_eq!(error.is_none(), is_accepted, "{error:?}");
            assert!(error.is_none_or(|it| it.contains("expands to more than")));
        }
    }
}

#[test]
fn an_ambiguous_map_is_refused() {
    for (text, expected) in [
        ("a: 1\na: 2", "given twice"),
        ("a/b: 1\na: {b: 2}", "`p/a/b` has a name"),
        ("a: 1\nb:", "keys.yaml:2"),
        ("a: ~", "no value"),
        ("a: [{b: 1, b: 2}]", "given twice"),
        ("a: {}", "empty map"),
        ("'': 1", "name that is empty"),
        ("/a: 1", "contains `/`"),
        ("p: {a: 1}", "relative to --prefix"),
        ("a: !!binary YQ==", "tag"),
        ("a: 1\n---\nb: 2", "second document"),
        ("A=1", "expected a YAML or JSON map"),
    ] {
        let error = format!("{:?}", parse(text).unwrap_err());
        assert!(error.contains(expected), "{text}: {error}");
    }
}

#[test]
fn a_directory_gives_only_its_own_visible_files() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("keys");
    for name in ["db", ".git"] {
        fs::create_dir_all(root.join(name)).unwrap();
    }
    for name in ["db/host", ".git/config", "../outside"] {
        fs::write(root.join(name), b"\xff\r\n").unwrap();
    }
    symlink("db/host", root.join("alias")).unwrap();
    let read = |conversion| Input::read(std::slice::from_ref(&root), &target(conversion));
    let input = read(Text).unwrap();
    assert_eq!(
        listed(&input.values),
        r"p/alias=\xff\r\n p/db/host=\xff\r\n"
    );
    assert_eq!(input.hidden_files.len(), 1);
    assert!(read(Json).is_err());
    let link = root.join("link");
    for target in ["../outside", ".git/config", ".", "missing"] {
        symlink(target, &link).unwrap();
        assert!(read(Text).is_err(), "{target}");
        fs::remove_file(&link).unwrap();
    }
}

proptest! {
    #[test]
    fn a_json_map_keeps_its_strings(map in btree_map("[a-z0-9 #:]{1,5}", "[\\x00-~é😀]{0,12}", 0..5)) {
        let parsed = parse(&serde_json::to_string(&map).unwrap()).unwrap();
        let pairs = map.into_iter().map(|(name, value)| (format!("p/{name}").into(), value.into()));
        let expected: Values = pairs.collect();
        prop_assert_eq!(parsed, expected);
    }
}
