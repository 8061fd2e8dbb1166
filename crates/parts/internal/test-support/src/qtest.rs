//! A client of qtest, QEMU's protocol for accessing emulated devices without a guest.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

/// A QEMU with a halted vCPU, which is killed on drop. Every method panics if QEMU fails.
#[derive(Debug)]
pub struct Qtest {
    process: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

impl Qtest {
    /// Starts QEMU with `options`, which are pairs of a flag and its value. Its firmware is written
    /// to `directory`.
    pub fn start(directory: &Path, options: &[[&str; 2]]) -> Self {
        // Build a ROM that halts the vCPU. Its reset vector holds `cli`, followed by `hlt` in a
        // loop.
        let mut rom = vec![0xf4; 0x1_0000];
        rom[0xfff0..0xfff4].copy_from_slice(&[0xfa, 0xf4, 0xeb, 0xfd]);
        let firmware = directory.join("halt.bin");
        std::fs::write(&firmware, rom).unwrap();
        let mut process = Command::new("qemu-system-x86_64")
            .args(["-accel", "tcg", "-nodefaults", "-bios"])
            .arg(firmware)
            .args(["-display", "none", "-monitor", "none", "-serial", "none"])
            .args(["-qtest", "stdio", "-qtest-log", "none"])
            .args(options.as_flattened())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        Self {
            input: process.stdin.take().unwrap(),
            output: BufReader::new(process.stdout.take().unwrap()),
            process,
        }
    }

    /// Sends a command, and returns the text after its `OK`.
    pub fn command(&mut self, line: &str) -> String {
        writeln!(self.input, "{line}").unwrap();
        loop {
            let mut response = String::new();
            self.output.read_line(&mut response).unwrap();
            if let Some(rest) = response.strip_prefix("OK") {
                return rest.trim().to_owned();
            }
            assert!(response.starts_with("IRQ"), "{line}: {response}");
        }
    }

    /// Sends a command such as `readl`, and returns the value.
    pub fn number(&mut self, line: &str) -> u64 {
        u64::from_str_radix(self.command(line).trim_start_matches("0x"), 16).unwrap()
    }

    /// Writes a configuration register of the PCI device in `slot` of bus 0.
    pub fn write_pci_config(&mut self, slot: u32, register: u32, value: u64) {
        let address = 1 << 31 | slot << 11 | register;
        self.command(&format!("outl 0xcf8 {address:#x}"));
        self.command(&format!("outl 0xcfc {value:#x}"));
    }
}

impl Drop for Qtest {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
