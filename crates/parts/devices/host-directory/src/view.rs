//! Views, which restrict the paths of an export that a guest can reach.

use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};

/// The paths of an export that a guest can reach. The rule with the longest path applies.
///
/// Paths are relative to the export's root, and symbolic links in them are not resolved. A
/// directory named by a rule stays visible, as do its ancestors, so that the guest can use it as a
/// mount point.
///
/// ```
/// let view = host_directory::View::none().show("/usr").show("/etc").hide("/etc/ssh");
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct View {
    /// Maps the path of each rule to whether it is shown. There is always a rule for the empty
    /// path, which is the root.
    rules: BTreeMap<PathBuf, bool>,
    warned: Vec<PathBuf>,
}

impl View {
    /// Creates a view that shows everything.
    #[must_use]
    pub fn all() -> Self {
        Self::none().show("")
    }

    /// Creates a view that shows an empty directory.
    #[must_use]
    pub fn none() -> Self {
        Self {
            rules: BTreeMap::from([(PathBuf::new(), false)]),
            warned: Vec::new(),
        }
    }

    /// Shows `path` and everything below it.
    #[must_use]
    pub fn show(mut self, path: impl AsRef<Path>) -> Self {
        self.rules.insert(normalized(path.as_ref()), true);
        self
    }

    /// Hides the file at `path`. If `path` is a directory, only its contents are hidden.
    #[must_use]
    pub fn hide(mut self, path: impl AsRef<Path>) -> Self {
        self.rules.insert(normalized(path.as_ref()), false);
        self
    }

    /// Makes [`Export::warning`](crate::Export::warning) name the first hidden file below `path`
    /// that the guest looks for, or the first directory with hidden files that it lists. The guest
    /// still cannot tell that they exist.
    #[must_use]
    pub fn warn_below(mut self, path: impl AsRef<Path>) -> Self {
        self.warned.push(normalized(path.as_ref()));
        self
    }

    pub(crate) fn warns_of(&self, path: &Path) -> bool {
        self.warned.iter().any(|base| is_at_or_below(path, base))
    }

    pub(crate) fn contains(&self, path: &Path, is_directory: impl FnOnce() -> bool) -> bool {
        // Find the most specific rule that covers `path`. Longer prefixes sort after shorter ones,
        // so it is the last match.
        let nearest = self
            .rules
            .iter()
            .rfind(|(rule, _)| is_at_or_below(path, rule));
        nearest.is_some_and(|(_, &is_shown)| is_shown)
            || self.rules.keys().any(|rule| is_at_or_below(rule, path)) && is_directory()
    }
}

/// `Path::starts_with` for normalized paths, without parsing them for each rule and lookup.
fn is_at_or_below(path: &Path, base: &Path) -> bool {
    let base = base.as_os_str().as_encoded_bytes();
    let rest = path.as_os_str().as_encoded_bytes().strip_prefix(base);
    base.is_empty() || matches!(rest, Some([] | [b'/', ..]))
}

fn normalized(path: &Path) -> PathBuf {
    let mut relative = PathBuf::new();
    for component in path.components() {
        match component {
            Component::Normal(name) => relative.push(name),
            Component::ParentDir => _ = relative.pop(),
            _ => {}
        }
    }
    relative
}
