//! The long forms of the key commands, and the hints for a key that does not exist.

use crate::fake_node::{FakeNode, Script};
use crate::run_against;

fn node_with(keys: &[&'static str]) -> FakeNode {
    FakeNode::start(Script {
        keys: keys.iter().map(|key| ((*key).into(), "v".into())).collect(),
        ..Script::default()
    })
}

#[test]
fn the_long_forms_print_what_the_short_ones_do() {
    let node = node_with(&[]);
    let run = |prefix: &str| {
        ["put a 1", "get a", "get a -o json", "del a", "get a"].map(|line| {
            let result = run_against(&node, &format!("{prefix}{line}"));
            (result.code, result.out, result.err)
        })
    };
    let short = run("");
    assert_eq!(short[1], (0, b"1\n".to_vec(), String::new()));
    assert_eq!(run("kv "), short);
}

#[test]
fn a_missing_key_points_to_the_keys_below_it_or_to_the_config() {
    let node = node_with(&["shop/a", "shop/b", "shopping", "services/a"]);
    for (line, hint) in [
        ("get shop/", "; to get the 2 keys below it, add --prefix"),
        (
            "del shop",
            "; to delete the 2 keys below it, use `shop/` with --prefix",
        ),
        ("get services/", "; to get the key below it, add --prefix"),
        (
            "get cluster/api",
            "; for config, use `skein config get Cluster/api`",
        ),
        (
            "get listeners",
            "; for config, use `skein config list Listener` or `skein config get Listener/NAME`",
        ),
        ("get sho", ""),
    ] {
        let result = run_against(&node, line);
        let (_, key) = line.split_once(' ').unwrap();
        let expected = format!("skein: no key `{key}`{hint}\n");
        assert_eq!((result.code, result.err), (4, expected));
    }
    let json = run_against(&node, "get shop/ -o json");
    assert_eq!(json.error()["message"], "no key `shop/`");
}

#[test]
fn a_list_omits_the_reserved_keys_unless_they_are_asked_for() {
    let node = node_with(&["/a", "/skein/config/x", "/skein/keys/b", "shop/c", "shop/d"]);
    let list = |arguments: &str| run_against(&node, &format!("kv list{arguments}"));
    assert_eq!(list("").text(), "/a\n/skein/keys/b\nshop/c\nshop/d\n");
    assert_eq!(list(" /").text(), "/a\n/skein/keys/b\n");
    assert_eq!(list(" /skein/").text(), "/skein/config/x\n/skein/keys/b\n");
    assert_eq!((list(" none/").code, list(" none/").text()), (0, ""));
    let first = list(" --limit 1 -o json").json();
    assert_eq!(first["rows"].as_array().unwrap().len(), 1);
    assert_eq!((&first["count"], &first["more"]), (&4.into(), &true.into()));
    let get = run_against(&node, "get shop/ --prefix --keys-only -o json");
    assert_eq!(list(" shop/ -o json").out, get.out);
}
