//! Resolves package dependencies.

use std::collections::{BTreeMap, BTreeSet};

use super::record::missing_package_error;
use crate::Result;

/// The packages that `apt-get --simulate install` says it would install.
pub(super) fn packages_to_install(simulated: &str) -> impl Iterator<Item = &str> {
    let installed = simulated
        .lines()
        .filter_map(|line| line.strip_prefix("Inst "));
    let names = installed.filter_map(|line| line.split([' ', ':']).next());
    names.collect::<BTreeSet<_>>().into_iter()
}

/// Returns `names` and their transitive dependencies among the records in `output`. Skips base
/// system tools and dependencies that only they need.
pub(super) fn transitive_dependencies<'a>(names: &[&str], output: &'a str) -> Result<Vec<&'a str>> {
    let records = output.split("\n\n");
    let records = records.filter_map(|record| Some((record_field(record, "Package:")?, record)));
    // Among several versions, prefer the first that can be downloaded.
    let (with_file, others): (Vec<_>, Vec<_>) =
        records.partition(|(_, record)| record_field(record, "Filename:").is_some());
    let records = others.into_iter().chain(with_file.into_iter().rev());
    let records: BTreeMap<&str, &str> = records.collect();
    let mut needed = Vec::new();
    let mut left = Vec::new();
    for name in names {
        let name = name.split(['=', '/', ':']).next().unwrap_or(name);
        let found = records.get_key_value(name);
        let (name, _) = found.ok_or_else(|| missing_package_error(name))?;
        left.push(*name);
    }
    while let Some(name) = left.pop() {
        if needed.contains(&name) {
            continue;
        }
        needed.push(name);
        let fields = ["Pre-Depends:", "Depends:"];
        let fields = fields.map(|key| record_field(records[name], key).unwrap_or_default());
        for alternatives in fields.iter().flat_map(|field| field.split(',')) {
            let mut alternatives = alternatives.split('|').map(package_name);
            let found = alternatives.find_map(|name| find_provider(name, &records));
            left.extend(found.filter(|name| !is_base_system(records[name])));
        }
    }
    needed.sort_unstable();
    Ok(needed)
}

fn record_field<'a>(record: &'a str, key: &str) -> Option<&'a str> {
    let mut lines = record.lines();
    lines.find_map(|line| line.strip_prefix(key).map(str::trim))
}

/// Extracts `libc6` from `libc6:any (>= 2.34)`.
fn package_name(dependency: &str) -> &str {
    let name = dependency.trim().split([' ', '(', ':']).next();
    name.unwrap_or_default()
}

/// Returns the name of the package that is called `name`, or else of a package that provides
/// `name`.
fn find_provider<'a>(name: &str, records: &BTreeMap<&'a str, &'a str>) -> Option<&'a str> {
    if let Some((name, _)) = records.get_key_value(name) {
        return Some(name);
    }
    let provides = |record| {
        let provided = record_field(record, "Provides:").unwrap_or_default();
        provided.split(',').any(|other| package_name(other) == name)
    };
    let mut records = records.iter();
    records.find_map(|(other, record)| provides(record).then_some(*other))
}

fn is_base_system(record: &str) -> bool {
    let priority = record_field(record, "Priority:").unwrap_or_default();
    let section = record_field(record, "Section:").unwrap_or_default();
    ["required", "important"].contains(&priority) && ["admin", "utils"].contains(&section)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dependencies_exclude_base_system() {
        let simulated = "Reading package lists...\nInst libc6 (2.36 Debian [amd64]) []\nInst server:amd64 (1)\nConf libc6 (2.36)\n";
        assert!(packages_to_install(simulated).eq(["libc6", "server"]));
        let record = |name: &str, priority: &str, section: &str, depends: &str| {
            format!(
                "Package: {name}\nPriority: {priority}\nSection: {section}\nDepends: {depends}\n\n"
            )
        };
        let output = [
            record(
                "server",
                "optional",
                "net",
                "adduser, none | tools (= 1), libc6:any (>= 2.34), virtual",
            ),
            record("adduser", "important", "admin", "passwd"),
            record("passwd", "required", "admin", ""),
            record("tools", "optional", "net", "server"),
            record("libc6", "optional", "libs", ""),
            record("real", "optional", "libs", "").replace("Depends:", "Provides: virtual (= 2)"),
            record("other", "optional", "libs", ""),
        ];
        let output = output.concat();
        let found = transitive_dependencies(&["server=1"], &output).unwrap();
        assert_eq!(found, ["libc6", "real", "server", "tools"]);
        let error = transitive_dependencies(&["missing"], &output)
            .unwrap_err()
            .to_string();
        assert_eq!(error, "the package index has no missing");
    }
}
