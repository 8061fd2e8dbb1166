//! The paths at which a guest reports changes that do not reach the host.

use std::collections::BTreeSet;
use std::path::Path;

/// Any guest process can send reports, so their number is bounded here too.
const STORED_MAX: usize = 1024;
const SHOWN_MAX: usize = 12;
/// Changes here are usually a test's setup, not its results. Later ones are more surely so.
const SYSTEM: [&str; 6] = [
    "/var/log/",
    "/var/lib/",
    "/usr/",
    "/run/",
    "/var/cache/",
    "/etc/",
];

#[derive(Clone, Debug, Default)]
pub(crate) struct Discarded(BTreeSet<String>);

impl Discarded {
    /// Adds a percent-encoded path.
    pub(crate) fn add(&mut self, report: &str) {
        let mut parts = report.trim_end().split('%');
        let mut path = Vec::from(parts.next().unwrap_or_default());
        for (digits, rest) in parts.filter_map(|part| part.split_at_checked(2)) {
            path.extend(u8::from_str_radix(digits, 16));
            path.extend(rest.bytes());
        }
        if self.0.len() < STORED_MAX {
            self.0.insert(String::from_utf8_lossy(&path).into_owned());
        }
    }

    /// The note for the user, with likely results first.
    pub(crate) fn message(&self, home: Option<&Path>, lists_all: bool) -> Option<String> {
        let shown_max = if lists_all { STORED_MAX } else { SHOWN_MAX };
        let system_rank = |path: &str| SYSTEM.iter().position(|dir| path.starts_with(dir));
        let mut paths: Vec<_> = self.0.iter().collect();
        paths.sort_by_key(|path| {
            (
                system_rank(path),
                path.contains("/.") || path.starts_with('.'),
            )
        });
        let shown = paths.iter().take(shown_max).map(|path| {
            let home = home.filter(|home| home.parent().is_some());
            let path = Path::new(path);
            // Older snapshots report paths that are relative to the home directory.
            let path = home
                .and_then(|home| path.strip_prefix(home).ok())
                .unwrap_or(path);
            Path::new("~")
                .join(path)
                .to_string_lossy()
                .escape_debug()
                .to_string()
        });
        let shown = shown.collect::<Vec<_>>().join(", ");
        let more = if paths.len() > shown_max {
            " and more (see --verbose)"
        } else {
            ""
        };
        let advice = match system_rank(paths.first()?).is_some() {
            true => "",
            false => ": to keep results, write them to the project, or add --share DIR",
        };
        Some(format!("changes to {shown}{more} were discarded{advice}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_is_ordered_escaped_and_bounded() {
        let mut discarded = Discarded::default();
        assert_eq!(discarded.message(None, false), None);
        for report in [
            "/etc/x",
            "/var/log/x",
            "/h/.cache",
            "/tmp/%c3%a4%0a%1b%25%\r",
            "old",
        ] {
            discarded.add(report);
        }
        let message = discarded.message(Some("/h".as_ref()), false).unwrap();
        assert!(
            message.contains(r" /tmp/ä\n\u{1b}%, ~/old, ~/.cache, /var/log/x, /etc/x were"),
            "{message}"
        );
        (0..5000).for_each(|number| discarded.add(&format!("/{number}")));
        assert!(discarded.message(None, true).unwrap().contains("/etc/x"));
        let message = discarded.message(None, false).unwrap();
        assert!(
            message.len() < 250 && message.contains("and more"),
            "{message}"
        );
    }
}
