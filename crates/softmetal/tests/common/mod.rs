//! Helpers that run `softmetal`, and build small guests.

pub(crate) mod account;
pub(crate) mod user_cache;

use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use iced_x86::code_asm::*;
use machine::boot::layout::{ACPI_PM, COM1, S5_SLEEP_TYPE};
use tempfile::TempDir;
use test_support::skip;

pub(crate) const SOFTMETAL: &str = env!("CARGO_BIN_EXE_softmetal");

/// A `softmetal run` on the emulator, without input.
pub(crate) fn boot(arguments: &[&str]) -> Command {
    let mut command = Command::new(SOFTMETAL);
    command.arg("run");
    if !arguments.contains(&"--engine") {
        command.args(["--engine", "dbt"]);
    }
    command
        // The timeout only guards against a hung guest. It is long because two nested boots take
        // minutes on a busy host.
        .args(["--timeout", "500"])
        .args(arguments)
        .stdin(Stdio::null());
    command
}

/// A `softmetal count` without input.
pub(crate) fn count_command(arguments: &[&str]) -> Command {
    let mut command = Command::new(SOFTMETAL);
    command.args(["count", "--timeout", "500"]).args(arguments);
    command.stdin(Stdio::null());
    command
}

/// Like [`boot`], but restores a booted VM. Tests with the same VM options share its snapshot.
pub(crate) fn booted(arguments: &[&str]) -> Command {
    boot(&[&["--warm"], arguments].concat())
}

/// A run's exit code and output.
#[derive(Debug)]
pub(crate) struct RunOutput {
    pub(crate) code: Option<i32>,
    pub(crate) out: String,
    pub(crate) errors: String,
}

pub(crate) fn run(arguments: &[&str]) -> RunOutput {
    boot(arguments).output().expect("it starts").into()
}

impl From<Output> for RunOutput {
    fn from(output: Output) -> Self {
        // Filter out download messages, because any test may be the first to need a package.
        let errors = String::from_utf8_lossy(&output.stderr);
        let lines = errors.split_inclusive('\n');
        Self {
            code: output.status.code(),
            out: String::from_utf8_lossy(&output.stdout).into_owned(),
            errors: lines
                .filter(|line| !line.starts_with("package: downloading"))
                .collect(),
        }
    }
}

/// A directory with one file in it.
pub(crate) struct TempFile {
    dir: TempDir,
    path: PathBuf,
}

impl TempFile {
    pub(crate) fn new(name: &str, bytes: &[u8]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(name);
        std::fs::write(&path, bytes).unwrap();
        Self { dir, path }
    }

    pub(crate) fn path(&self) -> &str {
        self.path.to_str().unwrap()
    }

    pub(crate) fn dir(&self) -> &Path {
        self.dir.path()
    }
}

/// Compiles a C file. Returns `None` if gcc cannot build any program with these options.
pub(crate) fn compile(given: &TempFile, options: &[&str]) -> Option<PathBuf> {
    let gcc = |source: &str, program: &Path| {
        let mut command = Command::new("gcc");
        command.args(["-std=gnu23", "-w", "-o"]).arg(program);
        command.arg(source).args(options).output()
    };
    let program = given.dir().join("program");
    let least = TempFile::new("least.c", b"int main(void) { return 0; }");
    let can = gcc(least.path(), &program).is_ok_and(|made| made.status.success());
    if !can {
        skip("gcc", format!("cannot build a program with {options:?}"));
        return None;
    }
    let made = gcc(given.path(), &program).expect("it has started before");
    let errors = String::from_utf8_lossy(&made.stderr);
    assert!(made.status.success(), "{errors}");
    Some(program)
}

/// Where small guests are loaded.
pub(crate) const LOAD_ADDRESS: u32 = 0x10_0000;

/// Builds an ELF image with one segment at [`LOAD_ADDRESS`]: `header`, followed by the entry point
/// `code`. Its virtual address is `distance` above the load address.
pub(crate) fn elf(wide: bool, header: &[u32], code: &[u8], distance: u32) -> Vec<u8> {
    let start = if wide { 120 } else { 84 };
    let contents: Vec<u8> = header.iter().flat_map(|word| word.to_le_bytes()).collect();
    let length = u32::try_from(contents.len() + code.len()).unwrap();
    let entry = LOAD_ADDRESS + distance + 4 * u32::try_from(header.len()).unwrap();
    // The ELF class determines the width of addresses, offsets and sizes.
    let field = |value: u32| {
        let bytes = u64::from(value).to_le_bytes();
        bytes[..if wide { 8 } else { 4 }].to_vec()
    };
    let fields = |values: &[u32]| {
        values
            .iter()
            .flat_map(|&value| field(value))
            .collect::<Vec<_>>()
    };
    let mut bytes = vec![0x7f, b'E', b'L', b'F', 1 + u8::from(wide), 1, 1];
    bytes.resize(16, 0);
    bytes.extend([2, 0, if wide { 62 } else { 3 }, 0, 1, 0, 0, 0]);
    bytes.extend(fields(&[entry, if wide { 64 } else { 52 }, 0]));
    let sizes: [u16; 6] = if wide {
        [64, 56, 1, 0, 0, 0]
    } else {
        [52, 32, 1, 0, 0, 0]
    };
    bytes.extend([0; 4]);
    bytes.extend(sizes.iter().flat_map(|size| size.to_le_bytes()));
    let places = [start, LOAD_ADDRESS + distance, LOAD_ADDRESS, length, length];
    bytes.extend(1_u32.to_le_bytes());
    if wide {
        bytes.extend(5_u32.to_le_bytes());
        bytes.extend(fields(&places));
        bytes.extend(field(4));
    } else {
        bytes.extend(fields(&places));
        bytes.extend([5, 0, 0, 0, 4, 0, 0, 0]);
    }
    assert_eq!(bytes.len(), usize::try_from(start).unwrap());
    bytes.extend(contents);
    bytes.extend(code);
    bytes
}

/// A Multiboot header with no flags set.
pub(crate) const MULTIBOOT: [u32; 3] = [0x1bad_b002, 0, 0xe452_4ffe];

/// A Multiboot kernel of 32-bit code that ends by powering off.
pub(crate) fn kernel(write: impl FnOnce(&mut CodeAssembler)) -> Vec<u8> {
    elf(false, &MULTIBOOT, &assemble_guest_code(write), 0)
}

/// Assembles the code that `write` emits, preceded by stack setup and followed by a power-off.
pub(crate) fn assemble_guest_code(write: impl FnOnce(&mut CodeAssembler)) -> Vec<u8> {
    let mut a = CodeAssembler::new(32).unwrap();
    a.mov(esp, 0x70_0000).unwrap();
    write(&mut a);
    a.mov(edx, u32::from(ACPI_PM) + 4).unwrap();
    a.mov(eax, u32::from(S5_SLEEP_TYPE) << 10 | 1 << 13)
        .unwrap();
    a.out(dx, ax).unwrap();
    a.assemble(u64::from(LOAD_ADDRESS) + 12).unwrap()
}

/// Prints the byte in AL.
pub(crate) fn print(a: &mut CodeAssembler) {
    a.mov(edx, u32::from(COM1)).unwrap();
    a.out(dx, al).unwrap();
}
