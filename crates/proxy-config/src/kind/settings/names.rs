//! The names of variables and files. The holder of an instance checks them again before it uses them.

const NAME_BYTES_MAX: usize = 255;
pub(super) const VARIABLE_NAME_REMEDY: &str =
    "use 1 to 255 letters, digits, `_`, `.` or `-`, starting with a letter or `_`";

/// Whether `name` can name an environment variable.
pub fn is_valid_variable_name(name: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&name.len())
        && name.starts_with(|first: char| first.is_ascii_alphabetic() || first == '_')
        && name
            .bytes()
            .all(|it| it.is_ascii_alphanumeric() || b"_.-".contains(&it))
}

/// Whether `name` is a relative path that stays inside its directory, in its only spelling. Names
/// that start with `..` are reserved for the holder.
pub fn is_valid_file_name(name: &str) -> bool {
    let is_valid = |part: &str| !matches!(part, "" | ".") && !part.starts_with("..");
    name.len() <= NAME_BYTES_MAX
        && !name.contains(|it: char| it.is_control() || it == '\\')
        && name.split('/').all(is_valid)
}

/// The directories that lead to a file.
pub(super) fn parents(name: &str) -> impl Iterator<Item = &str> {
    name.match_indices('/').map(|(end, _)| &name[..end])
}
