//! Compares the shared and split expressions with a plain `Regex` for each.

use std::ops::Range;

use proptest::prelude::*;
use regex_automata::nfa::thompson::{self, NFA, WhichCaptures};

use super::literals::Literals;
use super::syntax::{anchored, build_regex, parse_hir, size_bound};
use super::{Pattern, SearchPattern};

/// The states that every NFA has.
const NFA_OVERHEAD: usize = 512;
const ATOMS: &str = r"a a b b / / A ab \. \x61 \xE9 é ^ $ \A \z \b \B \b{start} . .* .*? [ab] [^/] \w
    (?i) (?m) (?s) (?U) (?x) # \n (?u:.) (?u-i:[éÉ]) () (a){0} (?P<n>b) ab|a/|b ) \ \1";

fn expression() -> impl Strategy<Value = String> {
    let atom = || prop::sample::select(Vec::from_iter(ATOMS.split_whitespace()));
    let suffixes = ["", "", "*", "+", "?", "*?", "{2}", "{0,3}", "{3,}", "{70}"];
    let nested = atom().prop_map(str::to_owned);
    let nested = nested.prop_recursive(3, 12, 3, move |inner| {
        let parts = prop::collection::vec(inner, 1..4);
        let open = prop::sample::select(vec!["(", "(?:", "(?i:"]);
        let joint = prop::sample::select(vec!["", "", "|"]);
        let suffix = prop::sample::select(suffixes.to_vec());
        (open, parts, joint, suffix).prop_map(|(open, parts, joint, suffix)| {
            format!("{open}{}){suffix}", parts.join(joint))
        })
    });
    (r"\^?[ab/]{0,2}[*?]?", prop::collection::vec(nested, 0..3))
        .prop_map(|(start, parts)| start + &parts.concat())
}

fn assert_like_plain_regex(text: &str, values: &[String]) {
    let plain = build_regex(text);
    let whole = plain.clone().and_then(|_| build_regex(&anchored(text)));
    let (pattern, search) = (text.parse::<Pattern>(), text.parse::<SearchPattern>());
    assert_eq!(pattern.is_ok(), whole.is_ok(), "{text}");
    assert_eq!(search.is_ok(), plain.is_ok(), "{text}");
    if let (Err(ours), Err(regex::Error::Syntax(theirs))) = (&search, &plain) {
        let (_, cause) = theirs.rsplit_once("error: ").unwrap();
        assert!(ours.to_string().contains(cause), "{ours}");
    }
    if let (Ok(pattern), Ok(whole)) = (pattern, whole) {
        let literals = Literals::new(&parse_hir(text).unwrap());
        assert_eq!(pattern.start(), &*literals.path_start(b""), "{text}");
        assert_eq!(pattern.literals(), &*literals.substrings(b""), "{text}");
        for value in values {
            let expected = whole.is_match(value.as_bytes());
            assert_eq!(pattern.matches(value), expected, "{text} {value:?}");
        }
    }
    let (Ok(search), Ok(plain)) = (search, plain) else {
        return;
    };
    assert_eq!(search.groups(), plain.captures_len(), "{text}");
    for value in values {
        let mut found = Vec::<Vec<Option<Range<usize>>>>::new();
        let visited = search.try_for_each_match(value, |it| {
            let groups = (0..search.groups()).map(|at| Some(it.get_group(at)?.range()));
            found.push(groups.collect());
            Ok::<_, ()>(())
        });
        visited.unwrap();
        let expected = plain.captures_iter(value.as_bytes());
        let expected = expected.map(|it| Vec::from_iter(it.iter().map(|it| Some(it?.range()))));
        assert_eq!(found, Vec::from_iter(expected), "{text} {value:?}");
    }
}

#[test]
fn the_limits_of_size_and_nesting_are_those_of_a_plain_regex() {
    let forms: [fn(usize) -> String; 8] = [
        |count| format!("a{{{count}}}"),
        |count| format!("^/prefix/[a-z]{{{count}}}"),
        |count| format!("(?:ab|cd|aef){{0,{count}}}"),
        |count| format!("(?:(a)|b*){{{count},}}"),
        |count| format!("(?u:.){{{count}}}"),
        |count| format!("{}{}", "(".repeat(count % 400), ")".repeat(count % 400)),
        |count| format!("a{}{}", "(".repeat(count % 400), ")".repeat(count % 400)),
        |count| format!("a{}", "?".repeat(count % 400)),
    ];
    for form in forms {
        // Bisects to the first count that is refused, and compares on the way.
        let is_valid = |count| build_regex(&anchored(&form(count))).is_ok();
        let (mut valid, mut refused) = (1, 20_399);
        while refused - valid > 1 {
            let middle = usize::midpoint(valid, refused);
            assert_like_plain_regex(&form(middle), &[]);
            *(if is_valid(middle) {
                &mut valid
            } else {
                &mut refused
            }) = middle;
        }
        for count in valid..refused + 3 {
            assert_like_plain_regex(&form(count), &["a".repeat(count.min(200))]);
        }
    }
}

#[test]
fn a_prefix_ends_before_whatever_has_a_meaning() {
    let texts = r"/a|/b ^/a|b /a| ^|a ^*a ^{2}a \A+a ^^a /a\/+ /a\.b{2} /a{ /a} /a] /a) /a\ /a\<b
        /a\> /a\-b /a-b&c~d#e /a\x62 /aé+ /a(?i)b /a(?x)* /a$ /a^";
    let values = [
        "", "a", "b", "/a", "/b", "/a//", "/a.bb", "/a-b", "/aB", "/a}",
    ];
    for text in texts.split_whitespace() {
        assert_like_plain_regex(text, &values.map(str::to_owned));
    }
}

#[test]
fn a_value_that_is_too_long_for_backtracking_has_the_same_groups() {
    let value = format!("/p/{}/c", "a/".repeat(100_000));
    assert_like_plain_regex("^/p/(.*)/(.*)$", &[value]);
}

#[test]
fn a_group_that_is_repeated_zero_times_keeps_its_number() {
    for text in ["/(a){0}(a)", "^/(a){0}(a)", "^/(a){0}(a*)(a{200})"] {
        assert_like_plain_regex(text, &["/a".to_owned()]);
    }
}

proptest! {
    #[test]
    fn expressions_are_accepted_and_match_as_a_plain_regex(
        text in expression(),
        values in prop::collection::vec("[ab/]{0,3}[abA/.é\n]{0,3}", 48),
    ) {
        assert_like_plain_regex(&text, &values);
    }

    #[test]
    fn no_nfa_is_larger_than_its_bound(text in expression(), is_reverse: bool) {
        if let Ok(hir) = parse_hir(&text) && size_bound(&hir) < 1 << 20 {
            let captures = if is_reverse { WhichCaptures::None } else { WhichCaptures::All };
            let config = NFA::config()
                .utf8(false)
                .reverse(is_reverse)
                .which_captures(captures)
                .nfa_size_limit(Some(size_bound(&hir) + NFA_OVERHEAD));
            let nfa = thompson::Compiler::new().configure(config).build_from_hir(&hir);
            prop_assert!(nfa.is_ok(), "{text}");
        }
    }
}
