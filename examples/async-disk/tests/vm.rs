//! QEMU with a disk daemon, controlled through QMP.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::DISK;
use crate::daemon::{Process, start_listener};

/// The time after which a silent QEMU counts as hung.
const TIMEOUT: Duration = Duration::from_secs(120);
/// On a busy host, Linux's check of the timer misses its ticks, and panics.
const COMMAND_LINE: &str = "no_timer_check console=ttyS0 quiet mitigations=off cryptomgr.notests \
    memhp_default_state=online_movable";

// Under TCG, QEMU 7.2 and 10 lose some of the guest's own writes in a live migration, also with
// QEMU's own disk. This affects RAM blocks whose size is a multiple of 64 pages. The main block
// therefore has another size, and DIMMs are in a NUMA node to which only the disk writes.
const RAM_SIZE: &str = "163848K";
const DIMM_BYTES: u64 = 128 << 20;

/// What the source and the destination of a migration have in common.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub(crate) qemu: PathBuf,
    pub(crate) kernel: PathBuf,
    pub(crate) initramfs: PathBuf,
    pub(crate) image: PathBuf,
    /// Further properties of QEMU's `vhost-user-blk-pci`.
    pub(crate) ring: &'static str,
    /// The number of hot-plugged DIMMs.
    pub(crate) dimms: u32,
}

pub(crate) struct Vm {
    pub(crate) settings: Settings,
    qemu: Process,
    daemon: Process,
    max_delay_ms: u32,
    qmp: BufReader<UnixStream>,
    events: Vec<Value>,
    console: Receiver<String>,
    directory: tempfile::TempDir,
}

impl Vm {
    /// Boots the guest, or waits for a migration if `is_incoming` is set.
    pub(crate) fn start(settings: Settings, max_delay_ms: u32, is_incoming: bool) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let [disk, qmp] = ["disk", "qmp"].map(|name| directory.path().join(name));
        let mut daemon = daemon_command(&disk, &settings.image, max_delay_ms);
        let daemon = start_listener(&mut daemon, &disk);

        let mut qemu = Command::new(&settings.qemu);
        let options = format!(
            "-nodefaults -display none -serial stdio -accel tcg -m {RAM_SIZE},slots=4,maxmem=1G \
             -object memory-backend-memfd,id=ram,size={RAM_SIZE},share=on \
             -numa node,nodeid=0,cpus=0,memdev=ram -numa node,nodeid=1 \
             -device vhost-user-blk-pci,chardev=disk,{}",
            settings.ring
        );
        qemu.args(options.split(' '))
            .args(["-append", COMMAND_LINE])
            .args([Path::new("-kernel"), &settings.kernel])
            .args([Path::new("-initrd"), &settings.initramfs])
            .args([
                "-chardev",
                &format!("socket,id=disk,path={},reconnect=1", disk.display()),
            ])
            .args([
                "-qmp",
                &format!("unix:{},server=on,wait=off", qmp.display()),
            ])
            .stdin(Stdio::null())
            .stdout(Stdio::piped());
        for dimm in 0..settings.dimms {
            qemu.args([
                "-object",
                &format!("memory-backend-memfd,id=ram{dimm},size={DIMM_BYTES},share=on"),
            ]);
            qemu.args([
                "-device",
                &format!("pc-dimm,id=dimm{dimm},memdev=ram{dimm},node=1"),
            ]);
        }
        if is_incoming {
            qemu.args(["-incoming", "defer"]);
        }
        let mut qemu = start_listener(&mut qemu, &qmp);
        let (lines, console) = mpsc::channel();
        let output = BufReader::new(qemu.0.stdout.take().unwrap());
        thread::spawn(move || {
            for line in output.split(b'\n').map_while(Result::ok) {
                let _ = lines.send(String::from_utf8_lossy(&line).trim().to_owned());
            }
        });
        let qmp = UnixStream::connect(qmp).unwrap();
        qmp.set_read_timeout(Some(TIMEOUT)).unwrap();
        let (qmp, events) = (BufReader::new(qmp), Vec::new());
        let mut vm = Self {
            settings,
            qemu,
            daemon,
            max_delay_ms,
            qmp,
            events,
            console,
            directory,
        };
        vm.receive();
        vm.execute("qmp_capabilities", &json!({}));
        let capabilities = json!({ "capabilities": [{ "capability": "events", "state": true }] });
        vm.execute("migrate-set-capabilities", &capabilities);
        vm
    }

    /// Returns the next line of the guest's console.
    pub(crate) fn line(&self) -> String {
        self.console
            .recv_timeout(TIMEOUT)
            .expect("the guest makes progress")
    }

    /// Returns the console's lines that have arrived so far.
    pub(crate) fn pending_lines(&self) -> Vec<String> {
        self.console.try_iter().collect()
    }

    pub(crate) fn execute(&mut self, command: &str, arguments: &Value) -> Value {
        let request = json!({ "execute": command, "arguments": arguments });
        let line = format!("{request}\n");
        self.qmp.get_mut().write_all(line.as_bytes()).unwrap();
        loop {
            let message = self.receive();
            if message.get("event").is_none() {
                assert!(message.get("return").is_some(), "{command}: {message}");
                return message["return"].clone();
            }
            self.events.push(message);
        }
    }

    /// Kills the daemon, starts another, and returns once QEMU has connected to that.
    pub(crate) fn replace_daemon(&mut self) {
        self.daemon.0.kill().unwrap();
        self.daemon.0.wait().unwrap();
        self.wait_for_connection(false);
        let socket = self.directory.path().join("disk");
        // QEMU may connect at once, after which the daemon no longer listens.
        let mut command = daemon_command(&socket, &self.settings.image, self.max_delay_ms);
        self.daemon = Process(command.spawn().unwrap());
        self.wait_for_connection(true);
    }

    /// QEMU has no event for this.
    fn wait_for_connection(&mut self, is_connected: bool) {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let devices = self.execute("query-chardev", &json!({}));
            let mut devices = devices.as_array().unwrap().iter();
            let disk = devices.find(|device| device["label"] == "disk").unwrap();
            let name = disk["filename"].as_str().unwrap();
            if name.starts_with("disconnected") != is_connected {
                return;
            }
            assert!(Instant::now() < deadline, "the disk's socket stays {name}");
            thread::sleep(Duration::from_millis(20));
        }
    }

    pub(crate) fn plug_dimm(&mut self) {
        let (id, memdev) = (
            format!("dimm{}", self.settings.dimms),
            format!("ram{}", self.settings.dimms),
        );
        let backend = json!({ "qom-type": "memory-backend-memfd", "id": memdev, "size": DIMM_BYTES, "share": true });
        self.execute("object-add", &backend);
        self.execute(
            "device_add",
            &json!({ "driver": "pc-dimm", "id": id, "memdev": memdev, "node": 1 }),
        );
        self.settings.dimms += 1;
    }

    /// Moves the running guest to `destination`.
    pub(crate) fn migrate_to(&mut self, destination: &mut Self) {
        let socket = destination.directory.path().join("migration");
        let uri = json!({ "uri": format!("unix:{}", socket.display()) });
        destination.execute("migrate-incoming", &uri);
        self.events.clear();
        self.execute("migrate", &uri);
        self.wait_for_migration();
        destination.wait_for_migration();
    }

    /// Ends QEMU, checks that the daemon ends successfully, and returns the last console lines.
    pub(crate) fn quit(mut self) -> Vec<String> {
        // QEMU may close the connection before it has replied.
        let _ = self.qmp.get_mut().write_all(b"{\"execute\": \"quit\"}\n");
        assert!(self.qemu.0.wait().unwrap().success());
        assert!(self.daemon.0.wait().unwrap().success());
        self.console.iter().collect()
    }

    fn wait_for_migration(&mut self) {
        loop {
            let event = self.events.pop().unwrap_or_else(|| self.receive());
            match event["data"]["status"].as_str() {
                Some("completed") => return,
                Some("failed") => panic!("the migration failed"),
                _ => {}
            }
        }
    }

    fn receive(&mut self) -> Value {
        let mut line = String::new();
        self.qmp.read_line(&mut line).expect("QEMU answers");
        serde_json::from_str(&line).expect("QEMU is running")
    }
}

fn daemon_command(socket: &Path, image: &Path, max_delay_ms: u32) -> Command {
    let mut daemon = Command::new(DISK);
    daemon.args([socket, image]).env("RUST_LOG", "warn");
    daemon.arg(format!("--max-delay={max_delay_ms}"));
    daemon
}
