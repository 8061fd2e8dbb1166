//! Glob patterns, with support for `*`, `?`, `[a-z]`, `{a,b}` and `**`.

use std::io::{self, ErrorKind};

use glob::Pattern;

const ALTERNATIVES_MAX: usize = 10_000;

/// A parsed glob pattern, with one list of path components per brace expansion. The empty pattern
/// selects a whole directory.
pub(crate) struct Selector(Vec<Vec<Pattern>>);

/// How a path relates to a [`Selector`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Selection {
    Excluded,
    /// Paths below this one may be selected.
    MayContainMatches,
    Included,
}

impl Selector {
    pub(crate) fn new(pattern: &str) -> io::Result<Self> {
        let invalid = |message| io::Error::new(ErrorKind::InvalidInput, message);
        let (mut pending, mut alternatives) = (vec![pattern.to_owned()], Vec::new());
        while let Some(text) = pending.pop() {
            if let Some((before, choices, after)) = innermost_braces(&text) {
                pending.extend(
                    choices
                        .split(',')
                        .map(|choice| [before, choice, after].concat()),
                );
            } else {
                let names = text
                    .split(std::path::is_separator)
                    .filter(|name| !name.is_empty());
                let components: Result<_, _> = names.map(Pattern::new).collect();
                alternatives.push(components.map_err(|error| invalid(error.to_string()))?);
            }
            if alternatives.len() > ALTERNATIVES_MAX {
                return Err(invalid(format!(
                    "the pattern has over {ALTERNATIVES_MAX} alternatives: use * or [0-9]"
                )));
            }
        }
        Ok(Self(alternatives))
    }

    /// Matches the path with the components `names`. Everything below a selected directory is
    /// selected too, except for hidden names.
    pub(crate) fn select(&self, names: &[String]) -> Selection {
        let selections = self.0.iter().map(|patterns| select(patterns, names));
        selections.max().unwrap_or(Selection::Excluded)
    }
}

/// Splits `text` at a pair of braces. As in shells, braces without a comma are literal.
fn innermost_braces(text: &str) -> Option<(&str, &str, &str)> {
    text.rmatch_indices('{').find_map(|(open, _)| {
        let (choices, after) = text[open + 1..].split_once('}')?;
        choices
            .contains(',')
            .then_some((&text[..open], choices, after))
    })
}

/// Returns whether to skip a file name. As in Spark, `_day=1` is a partition directory and is not
/// skipped.
pub(super) fn is_hidden(name: &str) -> bool {
    name.starts_with('.')
        || (name.starts_with('_') && !name.contains('='))
        || name.ends_with("._COPYING_")
        || name.ends_with("_$folder$")
}

fn select(patterns: &[Pattern], names: &[String]) -> Selection {
    match (patterns, names) {
        ([], _) if names.iter().any(|name| is_hidden(name)) => Selection::Excluded,
        ([], _) => Selection::Included,
        ([pattern, rest @ ..], [name, below @ ..]) if pattern.as_str() == "**" => {
            let here = select(rest, names);
            if is_hidden(name) {
                here
            } else {
                here.max(select(patterns, below))
            }
        }
        ([pattern, rest @ ..], [name, below @ ..]) => {
            let visible = !is_hidden(name) || is_hidden(pattern.as_str());
            if visible && pattern.matches(name) {
                select(rest, below)
            } else {
                Selection::Excluded
            }
        }
        (_, []) => Selection::MayContainMatches,
    }
}

pub(crate) fn is_pattern(text: &str) -> bool {
    text.contains(['*', '?', '[']) || innermost_braces(text).is_some()
}
