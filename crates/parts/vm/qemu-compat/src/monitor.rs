//! QMP and the human monitor (HMP).

use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::Result;
use serde_json::{Value, json};

use super::balloon::Balloon;
use super::chardev_config::{Address, Backend, ChardevConfig, Socket};
use super::host_io::{self, SocketFile};
use super::keys::Keys;
use super::screendumps::{Format, Screendumps};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MonitorMode {
    Qmp,
    Human,
}

/// State shared between the monitor threads and the VM's thread.
#[derive(Debug, Default)]
struct Shared {
    has_quit: AtomicBool,
    balloon: Balloon,
    screendumps: Screendumps,
    keys: Keys,
}

/// The monitors of a VM. The VMM polls them between time slices.
#[derive(Debug, Default)]
pub struct Monitors {
    shared: Arc<Shared>,
    files: Vec<SocketFile>,
}

impl Monitors {
    pub(crate) fn open(lines: &[(MonitorMode, ChardevConfig)]) -> Result<Self> {
        let mut monitors = Self::default();
        for (mode, stream) in lines {
            monitors.add_monitor(*mode, stream)?;
        }
        Ok(monitors)
    }

    /// Whether a client has sent `quit`.
    pub fn has_quit(&self) -> bool {
        self.shared.has_quit.load(Ordering::Relaxed)
    }

    /// Balloon requests and statistics.
    pub fn balloon(&self) -> &Balloon {
        &self.shared.balloon
    }

    /// Pending `screendump` requests.
    pub fn screendumps(&self) -> &Screendumps {
        &self.shared.screendumps
    }

    /// Pending `send-key` requests.
    pub fn keys(&self) -> &Keys {
        &self.shared.keys
    }

    /// Serves QMP on a Unix socket.
    pub fn listen(&mut self, path: &Path) -> Result<(), crate::Error> {
        let address = Address::Unix(path.to_path_buf());
        let to = Backend::Socket(Socket {
            address,
            is_server: true,
            waits: false,
            is_insecure: false,
        });
        Ok(self.add_monitor(MonitorMode::Qmp, &ChardevConfig::for_backend(to))?)
    }

    fn add_monitor(&mut self, mode: MonitorMode, stream: &ChardevConfig) -> Result<()> {
        let shared = Arc::clone(&self.shared);
        if let Backend::Socket(socket) = &stream.to {
            let file =
                host_io::serve_connections(socket, move |peer| serve_client(mode, peer, &shared))?;
            self.files.extend(file);
        }
        Ok(())
    }
}

/// Serves one client. The VM keeps running when it disconnects.
fn serve_client(mode: MonitorMode, peer: File, shared: &Shared) {
    let Ok(to) = peer.try_clone() else {
        return;
    };
    let from = BufReader::new(peer).take(INPUT_MAX);
    let _ = match mode {
        MonitorMode::Qmp => serve_qmp(from, to, shared),
        MonitorMode::Human => serve_hmp(from, to, shared),
    };
}

/// Serves QMP on standard I/O, without a VM, until `quit` or the end of input.
pub fn serve_qmp_on_stdio() {
    let shared = Shared::default();
    // A write error means that the client has disconnected.
    let _ = serve_qmp(std::io::stdin().lock(), std::io::stdout(), &shared);
}

/// Serves one QMP session, as specified in QEMU's `docs/interop/qmp-spec.rst`.
fn serve_qmp(from: impl Read, mut to: impl Write, shared: &Shared) -> Result<()> {
    let version = json!({"qemu": {"major": 7, "minor": 2, "micro": 0}, "package": "softmetal"});
    let greeting = json!({"QMP": {"version": version, "capabilities": []}});
    write!(to, "{greeting}\r\n")?;
    let mut is_ready = false;
    for request in serde_json::Deserializer::from_reader(from).into_iter::<Value>() {
        let request = match request {
            Ok(request) => request,
            Err(error) => {
                let response = qmp_error("GenericError", &format!("JSON parse error, {error}"));
                write!(to, "{response}\r\n")?;
                return Ok(());
            }
        };
        let name = request["execute"].as_str().unwrap_or_default();
        is_ready |= name == "qmp_capabilities";
        let mut response = match name {
            "" => qmp_error("GenericError", "QMP input lacks member 'execute'"),
            _ if !is_ready => qmp_error(
                "CommandNotFound",
                "Expecting capabilities negotiation with 'qmp_capabilities'",
            ),
            "qmp_capabilities" | "quit" => json!({"return": {}}),
            "query-version" => json!({"return": version}),
            "query-status" => json!({"return": {"status": "running", "running": true}}),
            // No schema is provided.
            "query-qmp-schema" => json!({"return": []}),
            "query-kvm" => {
                let present = Path::new("/dev/kvm").exists();
                json!({"return": {"enabled": present, "present": present}})
            }
            "query-commands" => {
                let named = COMMANDS.map(|name| json!({"name": name}));
                json!({"return": named})
            }
            "balloon" | "query-balloon" | "qom-get" | "qom-set" => {
                let response = balloon_command(&shared.balloon, name, &request["arguments"]);
                response.unwrap_or_else(|(class, text)| qmp_error(class, text))
            }
            "screendump" | "send-key" => {
                let arguments = &request["arguments"];
                let done = match name {
                    "send-key" => press(&shared.keys, arguments),
                    _ => screendump(&shared.screendumps, arguments),
                };
                match done {
                    Ok(()) => json!({"return": {}}),
                    Err(text) => qmp_error("GenericError", &text),
                }
            }
            _ => {
                let text = format!("The command {name} has not been found");
                qmp_error("CommandNotFound", &text)
            }
        };
        if let Some(error) = response.get("error") {
            log::debug!("rejected QMP command {name:?}: {error}");
        }
        if let Some(id) = request.get("id") {
            response["id"] = id.clone();
        }
        write!(to, "{response}\r\n")?;
        if name == "quit" && is_ready {
            shared.has_quit.store(true, Ordering::Relaxed);
            return Ok(());
        }
    }
    Ok(())
}

/// Handles the QMP commands for the balloon. On failure, returns the QMP error class and a
/// description.
fn balloon_command(
    balloon: &Balloon,
    name: &str,
    arguments: &Value,
) -> Result<Value, (&'static str, &'static str)> {
    let number = |name: &str, text| arguments[name].as_u64().ok_or(("GenericError", text));
    let response = match (name, arguments["property"].as_str()) {
        ("query-balloon", _) => balloon
            .actual_guest_bytes()
            .map(|actual| json!({"actual": actual})),
        ("balloon", _) => {
            let wanted = number("value", "Parameter 'value' expects a size in bytes")?;
            balloon.set_guest_size(wanted).map(|()| json!({}))
        }
        ("qom-get", Some("guest-stats")) => balloon.statistics(),
        ("qom-set", Some("guest-stats-polling-interval")) => {
            let seconds = number("value", "Parameter 'value' expects a number of seconds")?;
            balloon.set_polling_interval(seconds).map(|()| json!({}))
        }
        _ => {
            return Err((
                "GenericError",
                "Property not found: there are guest-stats and guest-stats-polling-interval",
            ));
        }
    };
    let response = response.ok_or(("DeviceNotActive", "No balloon device has been activated"))?;
    Ok(json!({"return": response}))
}

fn screendump(screendumps: &Screendumps, arguments: &Value) -> Result<(), String> {
    let file = arguments["filename"].as_str();
    let file = file.ok_or("Parameter 'filename' is missing")?;
    let format = Format::from_name(arguments["format"].as_str().unwrap_or("ppm"));
    let format = format.ok_or("Parameter 'format' must be ppm or png")?;
    screendumps.request(Path::new(file), format)
}

/// Handles the QMP command `send-key`. The keys are pressed and then released immediately.
fn press(keys: &Keys, arguments: &Value) -> Result<(), String> {
    let named = arguments["keys"].as_array();
    let named = named.ok_or("Parameter 'keys' is missing")?;
    let names = named.iter().map(|key| key["data"].as_str());
    let names: Option<Vec<_>> = names.collect();
    keys.press(&names.ok_or("Parameter 'keys' takes {\"type\": \"qcode\", \"data\": NAME}")?)
}

fn qmp_error(class: &str, text: &str) -> Value {
    json!({"error": {"class": class, "desc": text}})
}

fn serve_hmp(from: impl BufRead, mut to: impl Write, shared: &Shared) -> Result<()> {
    write!(
        to,
        "QEMU 7.2.0 monitor - type 'help' for more information\r\n(qemu) "
    )?;
    for line in from.lines() {
        let line = line?;
        let response = match line.trim() {
            "" => String::new(),
            "q" | "quit" => {
                shared.has_quit.store(true, Ordering::Relaxed);
                return Ok(());
            }
            "info status" => "VM status: running\r\n".to_owned(),
            "info balloon" => match shared.balloon.actual_guest_bytes() {
                Some(actual) => format!("balloon: actual={}\r\n", actual >> 20),
                None => NO_BALLOON.to_owned(),
            },
            "help" | "?" => HELP.to_owned(),
            other if other.starts_with("screendump ") || other.starts_with("sendkey ") => {
                match screendump_or_sendkey(other, shared) {
                    Ok(()) => String::new(),
                    Err(text) => format!("Error: {text}\r\n"),
                }
            }
            other => match other.strip_prefix("balloon ").map(str::parse::<u32>) {
                Some(Ok(mib)) => match shared.balloon.set_guest_size(u64::from(mib) << 20) {
                    Some(()) => String::new(),
                    None => NO_BALLOON.to_owned(),
                },
                _ => format!("unknown command: '{other}'\r\n"),
            },
        };
        write!(to, "{response}(qemu) ")?;
    }
    Ok(())
}

/// Handles the HMP commands `screendump FILE -f png` and `sendkey ctrl-alt-f1`. The optional hold
/// time argument of `sendkey` is ignored.
fn screendump_or_sendkey(line: &str, shared: &Shared) -> Result<(), String> {
    let words: Vec<_> = line.split_ascii_whitespace().collect();
    match words[..] {
        ["sendkey", keys] | ["sendkey", keys, _] => {
            shared.keys.press(&keys.split('-').collect::<Vec<_>>())
        }
        ["screendump", file] => shared.screendumps.request(Path::new(file), Format::Ppm),
        ["screendump", file, "-f", format] | ["screendump", "-f", format, file] => {
            let arguments = json!({"filename": file, "format": format});
            screendump(&shared.screendumps, &arguments)
        }
        _ => Err(format!("{line:?} has invalid arguments: see help")),
    }
}

const HELP: &str = "balloon MIB\r\ninfo balloon\r\ninfo status\r\nquit\r\nscreendump FILE [-f FORMAT]\r\nsendkey KEYS\r\n";
const NO_BALLOON: &str = "Error: No balloon device has been activated\r\n";
const COMMANDS: [&str; 13] = [
    "balloon",
    "qmp_capabilities",
    "qom-get",
    "qom-set",
    "query-balloon",
    "query-commands",
    "query-kvm",
    "query-qmp-schema",
    "query-status",
    "query-version",
    "quit",
    "screendump",
    "send-key",
];
/// The maximum number of bytes read from one client.
const INPUT_MAX: u64 = 16 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn qmp_requires_capability_negotiation() {
        let shared = Shared::default();
        let mut output = Vec::new();
        let input = r#"{"execute":"quit"} {"execute":"qmp_capabilities","id":1}
            {"execute":"query-status"}{"execute":"stop"}"#;
        serve_qmp(input.as_bytes(), &mut output, &shared).unwrap();
        assert!(
            !shared.has_quit.load(Ordering::Relaxed),
            "it was not agreed on"
        );
        let output = String::from_utf8(output).unwrap();
        let output: Vec<Value> = output
            .lines()
            .map(|line| serde_json::from_str(line).unwrap())
            .collect();
        assert_eq!(output[0]["QMP"]["version"]["qemu"]["major"], 7);
        assert_eq!(output[1]["error"]["class"], "CommandNotFound");
        assert_eq!(output[2], json!({"return": {}, "id": 1}));
        assert_eq!(output[3]["return"]["running"], true);
        assert_eq!(
            output[4]["error"]["desc"],
            "The command stop has not been found"
        );
        let input = r#"{"execute":"qmp_capabilities"}{"execute":"quit"}"#;
        serve_qmp(input.as_bytes(), Vec::new(), &shared).unwrap();
        assert!(shared.has_quit.load(Ordering::Relaxed));
    }

    #[test]
    fn hmp_handles_status_and_quit() {
        let shared = Shared::default();
        let mut output = Vec::new();
        serve_hmp(&b"info status\nboot\nq\n"[..], &mut output, &shared).unwrap();
        let output = String::from_utf8(output).unwrap();
        assert!(output.contains("(qemu) VM status: running\r\n(qemu) "));
        assert!(output.ends_with("unknown command: 'boot'\r\n(qemu) "));
        assert!(shared.has_quit.load(Ordering::Relaxed));
    }
}
