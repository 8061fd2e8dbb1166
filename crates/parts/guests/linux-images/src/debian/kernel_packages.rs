//! Finds a kernel's packages: one on Debian 12, several on Debian 14 and Ubuntu.

use std::collections::{HashMap, HashSet};

/// The apt-cache arguments that precede the meta-package names.
pub(super) const DEPENDS_ARGS: [&str; 11] = [
    "depends",
    "--recurse",
    "--no-pre-depends",
    "--no-recommends",
    "--no-suggests",
    "--no-conflicts",
    "--no-breaks",
    "--no-replaces",
    "--no-enhances",
    "-o",
    "APT::Cache::ShowOnlyFirstOr=true",
];

/// Returns the kernel packages that a meta-package depends on, with the image package first. Uses
/// the first of `metas` that has such dependencies in `output`, the output of `apt-cache depends`.
pub(super) fn resolve_meta_packages(metas: &[&str], output: &str) -> Vec<String> {
    let needs = parse_dependencies(output);
    for meta in metas {
        let mut found: Vec<&str> = Vec::new();
        let mut open = vec![*meta];
        while let Some(package) = open.pop() {
            let needed = needs.get(package).into_iter().flatten();
            let new =
                needed.filter(|name| is_versioned_kernel_package(name) && !found.contains(name));
            let new: Vec<&str> = new.copied().collect();
            found.extend(&new);
            open.extend(new);
        }
        if !found.is_empty() {
            found.sort_by_key(|name| !name.starts_with("linux-image-"));
            return found.into_iter().map(str::to_owned).collect();
        }
    }
    Vec::new()
}

/// Returns the package `headers`, and those of its dependencies that have headers or build tools.
pub(super) fn resolve_headers(headers: &str, output: &str) -> Vec<String> {
    let mut names = parse_dependencies(output)
        .remove(headers)
        .unwrap_or_default();
    names.retain(|name| name.contains("-headers-") || name.starts_with("linux-kbuild-"));
    names.insert(0, headers);
    names.into_iter().map(str::to_owned).collect()
}

/// Selects the kernel images from a list of package names, skipping those whose module package is
/// missing. Backports keeps a superseded kernel's signed packages after it has removed the modules.
pub(super) fn complete_images(names: &str) -> Vec<&str> {
    let all: HashSet<_> = names.lines().collect();
    let is_complete = |release: &str| {
        let has = |part: &str| all.contains(format!("linux-{part}-{release}").as_str());
        !has("binary") || has("modules")
    };
    names
        .lines()
        .filter(|name| name.strip_prefix("linux-image-").is_some_and(is_complete))
        .collect()
}

/// Selects the newest kernel image of a version, such as 6.1, from a list of package names.
pub(super) fn newest_image<'a>(
    version: &str,
    cloud_flavour: bool,
    names: &'a str,
) -> Option<&'a str> {
    let wanted = version_components(version);
    let images = names.lines().filter(|name| {
        let clouds = name.contains("-cloud-") || name.ends_with("-virtual");
        let begins = image_version(name).is_some_and(|own| own.starts_with(&wanted));
        begins && (clouds == cloud_flavour || name.ends_with("-generic"))
    });
    images.max_by_key(|name| image_version(name))
}

/// The available major.minor versions, for error messages.
pub(super) fn versions(names: &str) -> Vec<String> {
    let mut found: Vec<_> = names.lines().filter_map(image_version).collect();
    found.sort();
    let text = |version: &Vec<u32>| {
        let parts: Vec<_> = version.iter().take(2).map(u32::to_string).collect();
        parts.join(".")
    };
    let mut found: Vec<_> = found.iter().map(text).collect();
    found.dedup();
    found
}

/// Parses the version in the name of a kernel image package: `linux-image-6.1.0-59-amd64` gives
/// `[6, 1, 0, 59]`. Returns `None` for special builds, such as real-time and debug kernels.
fn image_version(name: &str) -> Option<Vec<u32>> {
    let rest = name.strip_prefix("linux-image-")?;
    let (version, kind) = rest
        .split_once("-amd64")
        .or_else(|| rest.split_once("-generic"))?;
    let version = version.strip_suffix("-cloud").unwrap_or(version);
    let plain = version
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b".-+".contains(&byte));
    let starts = version.starts_with(|first: char| first.is_ascii_digit());
    let ordinary = kind.is_empty() && plain && !version.ends_with("-rt");
    (ordinary && starts).then(|| version_components(version))
}

pub(super) fn version_components(version: &str) -> Vec<u32> {
    let parts = version.split(|sign: char| !sign.is_ascii_digit());
    parts.filter_map(|part| part.parse().ok()).collect()
}

/// Parses the output of `apt-cache depends` into each package's dependencies.
fn parse_dependencies(output: &str) -> HashMap<&str, Vec<&str>> {
    let mut needs: HashMap<&str, Vec<&str>> = HashMap::new();
    let mut package = "";
    for line in output.lines() {
        if !line.starts_with([' ', '<']) {
            package = line.trim();
        } else if let Some(needed) = line.trim_start().strip_prefix("Depends: ") {
            needs.entry(package).or_default().push(needed.trim());
        }
    }
    needs
}

/// Whether a package has a kernel's version in its name, as the image and its modules do, and tools
/// and firmware do not.
fn is_versioned_kernel_package(name: &str) -> bool {
    let parts = name.strip_prefix("linux-").unwrap_or_default();
    let is_number = |part: &str| part.starts_with(|first: char| first.is_ascii_digit());
    parts.split('-').any(is_number) && !name.starts_with("linux-headers-")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debian_12_has_one_package() {
        let output = "linux-image-cloud-amd64\n  Depends: linux-image-6.1.0-59-cloud-amd64\n\
                      linux-image-6.1.0-59-cloud-amd64\n  Depends: kmod\n  Depends: linux-base\n";
        let metas = ["linux-image-cloud-amd64", "linux-image-virtual"];
        assert_eq!(
            resolve_meta_packages(&metas, output),
            ["linux-image-6.1.0-59-cloud-amd64"]
        );
    }

    #[test]
    fn debian_14_has_separate_kernel_and_module_packages() {
        let output = "linux-image-amd64\n  Depends: linux-base-amd64\n  Depends: linux-image-7.2-amd64\n\
                      linux-base-amd64\n  Depends: linux-base-7.2-amd64\n\
                      linux-image-7.2-amd64\n  Depends: <linux-initramfs-tool>\n    dracut\n  Depends: linux-base-7.2-amd64\n  \
                      Depends: linux-binary-7.2-amd64\n  Depends: linux-modules-7.2-amd64\n";
        let mut found = resolve_meta_packages(&["linux-image-amd64"], output);
        assert_eq!(found.remove(0), "linux-image-7.2-amd64");
        found.sort();
        let parts = ["base", "binary", "modules"].map(|part| format!("linux-{part}-7.2-amd64"));
        assert_eq!(found, parts);
    }

    #[test]
    fn image_without_its_modules_is_not_offered() {
        let names = "linux-image-6.18-amd64\nlinux-image-7.0-amd64\nlinux-binary-7.0-amd64\n\
                     linux-image-7.3-amd64\nlinux-binary-7.3-amd64\nlinux-modules-7.3-amd64\n";
        let expected = ["linux-image-6.18-amd64", "linux-image-7.3-amd64"];
        assert_eq!(complete_images(names), expected);
    }

    #[test]
    fn version_selects_newest_image() {
        let names = "linux-image-6.1.0-9-amd64\nlinux-image-6.1.0-10-amd64\nlinux-image-6.1.0-11-cloud-amd64\n\
                     linux-image-6.1.0-12-rt-amd64\nlinux-image-6.1.0-13-amd64-dbg\nlinux-image-amd64\n\
                     linux-image-6.12.43+deb12-amd64\nlinux-image-6.12.43+deb12-amd64-unsigned\n";
        let of = |version, clouds| newest_image(version, clouds, names);
        assert_eq!(of("6.1", false), Some("linux-image-6.1.0-10-amd64"));
        assert_eq!(of("6.1", true), Some("linux-image-6.1.0-11-cloud-amd64"));
        assert_eq!(of("6.1.0-9", false), Some("linux-image-6.1.0-9-amd64"));
        assert_eq!(of("6.12", false), Some("linux-image-6.12.43+deb12-amd64"));
        assert_eq!(of("6.2", false), None);
        assert_eq!(versions(names), ["6.1", "6.12"]);
    }

    #[test]
    fn ubuntu_kernel_package_names_are_recognized() {
        let output = "linux-image-generic\n  Depends: linux-image-6.8.0-31-generic\n  \
                      Depends: linux-modules-extra-6.8.0-31-generic\n  Depends: linux-firmware\n\
                      linux-image-6.8.0-31-generic\n  Depends: linux-modules-6.8.0-31-generic\n";
        let found = resolve_meta_packages(&["linux-image-amd64", "linux-image-generic"], output);
        assert_eq!(found[0], "linux-image-6.8.0-31-generic");
        assert_eq!(found.len(), 3, "{found:?}");
        assert!(resolve_meta_packages(&["linux-image-amd64"], "").is_empty());
    }
}
