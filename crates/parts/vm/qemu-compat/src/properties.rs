//! QEMU's property lists: `first,name=value,name=value`. A doubled comma is a literal one.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::Path;

use crate::os_text;

pub(crate) struct Properties {
    /// The leading value without a name.
    pub(crate) first: String,
    first_path: OsString,
    rest: Vec<(String, Value)>,
}

/// A value as lossy text and as raw bytes, because a path need not be UTF-8.
struct Value {
    text: String,
    given: OsString,
}

impl Properties {
    pub(crate) fn new(text: impl AsRef<OsStr>) -> Self {
        let mut words = split_at_commas(text.as_ref()).into_iter();
        let first = words.next().unwrap_or_default();
        let mut properties = Self {
            first: String::new(),
            first_path: OsString::new(),
            rest: Vec::new(),
        };
        match os_text::split_once(&first, b'=') {
            Some((name, value)) => properties.add_property(name, value),
            None => {
                properties.first = first.to_string_lossy().into_owned();
                properties.first_path = first;
            }
        }
        for word in words.filter(|word| !word.is_empty()) {
            let (name, value) =
                os_text::split_once(&word, b'=').unwrap_or_else(|| (&word, "on".as_ref()));
            properties.add_property(name, value);
        }
        properties
    }

    /// Builds a list from names and values.
    pub(crate) fn from_pairs(all: &[(&str, &OsStr)]) -> Self {
        let mut properties = Self::new("");
        for (name, value) in all {
            properties.add_property(name.as_ref(), value);
        }
        properties
    }

    fn add_property(&mut self, name: &OsStr, given: &OsStr) {
        let value = Value {
            text: given.to_string_lossy().into_owned(),
            given: given.to_owned(),
        };
        self.rest.push((name.to_string_lossy().into_owned(), value));
    }

    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.text_values(name).next()
    }

    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        self.rest.iter().map(|(name, _)| name.as_str())
    }

    pub(crate) fn path(&self, name: &str) -> Option<&Path> {
        self.values(name).next().map(|value| value.given.as_ref())
    }

    /// The leading value as a path.
    pub(crate) fn first_path(&self) -> &Path {
        self.first_path.as_ref()
    }

    pub(crate) fn text_values(&self, name: &str) -> impl Iterator<Item = &str> {
        self.values(name).map(|value| value.text.as_str())
    }

    fn values(&self, name: &str) -> impl Iterator<Item = &Value> {
        let own = self.rest.iter().filter(move |(own, _)| own == name);
        own.map(|(_, value)| value)
    }

    /// Reads a boolean property.
    pub(crate) fn is_on(&self, name: &str, default: bool) -> bool {
        match self.get(name) {
            Some(value) => matches!(value, "on" | "yes" | "y" | "true"),
            None => default,
        }
    }
}

fn split_at_commas(text: &OsStr) -> Vec<OsString> {
    let mut words = vec![Vec::new()];
    let mut bytes = text.as_bytes().iter().peekable();
    while let Some(&byte) = bytes.next() {
        if byte == b',' && bytes.next_if_eq(&&b',').is_none() {
            words.push(Vec::new());
        } else if let Some(word) = words.last_mut() {
            word.push(byte);
        }
    }
    words.into_iter().map(OsString::from_vec).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn doubled_comma_is_literal() {
        let properties = Properties::new("local,path=/a,,b,readonly,id=x=y,");
        assert_eq!(properties.first, "local");
        assert_eq!(properties.get("path"), Some("/a,b"));
        assert_eq!(properties.get("id"), Some("x=y"));
        assert!(properties.is_on("readonly", false) && properties.is_on("other", true));
        let nameless = Properties::new("id=a,id=b");
        assert_eq!(nameless.first, "");
        assert_eq!(nameless.text_values("id").collect::<Vec<_>>(), ["a", "b"]);
    }

    #[test]
    fn path_may_be_non_utf8() {
        let properties = Properties::new(OsStr::from_bytes(b"\xff,file=M\xfcll,,1.img"));
        let path = |bytes| Path::new(OsStr::from_bytes(bytes));
        assert_eq!(properties.first_path(), path(b"\xff"));
        assert_eq!(properties.path("file"), Some(path(b"M\xfcll,1.img")));
        assert_eq!(properties.get("file"), Some("M\u{fffd}ll,1.img"));
    }
}
