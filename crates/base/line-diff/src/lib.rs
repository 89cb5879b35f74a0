//! Line diffs in the style of `diff -u`, for the command line and the dashboard.

use std::ops::Range;
use std::time::Instant;

use similar::algorithms::{Capture, Compact, Replace, myers};
use similar::{ChangeTag, group_diff_ops};

/// Returns changed lines prefixed with `+ ` or `- `, context lines prefixed with two spaces, and
/// `...` where lines are omitted. Empty if the texts are equal.
pub fn changed_lines(before: &str, after: &str) -> Vec<String> {
    let mut rendered = Vec::new();
    for hunk in hunks(before, after, 2, None) {
        if hunk.old.start > 0 {
            rendered.push("...".to_owned());
        }
        rendered.extend(
            hunk.lines
                .iter()
                .map(|(sign, line)| format!("{sign} {line}")),
        );
    }
    rendered
}

/// A unified diff without file names. At `deadline`, the search for a minimal diff stops, and a longer
/// one is returned.
pub fn unified(before: &str, after: &str, deadline: Option<Instant>) -> String {
    let position = |lines: Range<usize>| match lines.len() {
        0 => format!("{},0", lines.start),
        1 => lines.end.to_string(),
        count => format!("{},{count}", lines.start + 1),
    };
    let mut text = String::new();
    for hunk in hunks(before, after, 3, deadline) {
        text += &format!("@@ -{} +{} @@\n", position(hunk.old), position(hunk.new));
        text.extend(
            hunk.lines
                .iter()
                .map(|(sign, line)| format!("{sign}{line}\n")),
        );
    }
    text
}

struct Hunk<'a> {
    old: Range<usize>,
    new: Range<usize>,
    lines: Vec<(char, &'a str)>,
}

/// `context` is the number of unchanged lines around a change.
fn hunks<'a>(
    before: &'a str,
    after: &'a str,
    context: usize,
    deadline: Option<Instant>,
) -> Vec<Hunk<'a>> {
    let (old, new): (Vec<_>, Vec<_>) = (before.lines().collect(), after.lines().collect());
    // The library's shortcuts choose the algorithm at run time, and so compile all of them.
    let mut hook = Compact::new(Replace::new(Capture::new()), &old, &new);
    let Ok(()) = myers::diff_deadline(&mut hook, &old, 0..old.len(), &new, 0..new.len(), deadline);
    let groups = group_diff_ops(hook.into_inner().into_inner().into_ops(), context);
    let sign = |tag| match tag {
        ChangeTag::Equal => ' ',
        ChangeTag::Delete => '-',
        ChangeTag::Insert => '+',
    };
    let hunks = groups.iter().filter_map(|group| {
        let (first, last) = (group.first()?, group.last()?);
        let changes = group.iter().flat_map(|it| it.iter_changes(&old, &new));
        Some(Hunk {
            old: first.old_range().start..last.old_range().end,
            new: first.new_range().start..last.new_range().end,
            lines: changes.map(|it| (sign(it.tag()), it.value())).collect(),
        })
    });
    hunks.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_unified_diff_numbers_its_hunks_as_diff_does() {
        for (before, after, expected) in [
            ("a\n", "a\n", ""),
            ("", "a\n", "@@ -0,0 +1 @@\n+a\n"),
            ("a\nb\n", "", "@@ -1,2 +0,0 @@\n-a\n-b\n"),
            (
                "1\n2\n3\n4\n5\n",
                "1\n2\n3\n4\nx\ny\n",
                "@@ -2,4 +2,5 @@\n 2\n 3\n 4\n-5\n+x\n+y\n",
            ),
        ] {
            assert_eq!(unified(before, after, None), expected);
        }
    }

    #[test]
    fn shows_changed_lines_with_context() {
        let before = "kind: Cluster\nname: api\na: 1\nb: 2\nc: 3\nd: 4\n";
        let after = "kind: Cluster\nname: api\na: 1\nb: 2\nc: 30\nd: 4\ne: 5\n";
        let expected = [
            "...", "  a: 1", "  b: 2", "- c: 3", "+ c: 30", "  d: 4", "+ e: 5",
        ];
        assert_eq!(changed_lines(before, after), expected);
    }

    #[test]
    fn a_moved_line_is_a_deletion_and_an_insertion() {
        assert_eq!(
            changed_lines("a\nb\nc", "b\nc\na"),
            ["- a", "  b", "  c", "+ a"]
        );
    }

    #[test]
    fn a_diff_against_empty_text_has_all_lines() {
        assert_eq!(changed_lines("", "a\nb"), ["+ a", "+ b"]);
        assert_eq!(changed_lines("a\nb", ""), ["- a", "- b"]);
        assert!(changed_lines("a", "a").is_empty());
    }

    #[test]
    fn distant_changes_in_a_long_text_are_separate_hunks() {
        let before: String = (0..5000).map(|n| format!("{n}\n")).collect();
        let after = format!("first\n{before}last\n");
        let expected = ["+ first", "  0", "  1", "...", "  4998", "  4999", "+ last"];
        assert_eq!(changed_lines(&before, &after), expected);
    }

    #[test]
    fn two_huge_texts_do_not_take_huge_memory() {
        let before: String = (0..5000).map(|n| format!("old {n}\n")).collect();
        let after: String = (0..5000).map(|n| format!("new {n}\n")).collect();
        assert_eq!(changed_lines(&before, &after).len(), 10_000);
    }
}
