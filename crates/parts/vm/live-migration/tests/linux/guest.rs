//! A guest that is a thread: it writes pages, and knows the expected contents of each.

use std::fs::File;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread::JoinHandle;

use live_migration::linux::vm_memory::{
    Bytes, FileOffset, GuestAddress, GuestMemoryBackend, GuestMemoryMmap, GuestMemoryRegion,
};
use live_migration::linux::{DestinationVmm, GuestRam, SourceVmm, WriteLog};
use live_migration::{PageSet, Section};
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::mm::{Advice, madvise};

pub(crate) const PAGES: u64 = 2000;

/// Two regions with a hole between them; a third of the pages is never written.
pub(crate) fn memory() -> GuestMemoryMmap {
    let regions = [
        (GuestAddress(0), 0x64_0000),
        (GuestAddress(0x4000_0000), 0x19_0000),
    ];
    GuestMemoryMmap::from_ranges(&regions).unwrap()
}

/// Creates guest memory with huge pages if available, so that a write also populates neighbouring
/// pages.
#[expect(unsafe_code, reason = "advice about mappings has no safe interface")]
pub(crate) fn huge_memory() -> GuestMemoryMmap {
    let memory = memory();
    for region in memory.iter() {
        let length = usize::try_from(region.len()).unwrap();
        // SAFETY: the mapping has this length, and the advice does not change its contents.
        let advised = unsafe { madvise(region.as_ptr().cast(), length, Advice::LinuxHugepage) };
        if let Err(error) = advised {
            test_support::skip("huge-pages", error);
        }
    }
    memory
}

/// Creates guest memory backed by a memfd, which other processes could map.
pub(crate) fn shared_memory() -> GuestMemoryMmap {
    let file = |length| {
        let file = File::from(memfd_create("guest", MemfdFlags::CLOEXEC).unwrap());
        file.set_len(length).unwrap();
        Some(FileOffset::new(file, 0))
    };
    let regions = memory();
    let regions = regions.iter().map(|region| {
        let length = region.len();
        (
            region.start_addr(),
            usize::try_from(length).unwrap(),
            file(length),
        )
    });
    GuestMemoryMmap::from_ranges_with_files(regions).unwrap()
}

fn address(page: u64) -> GuestAddress {
    let low = 0x64_0000 / 4096;
    GuestAddress(if page < low {
        page * 4096
    } else {
        0x4000_0000 + (page - low) * 4096
    })
}

/// The simulated vCPU: its RNG state, and its last write to each page.
#[derive(Clone)]
struct Processor {
    random: u64,
    versions: Vec<u64>,
}

impl Processor {
    /// Checks a page, and writes to three places in it.
    fn step(&mut self, memory: &GuestMemoryMmap) {
        seeded_rng::xorshift64(&mut self.random);
        // Direct many writes to a small set of hot pages.
        let limit = if self.random.is_multiple_of(16) {
            PAGES * 2 / 3
        } else {
            50
        };
        let page = (self.random >> 20) % limit;
        self.assert_page_contents(memory, page);
        let index = usize::try_from(page).unwrap();
        self.versions[index] += 1;
        for offset in [0, 2048, 4088] {
            let place = GuestAddress(address(page).0 + offset);
            memory
                .write_obj(self.versions[index] ^ page << 32, place)
                .unwrap();
        }
    }

    fn assert_page_contents(&self, memory: &GuestMemoryMmap, page: u64) {
        let (found, expected) = self.sample_page(memory, page);
        assert_eq!(found, [expected; 3], "page {page}");
    }

    /// Returns the words at three offsets in the page, and the value that each of them should have.
    fn sample_page(&self, memory: &GuestMemoryMmap, page: u64) -> ([u64; 3], u64) {
        let version = self.versions[usize::try_from(page).unwrap()];
        let expected = if version == 0 {
            0
        } else {
            version ^ page << 32
        };
        let place = |offset| GuestAddress(address(page).0 + offset);
        let found = [0, 2048, 4088].map(|offset| memory.read_obj(place(offset)).unwrap());
        (found, expected)
    }

    fn save(&self) -> Vec<u8> {
        let words = std::iter::once(&self.random).chain(&self.versions);
        words.flat_map(|word| word.to_le_bytes()).collect()
    }

    fn load(bytes: &[u8]) -> Self {
        let words = bytes.as_chunks::<8>().0.iter();
        let mut words = words.map(|word| u64::from_le_bytes(*word));
        Self {
            random: words.next().unwrap(),
            versions: words.collect(),
        }
    }
}

pub(crate) struct Guest {
    memory: GuestMemoryMmap,
    processor: Option<Processor>,
    thread: Option<JoinHandle<Processor>>,
    stop: Arc<AtomicBool>,
}

impl Guest {
    pub(crate) fn start(memory: &GuestMemoryMmap) -> Self {
        let mut processor = Processor {
            random: 88,
            versions: vec![0; usize::try_from(PAGES).unwrap()],
        };
        for page in 0..PAGES {
            memory.write_slice(&[0; 4096], address(page)).unwrap();
        }
        for _ in 0..5000 {
            processor.step(memory);
        }
        Self::start_with_processor(memory, processor)
    }

    fn start_with_processor(memory: &GuestMemoryMmap, processor: Processor) -> Self {
        let mut guest = Self {
            memory: memory.clone(),
            processor: Some(processor),
            thread: None,
            stop: Arc::default(),
        };
        guest.resume();
        guest
    }

    fn resume(&mut self) {
        self.stop.store(false, Ordering::Relaxed);
        let (memory, stop) = (self.memory.clone(), Arc::clone(&self.stop));
        let mut processor = self.processor.take().unwrap();
        self.thread = Some(std::thread::spawn(move || {
            while !stop.load(Ordering::Relaxed) {
                (0..16).for_each(|_| processor.step(&memory));
                std::thread::yield_now();
            }
            processor
        }));
    }

    fn pause(&mut self) -> &Processor {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            self.processor = Some(thread.join().unwrap());
        }
        self.processor.as_ref().unwrap()
    }

    /// Stops the guest, and checks all its memory.
    pub(crate) fn check(&mut self) {
        let processor = self.pause().clone();
        (0..PAGES).for_each(|page| processor.assert_page_contents(&self.memory, page));
    }
}

/// The VMM at the source.
pub(crate) struct Source {
    ram: GuestRam,
    log: Option<WriteLog>,
    guest: Guest,
    pauses: u32,
}

impl Source {
    pub(crate) fn new(ram: &GuestRam, guest: Guest) -> Self {
        Self {
            ram: ram.clone(),
            log: None,
            guest,
            pauses: 0,
        }
    }

    pub(crate) fn paused_once(&self) -> bool {
        self.pauses > 0
    }

    pub(crate) fn stop(self) -> Guest {
        self.guest
    }
}

impl SourceVmm for Source {
    fn track_dirty(&mut self) -> io::Result<()> {
        self.log = Some(WriteLog::start(&self.ram)?);
        Ok(())
    }

    fn read_dirty(&mut self) -> io::Result<PageSet> {
        self.log.as_mut().unwrap().take()
    }

    fn pause(&mut self) -> io::Result<Vec<Section>> {
        self.pauses += 1;
        let bytes = self.guest.pause().save();
        Ok(vec![Section {
            name: "cpu0".into(),
            version: 1,
            bytes,
        }])
    }

    fn ahead(&mut self) -> Vec<Section> {
        hint()
    }

    fn resume(&mut self) {
        self.guest.resume();
    }
}

/// Preparation data for the destination, long enough to need several messages.
pub(crate) fn hint() -> Vec<Section> {
    vec![Section {
        name: "hint".into(),
        version: 1,
        bytes: vec![3; 3 << 20],
    }]
}

/// The VMM at the destination.
pub(crate) struct DestinationHost {
    memory: GuestMemoryMmap,
    pub(crate) prepared: OnceLock<Vec<Section>>,
    loaded: Mutex<Option<Processor>>,
    guest: Mutex<Option<Guest>>,
}

impl DestinationHost {
    pub(crate) fn new(memory: &GuestMemoryMmap) -> Self {
        Self {
            memory: memory.clone(),
            prepared: OnceLock::new(),
            loaded: Mutex::default(),
            guest: Mutex::default(),
        }
    }

    pub(crate) fn take(&self) -> Guest {
        self.guest.lock().unwrap().take().unwrap()
    }
}

impl DestinationVmm for DestinationHost {
    fn prepare(&self, ahead: Vec<Section>) {
        // The preparation data is sent again after a lost connection.
        self.prepared.get_or_init(|| ahead);
    }

    fn load(&self, state: Vec<Section>) -> bool {
        assert_eq!((&*state[0].name, state.len()), ("cpu0", 1));
        let processor = Processor::load(&state[0].bytes);
        // Simulates a device that reads guest memory while it is loaded. The memory may change if
        // the connection is lost meanwhile.
        let (found, expected) = processor.sample_page(&self.memory, 17);
        *self.loaded.lock().unwrap() = Some(processor);
        found == [expected; 3]
    }

    fn run(&self) {
        let processor = self.loaded.lock().unwrap().take().unwrap();
        *self.guest.lock().unwrap() = Some(Guest::start_with_processor(&self.memory, processor));
    }
}
