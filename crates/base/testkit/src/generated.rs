//! Pages of the manual with parts that are generated from the code.
//!
//! A part begins with the line `<!-- begin generated: ARGUMENT -->`, and ends with the line
//! `<!-- end generated -->`. The rest of the page is written by hand.

use std::fs;
use std::path::{Path, PathBuf};

/// The environment variable that makes a test rewrite its page.
const WRITE: &str = "SKEIN_WRITE_DOCS";
const BEGIN: &str = "<!-- begin generated: ";
const BEGIN_END: &str = " -->\n";
const END: &str = "<!-- end generated -->\n";

/// A page with at least one generated part.
#[derive(Debug)]
pub struct GeneratedPage {
    path: PathBuf,
    text: String,
}

impl GeneratedPage {
    /// Reads the page at `path`, which is relative to the root of the repository.
    pub fn read(path: &str) -> Self {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(3);
        let path = root.unwrap().join(path);
        let text = fs::read_to_string(&path).unwrap();
        Self { path, text }
    }

    /// The argument of each part.
    pub fn arguments(&self) -> impl Iterator<Item = &str> {
        let parts = self.text.split(BEGIN).skip(1);
        parts.map(|part| part.split_once(BEGIN_END).unwrap().0)
    }

    /// Asserts that each part is what `generate` returns for its argument. If `SKEIN_WRITE_DOCS` is
    /// set, it rewrites the parts instead.
    pub fn assert_current(&self, generate: impl Fn(&str) -> String) {
        let text = regenerated(&self.text, generate);
        if std::env::var_os(WRITE).is_some() {
            return fs::write(&self.path, text).unwrap();
        }
        let mut lines = self.text.lines().zip(text.lines());
        assert!(
            text == self.text,
            "{} is out of date: run this test once with {WRITE}=1, and commit the file\n\
             the first line that differs, in the page and from the code: {:#?}",
            self.path.display(),
            lines.find(|(old, new)| old != new).unwrap_or_default()
        );
    }
}

fn regenerated(page: &str, generate: impl Fn(&str) -> String) -> String {
    let (before, parts) = page.split_once(BEGIN).expect("a generated part");
    let parts = parts.split(BEGIN).map(|part| {
        let (argument, rest) = part.split_once(BEGIN_END).unwrap();
        let (_, after) = rest.split_once(END).expect("the end of a generated part");
        let content = generate(argument);
        format!("{BEGIN}{argument}{BEGIN_END}\n{content}\n{END}{after}")
    });
    before.to_owned() + &parts.collect::<String>()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_generated_parts_are_replaced() {
        let page = |a: &str, b: &str| {
            format!("one\n{BEGIN}a -->\n\n{a}\n{END}two\n{BEGIN}b -->\n\n{b}\n{END}three\n")
        };
        let generate = |argument: &str| format!("new {argument}\n");
        let text = regenerated(&page("old\n", ""), generate);
        assert_eq!(text, page("new a\n", "new b\n"));
    }
}
