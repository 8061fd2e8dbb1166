//! Inspects a dump that QEMU's monitor has written with `dump-guest-memory FILE`.
//!
//! Run with `cargo run --release -p guest-paging --example inspect -- FILE`.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufWriter, Read, Seek, SeekFrom, Write};

use anyhow::{Context, Result, bail, ensure};
use guest_paging::x86::{ControlRegisters, Efer};
use guest_paging::{AddressSpace, Gpa, Gva, Mapping, PhysicalMemory, Rights, arm};
use object::read::elf::{FileHeader, ProgramHeader};
use object::{Endianness, FileKind, ReadCache, elf};

const USAGE: &str = "usage: inspect DUMP [--kernel] [REGISTER=VALUE...] [ADDRESS...]

Without an address, prints the pages of the process that ran on the first processor. --kernel adds
the kernel's pages. With addresses, prints the translation of each, and the 16 bytes there.

Numbers are hexadecimal. An x86 dump has cr0, cr3 and cr4, and its header stands in for efer. Pass
another cr3 for another process. An arm64 dump has no system registers, so pass sctlr, tcr, ttbr0
and ttbr1.";

fn main() -> Result<()> {
    let is_reader_gone = |error: &anyhow::Error| {
        let error = error.downcast_ref::<io::Error>();
        error.is_some_and(|error| error.kind() == io::ErrorKind::BrokenPipe)
    };
    match run() {
        Err(error) if is_reader_gone(&error) => Ok(()),
        result => result,
    }
}

fn run() -> Result<()> {
    let mut shows_kernel = false;
    let mut arguments = Vec::new();
    for argument in std::env::args().skip(1) {
        match argument.as_str() {
            "--kernel" => shows_kernel = true,
            "--help" | "-h" => return Ok(writeln!(io::stdout(), "{USAGE}")?),
            _ => arguments.push(argument),
        }
    }
    let (path, arguments) = arguments.split_first().context(USAGE)?;
    let mut dump = Dump::open(path).with_context(|| format!("cannot read the dump {path}"))?;
    let mut addresses = Vec::new();
    for argument in arguments.iter().map(|argument| argument.to_lowercase()) {
        match argument.split_once('=') {
            None => addresses.push(Gva(number(&argument)?)),
            Some(("efer", value)) if dump.efer.is_some() => {
                dump.efer = Some(Efer::Value(number(value)?));
            }
            Some((name, value)) => {
                let register = dump.registers.get_mut(name);
                let register = register.with_context(|| format!("no register {name}\n{USAGE}"))?;
                *register = Some(number(value)?);
            }
        }
    }

    let space = dump.address_space()?;
    let mut out = BufWriter::new(io::stdout().lock());
    let failures = if addresses.is_empty() {
        print_mappings(&mut out, &space, shows_kernel)?
    } else {
        print_bytes(&mut out, &space, &addresses)?
    };
    out.flush()?;
    ensure!(failures == 0, "{failures} of the lookups failed");
    Ok(())
}

fn number(text: &str) -> Result<u64> {
    u64::from_str_radix(text.trim_start_matches("0x"), 16)
        .with_context(|| format!("{text} is no hexadecimal number\n{USAGE}"))
}

/// Prints a line for each run of pages that continue each other. Returns the number of errors.
fn print_mappings(out: &mut impl Write, space: &Space<'_>, shows_kernel: bool) -> Result<usize> {
    let continues = |page: &Mapping, next: &Mapping| {
        next.address.0 == page.address.0.wrapping_add(page.page_size)
            && next.gpa.0 == page.gpa.0 + page.page_size
            && next.page_size == page.page_size
            && next.rights == page.rights
    };
    let mut failures = 0;
    let mut runs = 0;
    // With 64-bit addresses, the upper half is the kernel's.
    let last_address = if shows_kernel {
        u64::MAX
    } else {
        u64::MAX >> 1
    };
    let mut pages = space.mappings(..=Gva(last_address)).peekable();
    writeln!(
        out,
        "first            last             physical         page  kernel user"
    )?;
    while let Some(page) = pages.next() {
        let first = match page {
            Ok(page) => page,
            Err(error) => {
                failures += 1;
                writeln!(out, "error: {:#}", anyhow::Error::new(error))?;
                continue;
            }
        };
        let mut last = first;
        while let Some(Ok(next)) =
            pages.next_if(|next| next.as_ref().is_ok_and(|next| continues(&last, next)))
        {
            last = next;
        }
        let is_users = first
            .rights
            .intersects(Rights::USER_READ | Rights::USER_EXECUTE);
        if is_users || shows_kernel {
            runs += 1;
            let start = first.address.0;
            let end = last.address.0 + (last.page_size - 1);
            let kib = first.page_size >> 10;
            writeln!(
                out,
                "{start:016x} {end:016x} {:013x} {kib:6}K  {}",
                first.gpa.0, first.rights
            )?;
        }
    }
    ensure!(
        runs + failures > 0,
        "no such page is mapped: check the registers, or pass --kernel"
    );
    Ok(failures)
}

/// Prints a line for each address. Returns the number of errors.
fn print_bytes(out: &mut impl Write, space: &Space<'_>, addresses: &[Gva]) -> Result<usize> {
    let mut failures = 0;
    for &address in addresses {
        let mut bytes = [0; 16];
        write!(out, "{address}")?;
        let read = match space.translate(address) {
            Ok(page) => {
                write!(out, " -> {}", page.gpa)?;
                space.read(address, &mut bytes)
            }
            Err(error) => Err(error),
        };
        let shown = bytes.map(|byte| format!("{byte:02x}"));
        let Err(error) = read else {
            writeln!(out, ": {}", shown.join(" "))?;
            continue;
        };
        failures += 1;
        let readable = usize::try_from(error.address().wrapping_sub(address.0))?;
        write!(out, ": error: {:#}", anyhow::Error::new(error))?;
        if readable > 0 {
            write!(
                out,
                "; the bytes before are {}",
                shown[..readable].join(" ")
            )?;
        }
        writeln!(out)?;
    }
    Ok(failures)
}

type Space<'d> = AddressSpace<&'d Dump>;

/// An ELF core file whose segments hold physical memory.
struct Dump {
    file: File,
    segments: Vec<Segment>,
    /// Takes the place of EFER on x86, and is `None` on arm64.
    efer: Option<Efer>,
    /// The registers that the architecture needs, with the values that are known.
    registers: BTreeMap<&'static str, Option<u64>>,
}

struct Segment {
    gpa: u64,
    file_offset: u64,
    len: u64,
}

/// The offsets of the control registers in the note that QEMU writes for each x86 processor.
const X86_REGISTERS: [(&str, usize); 3] = [("cr0", 392), ("cr3", 416), ("cr4", 424)];
const ARM_REGISTERS: [&str; 4] = ["sctlr", "tcr", "ttbr0", "ttbr1"];

impl Dump {
    fn open(path: &str) -> Result<Self> {
        let file = File::open(path)?;
        ensure!(file.metadata()?.is_file(), "it is no regular file");
        match FileKind::parse(&ReadCache::new(&file)) {
            Ok(FileKind::Elf32) => Self::parse::<elf::FileHeader32<Endianness>>(file),
            Ok(FileKind::Elf64) => Self::parse::<elf::FileHeader64<Endianness>>(file),
            _ => bail!("it is no ELF file; run dump-guest-memory without options"),
        }
    }

    fn parse<Header: FileHeader>(file: File) -> Result<Self> {
        let data = &ReadCache::new(file.try_clone()?);
        let header = Header::parse(data)?;
        let endian = header.endian()?;
        ensure!(
            header.e_type(endian) == elf::ET_CORE,
            "it is an ELF file, but no dump"
        );
        let efer = match header.e_machine(endian) {
            elf::EM_X86_64 => Some(Efer::LongMode),
            elf::EM_386 => Some(Efer::LegacyMode),
            elf::EM_AARCH64 => None,
            _ => bail!("its guest is neither x86 nor arm64"),
        };
        let mut segments = Vec::new();
        let mut first_processor = None;
        let file_len = file.metadata()?.len();
        for segment in header.program_headers(endian, data)? {
            let (file_offset, len) = segment.file_range(endian);
            let end = file_offset.saturating_add(len);
            ensure!(
                end <= file_len,
                "it is truncated: it has {file_len} bytes, but a segment ends at {end}"
            );
            if segment.p_type(endian) == elf::PT_LOAD {
                let gpa = segment.p_paddr(endian).into();
                segments.push(Segment {
                    gpa,
                    file_offset,
                    len,
                });
            }
            for note in segment.notes(endian, data)?.into_iter().flatten() {
                let note = note?;
                if note.name() == b"QEMU" {
                    first_processor.get_or_insert_with(|| note.desc());
                }
            }
        }
        let stored = |offset: usize| {
            let bytes = first_processor?.get(offset..)?.first_chunk()?;
            Some(u64::from_le_bytes(*bytes))
        };
        let registers = match efer {
            Some(_) => X86_REGISTERS
                .map(|(name, offset)| (name, stored(offset)))
                .into(),
            None => ARM_REGISTERS.map(|name| (name, None)).into(),
        };
        Ok(Self {
            file,
            segments,
            efer,
            registers,
        })
    }

    fn address_space(&self) -> Result<Space<'_>> {
        let register = |name: &str| {
            self.registers[name].with_context(|| format!("the dump lacks {name}\n{USAGE}"))
        };
        if let Some(efer) = self.efer {
            let registers = ControlRegisters {
                cr0: register("cr0")?,
                cr3: register("cr3")?,
                cr4: register("cr4")?,
                efer,
            };
            return Ok(AddressSpace::x86(self, &registers));
        }
        let registers = arm::Registers {
            sctlr: register("sctlr")?,
            tcr: register("tcr")?,
            ttbr0: register("ttbr0")?,
            ttbr1: register("ttbr1")?,
        };
        Ok(AddressSpace::arm64(self, &registers))
    }
}

impl PhysicalMemory for Dump {
    type Error = io::Error;

    fn read_physical(&self, at: Gpa, bytes: &mut [u8]) -> io::Result<()> {
        let mut done = 0;
        while done < bytes.len() {
            let gpa = at.0 + done as u64;
            let holds = |segment: &&Segment| gpa >= segment.gpa && gpa - segment.gpa < segment.len;
            let Some(segment) = self.segments.iter().find(holds) else {
                return Err(io::Error::other("the dump has no memory there"));
            };
            let offset = gpa - segment.gpa;
            let room = usize::try_from(segment.len - offset).unwrap_or(usize::MAX);
            let len = room.min(bytes.len() - done);
            let mut file = &self.file;
            file.seek(SeekFrom::Start(segment.file_offset.saturating_add(offset)))?;
            file.read_exact(&mut bytes[done..done + len])?;
            done += len;
        }
        Ok(())
    }
}
