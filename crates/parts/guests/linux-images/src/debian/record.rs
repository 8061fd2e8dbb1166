//! Parses package records from `apt-cache show`.

use std::fmt;

use crate::{Error, Result};

/// A version that can be downloaded.
pub(super) struct Record<'a> {
    pub(super) name: &'a str,
    pub(super) version: &'a str,
    pub(super) sha256: &'a str,
}

impl<'a> Record<'a> {
    pub(super) fn find(name: &'a str, output: &'a str) -> Result<Self> {
        let field = |record: &'a str, field: &str| {
            let mut lines = record.lines();
            lines.find_map(|line| line.strip_prefix(field).map(str::trim))
        };
        let own = output.split("\n\n");
        let mut own = own.filter(|record| field(record, "Package:") == Some(name));
        // A version that is installed but not in the index has no checksum.
        let has_file = |record: &&'a str| field(record, "SHA256:").is_some();
        let record = own.clone().find(has_file).or_else(|| own.next());
        let record = record.ok_or_else(|| missing_package_error(name))?;
        let needed = |key| {
            let field = field(record, key);
            field.ok_or_else(|| Error::invalid(name, format!("no {key} in the package index")))
        };
        Ok(Self {
            name,
            version: needed("Version:")?,
            sha256: needed("SHA256:")?,
        })
    }
}

pub(super) fn missing_package_error(name: &str) -> Error {
    Error::missing(format!("the package index has no {name}"), "")
}

impl fmt::Display for Record<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.name, self.version)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn package_record_is_found_by_exact_name() {
        let output =
            "Package: a\nVersion: 1\nSHA256: 0a\n\nPackage: ab\nVersion: 1:2\nSHA256: 0b\n";
        let record = Record::find("ab", output).unwrap();
        assert_eq!((record.version, record.sha256), ("1:2", "0b"));
        let error = Record::find("b", output).err().unwrap();
        assert_eq!(error.to_string(), "the package index has no b");
    }

    #[test]
    fn package_version_that_is_installed_but_not_in_index_is_skipped() {
        // The output of `apt-cache show` when the installed version is not in the index yet.
        let output = "Package: libpcre2-8-0\nStatus: install ok installed\nVersion: 10.42-1+deb12u2\n\n\
                      Package: libpcre2-8-0\nVersion: 10.42-1\nFilename: pool/l.deb\nSHA256: 0c\n\n";
        let record = Record::find("libpcre2-8-0", output).unwrap();
        assert_eq!((record.version, record.sha256), ("10.42-1", "0c"));
        let installed = output.split("\n\n").next().unwrap();
        let error = Record::find("libpcre2-8-0", installed).err().unwrap();
        assert!(error.to_string().contains("no SHA256"), "{error}");
    }
}
