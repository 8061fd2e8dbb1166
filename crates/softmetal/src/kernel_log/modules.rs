//! Recognizes the messages with which Linux rejects a module that was built for another kernel.

/// The name of the rejected module, if `text` is such a message.
pub(super) fn rejected_module(text: &str) -> Option<&str> {
    if let Some(rest) = text.strip_prefix("failed to validate module [") {
        return Some(rest.split_once("] BTF")?.0);
    }
    let (name, reason) = text
        .strip_prefix("module ")
        .unwrap_or(text)
        .split_once(": ")?;
    REASONS
        .iter()
        .any(|known| reason.starts_with(known))
        .then_some(name)
}

const REASONS: [&str; 4] = [
    "disagrees about version of symbol",
    "version magic",
    ".gnu.linkonce.this_module section size",
    "no symbol version for",
];
