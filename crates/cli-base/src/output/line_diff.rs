//! Line diffs in the style of `diff -u`, without line numbers.

use similar::{Algorithm, ChangeTag, capture_diff_slices, group_diff_ops};

/// Unchanged lines shown around a change.
const CONTEXT: usize = 2;

/// Returns changed lines prefixed with `+ ` or `- `, context lines prefixed with two spaces, and
/// `...` where lines are omitted. Empty if the texts are equal.
pub fn changed_lines(before: &str, after: &str) -> Vec<String> {
    let (old, new): (Vec<_>, Vec<_>) = (before.lines().collect(), after.lines().collect());
    let operations = capture_diff_slices(Algorithm::Myers, &old, &new);
    let mut rendered = Vec::new();
    for hunk in group_diff_ops(operations, CONTEXT) {
        if hunk
            .first()
            .is_some_and(|first| first.old_range().start > 0)
        {
            rendered.push("...".to_owned());
        }
        let changes = hunk.iter().flat_map(|it| it.iter_changes(&old, &new));
        rendered.extend(changes.map(|change| {
            let sign = match change.tag() {
                ChangeTag::Equal => ' ',
                ChangeTag::Delete => '-',
                ChangeTag::Insert => '+',
            };
            format!("{sign} {}", change.value())
        }));
    }
    rendered
}

#[cfg(test)]
mod tests {
    use super::*;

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
