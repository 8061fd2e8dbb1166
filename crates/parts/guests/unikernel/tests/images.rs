//! Runs small images on the `dbt` engine, including ones that fault.

use std::time::Duration;

use example_unikernels::image::Image;
use example_unikernels::{allocators, graph, systems};
use machine::devices::disk_image::{Access, DiskImage};
use machine::devices::{VirtioDisk, VirtioSlot};
use machine::{Machine, MachineBuilder};
use shfs::{HostFile, Store};

fn machine(image: &Image, command_line: &str) -> Machine {
    builder(image, command_line).build().unwrap()
}

fn builder(image: &Image, command_line: &str) -> MachineBuilder {
    let builder = Machine::builder(image.kernel().unwrap());
    let builder = builder.command_line(command_line).memory(8 << 20);
    builder.time_limit(Duration::from_secs(60))
}

fn assert_prints_hello(image: &Image) {
    let mut machine = machine(image, "");
    machine.run_to_end().unwrap();
    assert_eq!(machine.console(), "hello from a unikernel\r\n");
    assert_eq!(machine.exit_code(), Some(0));
}

#[test]
fn hello_image_prints_and_exits() {
    assert_prints_hello(&Image::build("hello").unwrap());
}

#[test]
#[ignore = "long test"]
fn long_lto_images_stay_within_size_limits() {
    let [hello, kv] = ["hello", "kv"].map(|name| Image::build_with_lto(name).unwrap());
    let size = |image: &Image| image.kernel().unwrap().bytes.len();
    assert!(size(&hello) <= 25_000, "{} bytes", size(&hello));
    assert!(size(&kv) < 400_000, "{} bytes", size(&kv));
    assert_prints_hello(&hello);
}

#[test]
fn faults_and_panics_report_location() {
    let image = Image::build("faults").unwrap();
    for (command, code, words) in [
        ("return", 7, "told to: return"),
        ("fail", 1, "Error: \"no luck\""),
        (
            "panic",
            101,
            "panicked at faults/src/main.rs:17:20:\r\non purpose",
        ),
        (
            "index",
            101,
            "index out of bounds: the len is 3 but the index is 3",
        ),
        ("null", 139, "address 0x8, a null pointer"),
        ("stack", 139, "the stack is full"),
        ("instruction", 139, "invalid instruction (vector 6) at 0x"),
        ("", 0, "nothing to do"),
    ] {
        let mut machine = machine(&image, command);
        machine.run_to_end().unwrap();
        let console = machine.console();
        assert!(console.contains(words), "{command}: {console}");
        assert_eq!(machine.exit_code(), Some(code), "{command}: {console}");
    }
}

#[test]
fn memcpy_memset_memcmp_match_bytewise_versions() {
    let image = Image::build("memory").unwrap();
    let mut machine = machine(&image, "");
    machine.run_to_end().unwrap();
    assert_eq!(machine.console(), "2756 as byte by byte\r\n");
}

#[test]
fn pools_and_buddy_allocators_can_allocate_most_of_memory() {
    let image = Image::build("allocators").unwrap();
    for (name, least) in [("pools", 3_500_000), ("buddy", 3_500_000)] {
        let outcome = allocators::outcome(&image, name).unwrap();
        assert_eq!(outcome.changes, 200_000, "{name}");
        assert!(outcome.used > least, "{name}: {outcome:?}");
    }
    let bump = allocators::outcome(&image, "bump").unwrap();
    assert!(bump.changes < 200_000, "{bump:?}");
}

/// A stack overflow must fault, or the thread would overwrite other allocations.
#[test]
fn thread_stack_overflow_faults() {
    let image = Image::build("threads").unwrap();
    let mut machine = machine(&image, "overflow");
    machine.run_to_end().unwrap();
    let console = machine.console();
    assert!(console.contains("a thread's stack is full"), "{console}");
    assert_eq!(machine.exit_code(), Some(139), "{console}");
}

#[test]
fn threads_image_prints_expected_lock_timer_and_heap_results() {
    let image = Image::build("threads").unwrap();
    let mut machine = machine(&image, "");
    machine.run_to_end().unwrap();
    assert_eq!(
        machine.console().replace('\r', ""),
        "threads: 190, words: 1000, Some(140)\nwoken: [10, 20, 30] after 30 ms\nlargest: 1960001\n"
    );
}

#[test]
fn busy_threads_are_preempted() {
    let image = Image::build("preemptive").unwrap();
    let mut machine = machine(&image, "");
    machine.run_to_end().unwrap();
    assert_eq!(machine.console(), "100000\r\n200000\r\n300000\r\n");
}

#[test]
fn no_wake_up_is_lost() {
    let image = Image::build("preemptive").unwrap();
    for (case, console) in [
        ("wake-before-park", "woken\r\n"),
        ("spurious-wake", "locked 2 times\r\n"),
    ] {
        let mut machine = machine(&image, case);
        machine.run_to_end().unwrap();
        assert_eq!(machine.console(), console);
    }
}

#[test]
fn tcp_works_over_the_virtio_adapter() {
    let image = Image::build("echo").unwrap();
    for addressing in ["", "ip=10.0.2.15/24 gateway=10.0.2.2"] {
        let mut machine = builder(&image, addressing).network().build().unwrap();
        machine.run_to_end().unwrap();
        assert_eq!(
            machine.console().replace('\r', ""),
            "from 10.0.2.15\nto 10.0.2.2:7\n100000 bytes came back, the same\n\
             port 81: the connection was refused\n"
        );
    }
    let mut machine = machine(&image, "");
    machine.run_until("no such virtio device").unwrap_err();
    assert_eq!(machine.exit_code(), Some(1));
}

#[test]
fn files_are_read_from_a_virtio_disk() {
    let image = Image::build("files").unwrap();
    let disk = tempfile::NamedTempFile::new().unwrap();
    disk.as_file().set_len(1 << 20).unwrap();
    let device = HostFile::new(disk.reopen().unwrap()).unwrap();
    let mut store = Store::make(device, 4, [7; 16]).unwrap();
    store.put("short", b"a word\n").unwrap();
    let long = "line\n".repeat(2_000);
    store.put("folder/long", long.as_bytes()).unwrap();

    let run = |command_line| {
        let image_file = DiskImage::open(disk.path(), Access::Read).unwrap();
        let builder = builder(&image, command_line).device(|board, ram| {
            board.plug(|socket| VirtioSlot::new(VirtioDisk::new(image_file), ram, socket))
        });
        let mut machine = builder.build().unwrap();
        machine.run_to_end().unwrap();
        (machine.exit_code(), machine.console().replace('\r', ""))
    };
    assert_eq!(
        run("short folder/long short"),
        (Some(0), format!("a word\n{long}a word\n"))
    );
    assert_eq!(
        run("short no"),
        (Some(1), "a word\nfiles: no file no\n".to_owned())
    );
}

/// An image links only the modules that it enables and uses.
#[test]
#[ignore = "long test"]
fn long_images_link_only_the_modules_that_they_enable() {
    const MODULES: [&str; 7] = [
        "alloc::",
        "unikernel::heap",
        "unikernel::scheduler",
        "smoltcp::",
        "unikernel::virtio::network",
        "unikernel::virtio::block",
        "shfs::",
    ];
    for (name, modules) in [
        ("hello", &[][..]),
        ("threads", &MODULES[..3]),
        (
            "files",
            &[
                "alloc::",
                "unikernel::heap",
                "unikernel::virtio::block",
                "shfs::",
            ],
        ),
        // `kv` does not enable the disk driver, so it links only the first five modules.
        ("kv", &MODULES[..5]),
        ("web", &MODULES[..]),
    ] {
        let symbols = Image::build_with_lto(name).unwrap().symbols().unwrap();
        let has = |module: &str| symbols.iter().any(|symbol| symbol.name.contains(module));
        let found: Vec<_> = MODULES.into_iter().filter(|module| has(module)).collect();
        assert_eq!(found, modules, "{name}");
    }
    let named = systems::left_out().unwrap();
    assert!(
        named.ends_with("left out of kv: disk driver, file system\n"),
        "{named}"
    );
}

/// With the application's policy, each pass pages in exactly the non-resident pages.
#[test]
fn application_paging_policy_beats_lru() {
    let walks = graph::walks(64, 16).unwrap();
    // The first walk scans the pages sequentially and repeatedly, so LRU faults on every page in
    // every pass.
    assert_eq!((walks[0].usual, walks[0].own), (8 * 64, 64 + 7 * (64 - 15)));
    assert!(walks[1].own < walks[1].usual, "{walks:?}");
}

#[test]
fn mapping_zero_pages_of_paged_memory_succeeds() {
    let image = Image::build("paged").unwrap();
    let mut machine = machine(&image, "empty");
    machine.run_to_end().unwrap();
    assert_eq!(machine.console(), "0 bytes\r\n");
}

#[test]
fn disk_reads_and_writes_paged_memory() {
    let image = Image::build("paged").unwrap();
    let disk = tempfile::NamedTempFile::new().unwrap();
    let mut bytes: Vec<u8> = (0..251).cycle().take(1 << 20).collect();
    std::fs::write(disk.path(), &bytes).unwrap();
    let image_file = DiskImage::open(disk.path(), Access::Write).unwrap();
    let builder = builder(&image, "disk").device(|board, ram| {
        board.plug(|socket| VirtioSlot::new(VirtioDisk::new(image_file), ram, socket))
    });
    let mut machine = builder.build().unwrap();
    machine.run_to_end().unwrap();
    assert_eq!(machine.exit_code(), Some(0), "{}", machine.console());
    bytes.copy_within(512..71 * 512, 100 * 512);
    for byte in &mut bytes[100 * 512..170 * 512] {
        *byte = !*byte;
    }
    assert!(
        std::fs::read(disk.path()).unwrap() == bytes,
        "the disk differs"
    );
}
