//! What tools ask a running QEMU: its machine protocol (QMP), and its monitor for people.

use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::Result;
use serde_json::{Value, json};

use super::balloon::Balloon;
use super::keys::Keys;
use super::pictures::{Format, Pictures};
use super::places::{self, SocketFile};
use super::stream::{Address, Socket, Stream, To};

/// Who speaks on a monitor's line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Language {
    Qmp,
    Human,
}

/// What monitors and their machine tell each other.
#[derive(Debug, Default)]
struct Shared {
    has_quit: AtomicBool,
    balloon: Balloon,
    pictures: Pictures,
    keys: Keys,
}

/// Monitors of one machine.
#[derive(Debug, Default)]
pub struct Monitors {
    shared: Arc<Shared>,
    files: Vec<SocketFile>,
}

impl Monitors {
    pub(crate) fn open(lines: &[(Language, Stream)]) -> Result<Self> {
        let mut monitors = Self::default();
        for (language, stream) in lines {
            monitors.add(*language, stream)?;
        }
        Ok(monitors)
    }

    /// Somebody has told the machine to end.
    pub fn has_quit(&self) -> bool {
        self.shared.has_quit.load(Ordering::Relaxed)
    }

    /// The guest's balloon, if it has one.
    pub fn balloon(&self) -> &Balloon {
        &self.shared.balloon
    }

    /// Pictures of the guest's screen.
    pub fn pictures(&self) -> &Pictures {
        &self.shared.pictures
    }

    /// Keys that somebody presses.
    pub fn keys(&self) -> &Keys {
        &self.shared.keys
    }

    /// Listens at a socket for the machine protocol.
    pub fn listen(&mut self, path: &Path) -> Result<(), crate::Error> {
        let address = Address::Unix(path.to_path_buf());
        let to = To::Socket(Socket {
            address,
            listens: true,
            waits: false,
        });
        Ok(self.add(Language::Qmp, &Stream::to(to))?)
    }

    fn add(&mut self, language: Language, stream: &Stream) -> Result<()> {
        let shared = Arc::clone(&self.shared);
        if let To::Socket(socket) = &stream.to {
            let file = places::attend_each(socket, move |peer| talk(language, peer, &shared))?;
            self.files.extend(file);
        }
        Ok(())
    }
}

/// Answers until the peer has gone, which ends nothing else.
fn talk(language: Language, peer: File, shared: &Shared) {
    let Ok(to) = peer.try_clone() else {
        return;
    };
    let from = BufReader::new(peer).take(HEARD_MAX);
    let _ = match language {
        Language::Qmp => protocol(from, to, shared),
        Language::Human => prompt(from, to, shared),
    };
}

/// Answers on the standard streams until somebody has it quit.
pub fn talk_alone() {
    let shared = Shared::default();
    // Whoever went away wants no more answers.
    let _ = protocol(std::io::stdin().lock(), std::io::stdout(), &shared);
}

/// QEMU's `docs/interop/qmp-spec.rst`.
fn protocol(from: impl Read, mut to: impl Write, shared: &Shared) -> Result<()> {
    let version = json!({"qemu": {"major": 7, "minor": 2, "micro": 0}, "package": "softmetal"});
    let greeting = json!({"QMP": {"version": version, "capabilities": []}});
    write!(to, "{greeting}\r\n")?;
    let mut is_ready = false;
    for request in serde_json::Deserializer::from_reader(from).into_iter::<Value>() {
        let request = match request {
            Ok(request) => request,
            Err(error) => {
                let answer = error_of("GenericError", &format!("JSON parse error, {error}"));
                write!(to, "{answer}\r\n")?;
                return Ok(());
            }
        };
        let name = request["execute"].as_str().unwrap_or_default();
        is_ready |= name == "qmp_capabilities";
        let mut answer = match name {
            "" => error_of("GenericError", "QMP input lacks member 'execute'"),
            _ if !is_ready => error_of(
                "CommandNotFound",
                "Expecting capabilities negotiation with 'qmp_capabilities'",
            ),
            "qmp_capabilities" | "quit" => json!({"return": {}}),
            "query-version" => json!({"return": version}),
            "query-status" => json!({"return": {"status": "running", "running": true}}),
            // What its commands take is not described.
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
                let answer = ask_balloon(&shared.balloon, name, &request["arguments"]);
                answer.unwrap_or_else(|(class, text)| error_of(class, text))
            }
            "screendump" | "send-key" => {
                let given = &request["arguments"];
                let done = match name {
                    "send-key" => press(&shared.keys, given),
                    _ => take_picture(&shared.pictures, given),
                };
                match done {
                    Ok(()) => json!({"return": {}}),
                    Err(text) => error_of("GenericError", &text),
                }
            }
            _ => {
                let text = format!("The command {name} has not been found");
                error_of("CommandNotFound", &text)
            }
        };
        if let Some(error) = answer.get("error") {
            log::debug!("rejected QMP command {name:?}: {error}");
        }
        if let Some(id) = request.get("id") {
            answer["id"] = id.clone();
        }
        write!(to, "{answer}\r\n")?;
        if name == "quit" && is_ready {
            shared.has_quit.store(true, Ordering::Relaxed);
            return Ok(());
        }
    }
    Ok(())
}

/// What QEMU's balloon answers to; an error has a class and a text.
fn ask_balloon(
    balloon: &Balloon,
    name: &str,
    given: &Value,
) -> Result<Value, (&'static str, &'static str)> {
    let number = |name: &str, text| given[name].as_u64().ok_or(("GenericError", text));
    let answer = match (name, given["property"].as_str()) {
        ("query-balloon", _) => balloon.actual().map(|actual| json!({"actual": actual})),
        ("balloon", _) => {
            let wanted = number("value", "Parameter 'value' expects a size in bytes")?;
            balloon.set(wanted).map(|()| json!({}))
        }
        ("qom-get", Some("guest-stats")) => balloon.statistics(),
        ("qom-set", Some("guest-stats-polling-interval")) => {
            let seconds = number("value", "Parameter 'value' expects a number of seconds")?;
            balloon.poll(seconds).map(|()| json!({}))
        }
        _ => {
            return Err((
                "GenericError",
                "Property not found: there are guest-stats and guest-stats-polling-interval",
            ));
        }
    };
    let answer = answer.ok_or(("DeviceNotActive", "No balloon device has been activated"))?;
    Ok(json!({"return": answer}))
}

/// QEMU's `screendump`: a file, and what it is to be.
fn take_picture(pictures: &Pictures, given: &Value) -> Result<(), String> {
    let file = given["filename"].as_str();
    let file = file.ok_or("Parameter 'filename' is missing")?;
    let format = Format::of(given["format"].as_str().unwrap_or("ppm"));
    let format = format.ok_or("Parameter 'format' is to be ppm or png")?;
    pictures.ask(Path::new(file), format)
}

/// Its `send-key`: keys by name, which are let go at once.
fn press(keys: &Keys, given: &Value) -> Result<(), String> {
    let named = given["keys"].as_array();
    let named = named.ok_or("Parameter 'keys' is missing")?;
    let names = named.iter().map(|key| key["data"].as_str());
    let names: Option<Vec<_>> = names.collect();
    keys.press(&names.ok_or("Parameter 'keys' takes {\"type\": \"qcode\", \"data\": NAME}")?)
}

fn error_of(class: &str, text: &str) -> Value {
    json!({"error": {"class": class, "desc": text}})
}

fn prompt(from: impl BufRead, mut to: impl Write, shared: &Shared) -> Result<()> {
    write!(
        to,
        "QEMU 7.2.0 monitor - type 'help' for more information\r\n(qemu) "
    )?;
    for line in from.lines() {
        let line = line?;
        let answer = match line.trim() {
            "" => String::new(),
            "q" | "quit" => {
                shared.has_quit.store(true, Ordering::Relaxed);
                return Ok(());
            }
            "info status" => "VM status: running\r\n".to_owned(),
            "info balloon" => match shared.balloon.actual() {
                Some(actual) => format!("balloon: actual={}\r\n", actual >> 20),
                None => NO_BALLOON.to_owned(),
            },
            "help" | "?" => HELP.to_owned(),
            other if other.starts_with("screendump ") || other.starts_with("sendkey ") => {
                match see_or_type(other, shared) {
                    Ok(()) => String::new(),
                    Err(text) => format!("Error: {text}\r\n"),
                }
            }
            other => match other.strip_prefix("balloon ").map(str::parse::<u32>) {
                Some(Ok(mib)) => match shared.balloon.set(u64::from(mib) << 20) {
                    Some(()) => String::new(),
                    None => NO_BALLOON.to_owned(),
                },
                _ => format!("unknown command: '{other}'\r\n"),
            },
        };
        write!(to, "{answer}(qemu) ")?;
    }
    Ok(())
}

/// `screendump FILE -f png`, and `sendkey ctrl-alt-f1`. How long a key is held is of no matter to a
/// guest.
fn see_or_type(line: &str, shared: &Shared) -> Result<(), String> {
    let words: Vec<_> = line.split_ascii_whitespace().collect();
    match words[..] {
        ["sendkey", keys] | ["sendkey", keys, _] => {
            shared.keys.press(&keys.split('-').collect::<Vec<_>>())
        }
        ["screendump", file] => shared.pictures.ask(Path::new(file), Format::Ppm),
        ["screendump", file, "-f", format] | ["screendump", "-f", format, file] => {
            let given = json!({"filename": file, "format": format});
            take_picture(&shared.pictures, &given)
        }
        _ => Err(format!("{line:?} has other words than it takes")),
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
/// What one peer can say.
const HEARD_MAX: u64 = 16 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_is_asked_and_told_to_quit() {
        let shared = Shared::default();
        let mut said = Vec::new();
        let asked = r#"{"execute":"quit"} {"execute":"qmp_capabilities","id":1}
            {"execute":"query-status"}{"execute":"stop"}"#;
        protocol(asked.as_bytes(), &mut said, &shared).unwrap();
        assert!(
            !shared.has_quit.load(Ordering::Relaxed),
            "it was not agreed on"
        );
        let said = String::from_utf8(said).unwrap();
        let said: Vec<Value> = said
            .lines()
            .map(|line| serde_json::from_str(line).unwrap())
            .collect();
        assert_eq!(said[0]["QMP"]["version"]["qemu"]["major"], 7);
        assert_eq!(said[1]["error"]["class"], "CommandNotFound");
        assert_eq!(said[2], json!({"return": {}, "id": 1}));
        assert_eq!(said[3]["return"]["running"], true);
        assert_eq!(
            said[4]["error"]["desc"],
            "The command stop has not been found"
        );
        let asked = r#"{"execute":"qmp_capabilities"}{"execute":"quit"}"#;
        protocol(asked.as_bytes(), Vec::new(), &shared).unwrap();
        assert!(shared.has_quit.load(Ordering::Relaxed));
    }

    #[test]
    fn people_have_a_prompt() {
        let shared = Shared::default();
        let mut said = Vec::new();
        prompt(&b"info status\nboot\nq\n"[..], &mut said, &shared).unwrap();
        let said = String::from_utf8(said).unwrap();
        assert!(said.contains("(qemu) VM status: running\r\n(qemu) "));
        assert!(said.ends_with("unknown command: 'boot'\r\n(qemu) "));
        assert!(shared.has_quit.load(Ordering::Relaxed));
    }
}
