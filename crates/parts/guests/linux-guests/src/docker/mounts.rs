//! Reports bind mounts of host paths that are not shared with the guest. `runtime.sh` catches most
//! of them; this module handles the cases that never reach that script.

use serde_json::Value;

use super::api::Api;
use super::guest;
use crate::initramfs::quoted;

/// Returns an error message if the request is a `docker cp` into a container that mounts an
/// unshared path.
pub(super) fn copy_request_error(api: &Api, request: &[u8]) -> Option<String> {
    let path = request
        .strip_prefix(b"PUT /")?
        .split(|byte| b" ?".contains(byte))
        .next()?;
    let path = str::from_utf8(path).ok()?.strip_suffix("/archive")?;
    let container = api.request("GET", &format!("/{path}/json")).ok()?;
    let container: Value = serde_json::from_str(&container).ok()?;
    let binds = container["Mounts"]
        .as_array()?
        .iter()
        .filter(|mount| mount["Type"] == "bind");
    let sources: Vec<_> = binds
        .filter_map(|mount| mount["Source"].as_str().map(quoted))
        .collect();
    if sources.is_empty() {
        return None;
    }
    let script = format!("/etc/runtime.sh --check {}", sources.join(" "));
    match guest::run_script(&api.ports, "check the container's mounts", &script) {
        Ok(source) if source.is_empty() => None,
        Ok(source) => Some(format!("{source} is not shared: {ADVICE}")),
        Err(error) => Some(format!("{error:#}")),
    }
}

/// Adds advice to an HTTP error about a missing mount source, which may exist on the host.
pub(super) fn add_mount_advice(response: &[u8]) -> Option<String> {
    if !matches!(response.strip_prefix(b"HTTP/1.1 ")?, [b'4' | b'5', ..]) {
        return None;
    }
    let (head, body) = str::from_utf8(response).ok()?.split_once("\r\n\r\n")?;
    let mut error: Value = serde_json::from_str(body).ok()?;
    let message = error["message"].as_str()?;
    let matches = |parts: &&[&str]| parts.iter().all(|part| message.contains(part));
    if !MISSING_SOURCE.iter().any(matches) {
        return None;
    }
    error["message"] = format!("{message}; {ADVICE}").into();
    let advised = error.to_string();
    let length = |body: &str| format!("Content-Length: {}", body.len());
    let head = head.replace(&length(body), &length(&advised));
    Some(format!("{head}\r\n\r\n{advised}"))
}

/// Substrings that identify Docker's errors for a missing mount source. The entries are for
/// `--mount`, a symbolic link, and a volume with `o=bind`.
const MISSING_SOURCE: [&[&str]; 3] = [
    &["bind source path does not exist"],
    &["error while creating mount source path", "file exists"],
    &["failed to mount local volume", "no such file"],
];
const ADVICE: &str = "the daemon sees only the current directory and those named with --share, \
    also through symbolic links";

#[cfg(test)]
mod tests {
    use super::*;

    fn response(status: u16, message: &str) -> String {
        let body = format!(r#"{{"message":"{message}"}}"#);
        format!(
            "HTTP/1.1 {status} X\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        )
    }

    #[test]
    fn advice_is_added_only_to_missing_bind_source_errors() {
        let advised = |status, message| add_mount_advice(response(status, message).as_bytes());
        let missing = "bind source path does not exist: /data";
        assert_eq!(
            advised(400, missing),
            Some(response(400, &format!("{missing}; {ADVICE}")))
        );
        assert_eq!(advised(200, missing), None);
        assert_eq!(advised(404, "no such file"), None);
    }
}
