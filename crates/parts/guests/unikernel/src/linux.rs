//! Runs unmodified Linux programs without a Linux kernel. System calls are handled in the program's
//! own address space, at the same privilege level.
//!
//! ```ignore
//! #![no_std]
//! #![no_main]
//!
//! use unikernel::heap::Pools;
//!
//! #[global_allocator]
//! static HEAP: Pools = Pools::new();
//!
//! unikernel::image!(main);
//!
//! fn main() -> unikernel::ExitCode {
//!     unikernel::linux::run(&HEAP)
//! }
//! ```
//!
//! The program is loaded from the initramfs. Its path and arguments follow `--` on the kernel
//! command line, the way Linux passes arguments to init. Put double quotes around arguments that
//! contain spaces. Inside quotes, `\n`, `\"` and `\\` are escape sequences. The options before `--`
//! configure the unikernel itself:
//!
//! | option | |
//! |---|---|
//! | `ip=10.0.2.15/24 gateway=10.0.2.2` | the machine's address, instead of DHCP |
//! | `stdin=FILE` | the program's standard input; empty by default |
//! | `unikernel.time=NS` | nanoseconds since 1970 when the TSC was zero |
//! | `share=TAG:DIR` | mounts the virtio-9p share with this tag at `DIR` |
//! | `folder=DIR` | the working directory; `/` by default |
//! | `NAME=VALUE`, any other | an environment variable, besides `HOME`, `TERM` and `PATH` |
//!
//! Without `unikernel.time`, the time is read from the RTC, which has a resolution of one second.

mod actions;
mod alarm;
mod archive;
mod areas;
mod clock;
mod clone;
mod cmdline;
mod contents;
mod control;
mod descriptors;
mod dispatch;
mod elf;
mod entry;
mod epoll;
mod execute;
mod exit;
mod files;
mod flock;
mod frames;
mod futex;
mod generation;
mod hardware;
mod initial_stack;
mod locks;
mod open;
mod pages;
mod pipe;
mod poll;
mod process;
mod random;
mod regular;
mod rootfs;
mod share;
mod signal;
mod socket;
mod space;
mod system;
mod task;
mod tcp;
mod time;
mod timers;
mod transfer;
mod tree;
mod unsupported;
mod user;
mod vdso;
mod wait_queue;

pub(crate) use alarm::handle_timer_interrupt;

use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use linux_raw_sys::general::{O_RDWR, S_IFMT, S_IFREG};
use syscalls::Errno;

use crate::heap::Pools;
use crate::{ExitCode, command_line, start};
use archive::Entries;
use entry::Registers;
use open::OpenFile;
use process::Process;
use regular::OpenDevice;
use task::Task;
use tree::{Device, Kind, Node};

/// The result of a system call.
type Result<T = usize> = core::result::Result<T, Errno>;

/// Runs the program named on the command line until it ends, and returns its exit code. If there is
/// no such program, returns 127 as a shell does.
///
/// `heap` must be the image's global allocator. Nothing may have been allocated yet, because
/// non-PIE programs must be loaded at a fixed address.
pub fn run(heap: &'static Pools) -> ExitCode {
    match prepare_init_process(heap) {
        Ok((task, registers)) => clone::start(&task, &registers),
        Err(reason) => {
            println!("unikernel: {reason}");
            ExitCode::from(127)
        }
    }
}

fn prepare_init_process(
    heap: &'static Pools,
) -> core::result::Result<(Arc<Task>, Registers), String> {
    let archive = start::initramfs();
    let programs = Entries(archive).filter(|entry| entry.mode & S_IFMT == S_IFREG);
    let end = elf::max_non_pie_end_address(programs.map(|entry| entry.data));
    // Reserve the memory before the first allocation, at which the heap takes all free memory.
    start::reserve_for_non_pie(end);

    let words = cmdline::split_arguments(command_line());
    let separator = words.iter().position(|word| word == b"--");
    let Some((options, [_, arguments @ ..])) = separator.map(|at| words.split_at(at)) else {
        return Err("no program: the command line needs `-- PROGRAM ARGUMENTS`".into());
    };
    // Strip the device options that QEMU's `microvm` appends to the command line.
    let is_device = |word: &&Vec<u8>| word.starts_with(b"virtio_mmio.device=");
    let devices = arguments.iter().rev().take_while(is_device).count();
    let arguments = &arguments[..arguments.len() - devices];
    let [path, ..] = arguments else {
        return Err("no program after `--`".into());
    };
    if archive.is_empty() {
        return Err("no files: the machine needs an initial RAM disk with the program".into());
    }
    frames::init(heap);
    clock::init();
    let failed = |what: &str| {
        let what = String::from(what);
        move |error: Errno| format!("{what}: {error}")
    };
    tree::unpack(archive).map_err(failed("the initial RAM disk cannot be unpacked"))?;
    rootfs::populate(path).map_err(failed("files of the system"))?;
    generation::init();
    random::init(&take_seed());

    let number = task::allocate_id();
    let process = Process::new_init(number).map_err(failed("no memory for a process"))?;
    // Start with the default environment that Linux passes to `init`.
    let mut environment: Vec<_> = ENVIRONMENT.map(<[u8]>::to_vec).into();
    let mut input = None;
    for option in options {
        let (name, value) = match option.iter().position(|&byte| byte == b'=') {
            Some(at) => (&option[..at], &option[at + 1..]),
            None => (&option[..], &b""[..]),
        };
        match name {
            // These options configure the network or describe the VMM's devices, so keep them out
            // of the environment.
            b"ip" | b"gateway" | b"virtio_mmio.device" | b"pci" => {}
            b"stdin" => input = Some(value),
            b"unikernel.time" => {
                let text = core::str::from_utf8(value).ok();
                let ns = text.and_then(|text| text.parse().ok());
                clock::set_boot_time(ns.ok_or("unikernel.time= is no number of nanoseconds")?);
            }
            b"share" => {
                let name = String::from_utf8_lossy(value);
                let separator = value.iter().position(|&byte| byte == b':');
                let (tag, mount_point) = value.split_at(separator.unwrap_or(0));
                let mounted = tree::mount(tag, mount_point.get(1..).unwrap_or_default());
                mounted.map_err(failed(&name))?;
            }
            b"folder" => {
                let name = String::from_utf8_lossy(value);
                files::set_cwd(&process, value).map_err(failed(&name))?;
            }
            _ if option.contains(&b'=') => {
                environment.retain(|known| !known.starts_with(&option[..=name.len()]));
                environment.push(option.clone());
            }
            _ => {}
        }
    }
    open_stdio(&process, input)?;
    entry::install(dispatch::call, dispatch::fault);
    let task = Task::new(number, process).register();
    // Switch to the process's address space before loading the program.
    task.attach_to_current_thread();
    let process = &task.process;
    let program = elf::load(process, path)?;
    let registers = initial_stack::build(process, &program, path, arguments, &environment);
    let registers = registers.map_err(failed("no memory for the program's stack"))?;
    Ok((task, registers))
}

/// Opens standard input, output and error as descriptors 0, 1 and 2.
fn open_stdio(process: &Process, input: Option<&[u8]>) -> core::result::Result<(), String> {
    let device = |device| {
        let node = Node::new(Kind::Device(device), 0o666);
        OpenFile::new(OpenDevice { device, node }, O_RDWR)
    };
    let input = match input {
        None => device(Device::Null),
        Some(path) => {
            let found = tree::resolve_path(b"/", path, true).ok();
            let node = found.and_then(|resolved| resolved.node);
            let name = String::from_utf8_lossy(path);
            let node = node.ok_or_else(|| format!("{name}, the program's input, is not there"))?;
            OpenFile::new(regular::RegularFile::new(node, path.to_vec(), 0), 0)
        }
    };
    for open in [input, device(Device::Console), device(Device::Console)] {
        process
            .files
            .add(open, 0)
            .map_err(|error| format!("standard files: {error}"))?;
    }
    Ok(())
}

/// Reads the RNG seed from the initramfs, and removes it so that programs cannot read it.
fn take_seed() -> Vec<u8> {
    let Ok(resolved) = tree::resolve_path(b"/", SEED, true) else {
        return Vec::new();
    };
    let mut seed = Vec::new();
    if let Some(Kind::File(contents)) = resolved.node.as_deref().map(|node| &node.kind) {
        seed.resize(contents.size().min(4096), 0);
        contents.read(0, &mut seed);
        resolved.directory.remove(&resolved.name);
    }
    seed
}

const SEED: &[u8] = b"/.seed";
const ENVIRONMENT: [&[u8]; 3] = [
    b"HOME=/",
    b"TERM=linux",
    b"PATH=/usr/sbin:/usr/bin:/sbin:/bin",
];
