//! Compares vector loops compiled for x86-64-v3 in x86-dbt, in QEMU's TCG and on the real
//! processor, in turns, by processor time.
//!
//! `avx2_vs_tcg [SECONDS]`. Needs gcc, qemu-system-x86_64, and a host with x86-64-v3.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use cpu_time::{child_time, thread_time};
use vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};
use x86_dbt::{Cpu, Cpuid, ExitReason, Features, Isolated, Ram, Segment, Vendor};

// The header of the image, as in `kernels/start.S`.
const BASE: u64 = 0x40_0000;
const NUMBER: usize = 64;
const TURNS: usize = 72;
const RESULT: u64 = BASE + 80;
const NATIVE: usize = 88;
const ENTRY: usize = 96;
const TABLES: usize = 104;

const LOOPS: [&str; 3] = ["saxpy", "distance", "filter"];
const ROUNDS: usize = 5;

fn main() {
    let seconds = std::env::args()
        .nth(1)
        .map_or(0.3, |text| text.parse().expect("a number of seconds"));
    let directory = std::env::temp_dir().join(format!("avx2-{}", std::process::id()));
    let image = build(&directory);
    println!(
        "{:<10} {:>10} {:>8} {:>8} {:>14}",
        "loop", "native ns", "ours", "TCG", "TCG to ours"
    );
    for (number, name) in (0..).zip(LOOPS) {
        let [native, ours, tcg] = measure(&image, &directory, number, seconds);
        println!(
            "{name:<10} {:>10.1} {:>8.2} {:>8.2} {:>14.1}",
            native * 1e9,
            ours / native,
            tcg / native,
            tcg / ours
        );
    }
    let _ = std::fs::remove_dir_all(directory);
}

/// Seconds per iteration: native, ours, TCG; medians.
fn measure(image: &[u8], directory: &Path, number: u64, seconds: f64) -> [f64; 3] {
    let mut turns = 64;
    while native(image, number, turns).1 < seconds / 4.0 {
        turns *= 2;
    }
    let mut times: [Vec<f64>; 3] = Default::default();
    for _ in 0..ROUNDS {
        let (expected, native) = native(image, number, turns);
        let (result, ours) = ours(image, number, turns);
        assert_eq!(result, expected, "loop {number}");
        // TCG emulates floating-point instructions in software.
        let fewer = turns / 32;
        let tcg = tcg(image, directory, number, fewer) - tcg(image, directory, number, 0);
        for (all, time) in times.iter_mut().zip([native, ours, tcg * 32.0]) {
            all.push(time / turns as f64);
        }
    }
    times.map(|mut times| {
        times.sort_by(f64::total_cmp);
        times[ROUNDS / 2]
    })
}

fn build(directory: &Path) -> Vec<u8> {
    std::fs::create_dir_all(directory).expect("a directory for the image");
    let sources = Path::new(env!("CARGO_MANIFEST_DIR"));
    let (kernels, image) = (sources.join("kernels"), directory.join("image.bin"));
    let run = |command: &mut Command| assert!(command.status().expect("gcc and ld").success());
    let compile = |source: PathBuf, object: &str| {
        let flags = "-O3 -march=x86-64-v3 -ffast-math -ffreestanding -fno-pie -fno-stack-protector \
                     -fcf-protection=none -fno-asynchronous-unwind-tables -c -o";
        run(Command::new("gcc")
            .args(flags.split_whitespace())
            .arg(directory.join(object))
            .arg(source));
    };
    compile(kernels.join("start.S"), "start.o");
    compile(sources.join("avx2_vs_tcg/loops.c"), "loops.o");
    run(Command::new("ld")
        .args(["--oformat", "binary", "--no-warn-rwx-segments", "-T"])
        .arg(kernels.join("image.ld"))
        .args([directory.join("start.o"), directory.join("loops.o")])
        .arg("-o")
        .arg(&image));
    std::fs::read(&image).expect("the image")
}

fn word(image: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(image[at..at + 8].try_into().expect("eight bytes"))
}

fn with_parameters(image: &[u8], number: u64, turns: u64) -> Vec<u8> {
    let mut bytes = image.to_vec();
    bytes[NUMBER..NUMBER + 8].copy_from_slice(&number.to_le_bytes());
    bytes[TURNS..TURNS + 8].copy_from_slice(&turns.to_le_bytes());
    bytes
}

/// Runs the image in this process. Returns the result, and the time in seconds.
fn native(image: &[u8], number: u64, turns: u64) -> (u64, f64) {
    let len = image.len().next_multiple_of(4096);
    let protection = libc::PROT_READ | libc::PROT_WRITE | libc::PROT_EXEC;
    let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_FIXED_NOREPLACE;
    let at = BASE as *mut libc::c_void;
    // SAFETY: MAP_FIXED_NOREPLACE takes the range only if nothing is there.
    let mapped = unsafe { libc::mmap(at, len, protection, flags, -1, 0) };
    assert_eq!(mapped, at, "the image's address is taken");
    // SAFETY: the mapping is as long as the image, and new.
    unsafe {
        at.cast::<u8>()
            .copy_from_nonoverlapping(image.as_ptr(), image.len())
    };
    let run = word(image, NATIVE) as *const ();
    // SAFETY: the image says that `run` is a C function of two words.
    let run: extern "sysv64" fn(u64, u64) -> u64 = unsafe { std::mem::transmute(run) };
    let before = thread_time();
    let result = run(number, turns);
    let seconds = thread_time() - before;
    // SAFETY: the mapping was made above and nothing points into it any more.
    unsafe { libc::munmap(at, len) };
    (result, seconds)
}

fn ours(image: &[u8], number: u64, turns: u64) -> (u64, f64) {
    let memory = GuestMemoryMmap::<()>::from_ranges(&[(GuestAddress(0), 64 << 20)]).expect("RAM");
    let bytes = with_parameters(image, number, turns);
    memory
        .write_slice(&bytes, GuestAddress(BASE))
        .expect("inside RAM");
    let cpuid = Cpuid::new(Vendor::Amd, Features::DEFAULT, 1_000_000_000);
    let cpuid = cpuid
        .with_x86_64_v3()
        .unwrap_or_else(|lacks| panic!("{lacks}"));
    let ram = Ram::new(memory.clone())
        .expect("RAM of whole pages")
        .with_reported_writes();
    let mut cpu = Cpu::new(cpuid, ram).expect("executable memory");
    let mut state = cpu.state();
    (state.cr0, state.cr3, state.cr4) = (0x8000_0033, word(image, TABLES), 0x620);
    state.efer = 0x500;
    state.segments = [Segment::flat(0x10, 0xc000); 6];
    state.segments[1] = Segment::flat(0x08, 0xa008);
    state.registers.rip = word(image, ENTRY);
    cpu.set_state(&state);
    let before = thread_time();
    let exit = cpu.resume(&mut Isolated, u64::MAX);
    let seconds = thread_time() - before;
    assert_eq!(exit, ExitReason::Halt, "{cpu:?}");
    (
        memory.read_obj(GuestAddress(RESULT)).expect("inside RAM"),
        seconds,
    )
}

/// The time of QEMU in seconds, including start and end.
fn tcg(image: &[u8], directory: &Path, number: u64, turns: u64) -> f64 {
    let path = directory.join("parameters.bin");
    std::fs::write(&path, with_parameters(image, number, turns)).expect("the image");
    let mut command = Command::new("qemu-system-x86_64");
    command.args("-accel tcg -cpu max -m 64 -nographic -no-reboot -nodefaults".split_whitespace());
    command.args(["-device", "isa-debug-exit,iobase=0xf4,iosize=1", "-kernel"]);
    command.arg(path).stdin(Stdio::null()).stdout(Stdio::null());
    // The guest writes 0 to isa-debug-exit, which makes QEMU exit with 1.
    child_time(&mut command, 1)
}
