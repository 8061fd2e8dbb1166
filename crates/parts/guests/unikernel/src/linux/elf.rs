//! Loads programs: ELF files, and their dynamic linkers.
#![expect(unsafe_code, reason = "programs that must be at one address go there")]

use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec;
use alloc::vec::Vec;
use core::ptr::with_exposed_provenance_mut;
use core::sync::atomic::{AtomicU32, Ordering};

use linux_raw_sys::general::{PROT_EXEC, PROT_READ, PROT_WRITE};
use object::elf::{
    EM_X86_64, ET_DYN, ET_EXEC, FileHeader64, PF_W, PT_INTERP, PT_LOAD, ProgramHeader64,
};
use object::read::elf::{FileHeader, ProgramHeader};
use object::{LittleEndian, Pod};

use super::contents::FileContents;
use super::frames::PAGE;
use super::process::{self, Process};
use super::space::{Backing, PIE_BASE};
use super::tree::{self, Kind};

/// A program in memory, before it runs.
#[derive(Clone, Copy, Debug)]
pub(super) struct Loaded {
    /// The address of the program's own first instruction.
    pub(super) entry: usize,
    /// The address at which execution begins. This is the dynamic linker's entry point, or `entry`
    /// for a static program.
    pub(super) start: usize,
    /// The address of the dynamic linker; 0 without one.
    pub(super) linker: usize,
    /// The address of the program headers, and their number.
    pub(super) headers: usize,
    pub(super) header_count: usize,
}

/// The PID of the process that occupies the memory reserved for non-PIE executables.
static NON_PIE_OWNER: AtomicU32 = AtomicU32::new(0);

type Header = FileHeader64<LittleEndian>;
type Segment = ProgramHeader64<LittleEndian>;
const LE: LittleEndian = LittleEndian;

/// Loads the file at `path`, and its dynamic linker, into the memory of the current process.
pub(super) fn load(process: &Process, path: &[u8]) -> Result<Loaded, String> {
    let program = File::open(path)?;
    let program_base = program.load_bias(process)?;
    let mut loaded = Loaded {
        entry: program_base + program.header.e_entry.get(LE) as usize,
        start: program_base + program.header.e_entry.get(LE) as usize,
        linker: 0,
        headers: program_base + program.headers_address(),
        header_count: program.segments.len(),
    };
    program.map(process, program_base)?;
    let mut segments = program.segments.iter();
    if let Some(interpreter) = segments.find(|segment| segment.p_type(LE) == PT_INTERP) {
        let mut name = vec![0; (interpreter.p_filesz(LE) as usize).min(PATH_MAX)];
        let offset = interpreter.p_offset(LE) as usize;
        program.contents.read(offset, &mut name);
        let name = name.strip_suffix(b"\0").unwrap_or(&name);
        let linker = File::open(name).map_err(|error| {
            let program = String::from_utf8_lossy(path);
            format!("{program} needs its dynamic linker: {error}")
        })?;
        let base = linker.load_bias(process)?;
        linker.map(process, base)?;
        loaded.linker = base;
        loaded.start = base + linker.header.e_entry.get(LE) as usize;
    }
    Ok(loaded)
}

/// Returns whether `path` is an x86-64 ELF program.
pub(super) fn is_supported_program(path: &[u8]) -> bool {
    File::open(path).is_ok()
}

/// Returns the highest end address of the non-PIE executables among `files`. Memory up to that
/// address is reserved for loading them.
pub(super) fn max_non_pie_end_address(files: impl Iterator<Item = &'static [u8]>) -> usize {
    let ends = files.filter_map(|file| {
        let header = object::pod::from_bytes::<Header>(file).ok()?.0;
        let is_fixed = is_supported_header(header) && header.e_type.get(LE) == ET_EXEC;
        let start = header.e_phoff.get(LE) as usize;
        let segments = is_fixed.then(|| file.get(start..))??;
        let count = header.e_phnum.get(LE).into();
        let (segments, _) = object::pod::slice_from_bytes::<Segment>(segments, count).ok()?;
        let ends = segments
            .iter()
            .filter(|segment| segment.p_type(LE) == PT_LOAD)
            .map(|segment| segment.p_vaddr(LE).saturating_add(segment.p_memsz(LE)));
        ends.max()
    });
    (ends.max().unwrap_or(0) as usize).next_multiple_of(PAGE)
}

struct File {
    name: String,
    contents: Arc<FileContents>,
    header: Header,
    segments: Vec<Segment>,
}

impl File {
    fn open(path: &[u8]) -> Result<Self, String> {
        let name = String::from_utf8_lossy(path).into_owned();
        let found = tree::resolve_path(b"/", path, true).ok();
        let node = found.and_then(|resolved| resolved.node);
        let node = node.ok_or_else(|| format!("{name} is not on the RAM disk"))?;
        let contents = match &node.kind {
            Kind::File(contents) => Arc::clone(contents),
            Kind::Host {
                fid,
                is_directory: false,
            } => fid.contents().map_err(|error| format!("{name}: {error}"))?,
            _ => return Err(format!("{name} is no file")),
        };
        let contents = &contents;
        let not_executable = || format!("{name} is no program for Linux on x86-64");
        let header = read_array::<Header>(contents, 0, 1)
            .pop()
            .ok_or_else(not_executable)?;
        if !is_supported_header(&header) {
            return Err(not_executable());
        }
        let offset = header.e_phoff.get(LE) as usize;
        let count = header.e_phnum.get(LE).into();
        let segments = read_array::<Segment>(contents, offset, count);
        Ok(Self {
            contents: Arc::clone(contents),
            header,
            segments,
            name,
        })
    }

    fn loadable_segments(&self) -> impl Iterator<Item = &Segment> {
        let segments = self.segments.iter();
        segments.filter(|segment| segment.p_type(LE) == PT_LOAD && segment.p_memsz(LE) > 0)
    }

    /// Chooses the load bias, which is added to all addresses in the ELF file.
    fn load_bias(&self, process: &Process) -> Result<usize, String> {
        if self.header.e_type.get(LE) == ET_EXEC {
            return Ok(0);
        }
        let ends = self
            .loadable_segments()
            .map(|segment| segment.p_vaddr(LE).saturating_add(segment.p_memsz(LE)));
        let length = ends.max().unwrap_or(0) as usize;
        let has_linker = self
            .segments
            .iter()
            .any(|segment| segment.p_type(LE) == PT_INTERP);
        if has_linker {
            return Ok(PIE_BASE);
        }
        let length = length.checked_next_multiple_of(PAGE);
        let base = length.and_then(|length| {
            process
                .with_address_space(|space| space.find_free_range(length))
                .ok()
        });
        base.ok_or_else(|| format!("{} is too large", self.name))
    }

    /// Returns the address of the program headers, which are loaded as part of the first segment.
    fn headers_address(&self) -> usize {
        let at = self.header.e_phoff.get(LE);
        let mut segments = self.loadable_segments();
        let containing = segments.find(|segment| {
            let offset = segment.p_offset(LE);
            offset <= at && at < offset + segment.p_filesz(LE)
        });
        containing.map_or(0, |segment| {
            (segment.p_vaddr(LE) + at - segment.p_offset(LE)) as usize
        })
    }

    fn map(&self, process: &Process, base: usize) -> Result<(), String> {
        let damaged = || format!("{} is damaged", self.name);
        for segment in self.loadable_segments() {
            let address = base + segment.p_vaddr(LE) as usize;
            let (offset, file_size) =
                (segment.p_offset(LE) as usize, segment.p_filesz(LE) as usize);
            let end = address
                .checked_add(segment.p_memsz(LE) as usize)
                .ok_or_else(damaged)?;
            let page_offset = address % PAGE;
            // A segment can be mapped only if its address and file offset agree modulo the page
            // size.
            if page_offset != offset % PAGE || file_size > end - address {
                return Err(damaged());
            }
            let protection = match segment.p_flags(LE).contains(PF_W) {
                false => PROT_READ | PROT_EXEC,
                true => PROT_READ | PROT_WRITE | PROT_EXEC,
            };
            let first = address - page_offset;
            let end = end.next_multiple_of(PAGE);
            if self.header.e_type.get(LE) == ET_EXEC {
                self.copy_fixed_segment(
                    process,
                    first..end,
                    protection,
                    offset - page_offset,
                    page_offset + file_size,
                )?;
                continue;
            }
            let file_end = (address + file_size).next_multiple_of(PAGE);
            if file_size > 0 {
                let backing = Backing::File {
                    file: Arc::clone(&self.contents),
                    offset: offset - page_offset,
                    is_shared: false,
                };
                process
                    .with_address_space(|space| space.map(&(first..file_end), protection, backing));
            }
            let file_end = if file_size > 0 { file_end } else { first };
            if file_end < end {
                let rest = file_end..end;
                process
                    .with_address_space(|space| space.map(&rest, protection, Backing::Anonymous));
            }
            // Zero the start of `.bss`, which shares a page with the end of the file data.
            if file_size > 0 && protection & PROT_WRITE != 0 {
                let rest = address + file_size;
                // SAFETY: the range is program memory that was just mapped.
                unsafe {
                    with_exposed_provenance_mut::<u8>(rest).write_bytes(0, file_end - rest);
                }
            }
        }
        Ok(())
    }

    /// Copies a segment to memory at its fixed address.
    fn copy_fixed_segment(
        &self,
        process: &Process,
        range: core::ops::Range<usize>,
        protection: u32,
        offset: usize,
        length: usize,
    ) -> Result<(), String> {
        if range.start < FIXED_START || range.end > crate::start::reserved_end() {
            return Err(format!(
                "{} must be at address {:#x}, where this machine has no memory for programs",
                self.name, range.start
            ));
        }
        let owner = NON_PIE_OWNER.load(Ordering::Relaxed);
        if owner != process.id && process::find(owner).is_some() {
            return Err(format!(
                "{} must be where another program is that runs",
                self.name
            ));
        }
        NON_PIE_OWNER.store(process.id, Ordering::Relaxed);
        // SAFETY: `reserve_for_non_pie` has reserved this memory, and this process owns it.
        let memory = unsafe {
            core::slice::from_raw_parts_mut(
                with_exposed_provenance_mut::<u8>(range.start),
                range.len(),
            )
        };
        let (from_file, rest) = memory.split_at_mut(length.min(range.len()));
        self.contents.read(offset, from_file);
        rest.fill(0);
        process.with_address_space(|space| space.map(&range, protection, Backing::Fixed));
        Ok(())
    }
}

fn is_supported_header(header: &Header) -> bool {
    let kind = header.e_type.get(LE);
    header.is_supported()
        && header.e_machine.get(LE) == EM_X86_64
        && (kind == ET_EXEC || kind == ET_DYN)
        && usize::from(header.e_phentsize.get(LE)) == size_of::<Segment>()
}

/// Reads `count` values at `offset`. Returns fewer values if the file ends first.
fn read_array<T: Pod>(contents: &FileContents, offset: usize, count: usize) -> Vec<T> {
    let mut bytes = vec![0; count * size_of::<T>()];
    let length = contents.read(offset, &mut bytes);
    let values = bytes[..length].chunks_exact(size_of::<T>());
    let values = values.filter_map(|bytes| object::pod::from_bytes::<T>(bytes).ok());
    values.map(|(value, _)| *value).collect()
}

/// The lowest load address of a non-PIE executable; the kernel image lies below it.
pub(super) const FIXED_START: usize = 4 << 20;
/// Maximum length of a dynamic linker's path.
const PATH_MAX: usize = 4096;
