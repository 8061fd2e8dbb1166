//! A Debian guest that waits for a network frame.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::fmt;
use std::rc::Rc;
use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD as BASE64;
use checked_unpack::Compression;
use linux_guests::initramfs::{Addressing, RamDisk};
use linux_guests::{Flavour, Net, debian};
use machine::Machine;
use machine::devices::{Section, StateError};
use machine::network::Wire;
use machine::snapshot::Checkpoint;
use race_finder::{Detectors, Finding, Kernel, RunOutcome, Symbols};

use crate::fault;

/// A fuzzing target: a guest that is rolled back to the same checkpoint for each frame.
pub struct Target {
    pub(crate) machine: Machine,
    ready: Checkpoint,
    wire: Injector,
    kernel: Arc<Kernel>,
    detectors: Detectors,
}

impl fmt::Debug for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Target").finish_non_exhaustive()
    }
}

/// A network backend that delivers only the frame under test.
#[derive(Clone, Default)]
struct Injector(Rc<RefCell<Option<Vec<u8>>>>);

impl Wire for Injector {
    fn send(&mut self, _: &[u8], _: u64) {}

    fn advance(&mut self, _: u64, frames: &mut VecDeque<Vec<u8>>) {
        frames.extend(self.0.take());
    }

    fn next_deadline(&self) -> Option<u64> {
        self.0.borrow().is_some().then_some(0)
    }

    fn save(&self) -> Result<Section, StateError> {
        Ok(Section::new(1, &()))
    }

    /// Restores nothing, because the frame under test must survive the rollback.
    fn restore(&mut self, _: &Section) -> Result<(), StateError> {
        Ok(())
    }
}

impl Target {
    /// Boots Debian until it waits for frames. `will_plant` tells whether a bug will be
    /// [planted](crate::plant).
    ///
    /// # Errors
    ///
    /// If Debian's kernel is not available, or does not provide enough information about itself.
    pub fn boot(will_plant: bool) -> Result<Self> {
        let files = debian::obtain(Flavour::Cloud, Some(Net::Virtio))?;
        let busybox = std::fs::read(&files.busybox).context("busybox")?;
        let initrd = RamDisk::new(&busybox, Addressing::Manual)
            .with_commands(Some(COMMANDS))
            .with_network(&files.modules)
            .build()?;
        let wire = Injector::default();
        let mut machine = Machine::builder(linux_guests::kernel::read(&files.kernel)?)
            .initrd(initrd)
            .command_line("console=ttyS0 quiet panic=-1 cryptomgr.notests")
            .network_to(wire.clone())
            .build()?;
        machine.run_until("ready for frames")?;
        let console = machine.console();
        let symbols = console
            .lines()
            .find_map(|line| line.strip_suffix(SYMBOLS_END));
        let symbols = symbols.context("the guest did not print its symbols")?;
        let mut symbols = unpack(symbols.trim()).context("the guest's symbols")?;
        if will_plant {
            let last = Symbols::parse(&symbols).last_function(DRIVER);
            let last = last.with_context(|| format!("the guest has no module {DRIVER}"))?;
            let patch_address = (last | 0xfff) + 1 - fault::PATCH_SIZE as u64;
            symbols += &format!("\n{patch_address:x} t {} [{DRIVER}]\n", fault::NAME);
        }
        let kernel = Kernel::in_machine(&symbols, &mut machine)?;
        ensure!(
            kernel.watches_memory(),
            "this kernel does not describe its types"
        );
        let kernel = Arc::new(kernel.watching([DRIVER]));
        // Run the guest until it is idle.
        for _ in 0..10 {
            machine.run_awake(LIMIT);
        }
        machine.processor().profile_mut().set_coverage(true);
        let detectors = Detectors::new(Arc::clone(&kernel), &mut machine);
        let ready = machine.checkpoint()?;
        Ok(Self {
            machine,
            ready,
            wire,
            kernel,
            detectors,
        })
    }

    /// Takes a new checkpoint, from which all later runs start.
    pub(crate) fn replace_checkpoint(&mut self) -> Result<()> {
        self.machine.forget(&self.ready);
        // Recreate the detectors, because the injected code may contain new calls to the allocator.
        self.detectors = Detectors::new(Arc::clone(&self.kernel), &mut self.machine);
        self.ready = self.machine.checkpoint()?;
        Ok(())
    }

    /// Restores the state, and runs the guest with a frame until it sleeps again or a detector
    /// reports an error.
    ///
    /// # Errors
    ///
    /// If the guest stops running.
    pub fn receive(&mut self, frame: &[u8]) -> Result<Option<Box<Finding>>> {
        self.wire.0.replace(Some(frame.to_vec()));
        self.machine.go_back(&self.ready)?;
        self.machine.processor().profile_mut().clear_edges();
        self.detectors.reset(&mut self.machine);
        match self.detectors.run_awake(&mut self.machine, LIMIT) {
            RunOutcome::Found(finding) => Ok(Some(finding)),
            RunOutcome::Ended(stop) => bail!("the guest ended: {stop:?}"),
            _ => Ok(None),
        }
    }

    /// Returns the edge coverage of the latest frame: a hit count for each pair of basic blocks, as
    /// in AFL.
    pub fn edges(&mut self) -> &[u8; 1 << 16] {
        self.machine.processor().profile().edges()
    }

    /// Returns the first 16 bytes of each newly executed basic block, concatenated.
    #[must_use]
    pub fn new_code(&mut self) -> Vec<u8> {
        let processor = self.machine.processor();
        let mut all = Vec::new();
        for address in processor.profile_mut().take_new_code() {
            let mut code = [0; 16];
            let length = processor.read_linear(address, &mut code);
            all.extend_from_slice(&code[..length]);
        }
        all
    }

    /// The address of a kernel function.
    pub(crate) fn function_address(&self, name: &str) -> Result<u64> {
        let address = self.kernel.symbols().address(name);
        address.with_context(|| format!("this kernel has no function called {name}"))
    }

    /// Describes an error in words.
    #[must_use]
    pub fn describe(&self, finding: &Finding) -> String {
        finding.describe(&self.kernel, &|_, _| None)
    }
}

/// Decodes the output of `gzip | base64`.
fn unpack(text: &str) -> Result<String> {
    let packed = BASE64.decode(text)?;
    let bytes = Compression::Gzip
        .reader(&packed[..])?
        .into_bytes(256 << 20)?;
    Ok(String::from_utf8(bytes)?)
}

/// The module under test, whose memory is watched.
const DRIVER: &str = "virtio_net";
/// Prints the kernel's functions, and the addresses of its memory and type information. The output
/// is compressed and on one line, because a serial line is slow.
const COMMANDS: &str = "grep -E ' [tTwW] |_base$|_BTF$' /proc/kallsyms | gzip | base64 -w 0
echo ' are all functions'; echo ready for frames; sleep 1000000";
const SYMBOLS_END: &str = " are all functions";
/// Maximum number of instructions per frame.
const LIMIT: u64 = 2_000_000;
