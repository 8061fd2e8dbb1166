//! Checks that `doc/api.md` lists exactly the implemented ioctls and capabilities.

use std::collections::BTreeSet;

/// The upper-case names that follow `prefix`.
fn names<'a>(text: &'a str, prefix: &'a str) -> impl Iterator<Item = &'a str> {
    let is_end = |letter: char| !matches!(letter, 'A'..='Z' | '0'..='9' | '_');
    let names = text
        .split(prefix)
        .skip(1)
        .filter_map(move |rest| rest.split(is_end).next());
    names.filter(|name| !name.is_empty())
}

#[test]
fn documented_ioctl_table_matches_implemented_requests() {
    let column = |index| -> BTreeSet<_> {
        let rows = include_str!("../doc/api.md")
            .lines()
            .filter(|row| row.contains("| yes |"));
        rows.flat_map(|row| names(row.split('|').nth(index).unwrap(), "`"))
            .collect()
    };
    let source = include_str!("../../soft-kvm-core/src/requests/codes.rs");
    let (_, codes) = source.split_once("codes! {").unwrap();
    assert_eq!(column(1), names(codes, "\n    ").collect());
    assert_eq!(
        column(2),
        names(
            include_str!("../../soft-kvm-core/src/requests/system.rs"),
            "KVM_CAP_"
        )
        .collect()
    );
}
