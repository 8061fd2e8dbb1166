//! The remapping unit: its registers and commands.

use std::collections::VecDeque;
use std::ops::RangeInclusive;

use vm_memory::GuestMemory;

use crate::capabilities::Capabilities;
use crate::capabilities::Features;
use crate::context_cache::ContextCache;
use crate::event::{EVENTS_MAX, Event, Message, Scope};
use crate::fault::Fault;
use crate::fault_log::{FaultLog, RecordOutcome};
use crate::ids::u32_at;
use crate::interrupt_cache::InterruptCache;
use crate::iotlb::{Iotlb, IotlbCounters};
use crate::register_file::{CCMD_HIGH, IOTLB_HIGH, RegisterFile};
use crate::registers::*;
use crate::requesters::Requesters;
use crate::requesters::in_flight::EVERYTHING;
use crate::route::ALL_ROUTES;

/// IOMMU statistics, counted since the unit was created or reset.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Counters {
    /// Register reads.
    pub reads: u64,
    /// Register writes.
    pub writes: u64,
    /// Register accesses with an invalid size, alignment or offset. Such reads return zero, and
    /// such writes are ignored.
    pub bad_accesses: u64,
    /// Translations that hit the context cache but were not served by the IOTLB.
    pub context_hits: u64,
    /// Translations that had to read root, context and PASID tables.
    pub context_misses: u64,
    /// Walks of paging structures.
    pub walks: u64,
    /// Faults recorded.
    pub faults_recorded: u64,
    /// Faults that were not recorded. This happens if fault processing is disabled (FPD), if the
    /// same requester already has a pending fault, or if no register is free.
    pub faults_unrecorded: u64,
    /// Descriptors processed in the invalidation queue.
    pub descriptors: u64,
    /// Invalidations requested through the CCMD and IOTLB registers.
    pub register_invalidations: u64,
    /// Interrupts remapped, including posted ones.
    pub interrupts_remapped: u64,
    /// Interrupts posted.
    pub interrupts_posted: u64,
    /// Interrupts blocked.
    pub interrupts_blocked: u64,
    /// Interrupt entries found in the cache.
    pub interrupt_entry_hits: u64,
    /// Page requests added to the queue.
    pub page_requests: u64,
    /// MSIs sent by the IOMMU itself.
    pub messages: u64,
}

/// A DMA-remapping unit.
///
/// The unit's registers occupy [`LENGTH`] bytes of MMIO space, at `0xfed9_0000` on a PC. The unit
/// does not own guest memory, so each method that needs it takes it as an argument.
///
/// After calling a method that takes `&mut self`, the VMM must handle any pending
/// [events](Self::next_event). A multithreaded VMM should wrap the unit in a `SharedUnit`, which
/// dispatches events automatically.
///
/// ```
/// use vtd::vm_memory::{GuestAddress, GuestMemoryMmap};
/// use vtd::{AccessKind, Capabilities, Iova, Reason, Request, SourceId, Unit, registers};
///
/// let memory = GuestMemoryMmap::<()>::from_ranges(&[(GuestAddress(0), 0x1000)])?;
/// let mut unit = Unit::new(Capabilities::legacy());
/// let request = Request::new(SourceId::new(0, 2, 0), Iova(0x800), AccessKind::Read);
/// assert_eq!(unit.translate(&memory, &request)?.address, 0x800);
///
/// // The guest enables translation with an empty root table.
/// unit.write(&memory, registers::GCMD, &registers::TE.to_le_bytes());
/// assert_eq!(unit.translate(&memory, &request).unwrap_err().reason, Reason::RootNotPresent);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
pub struct Unit {
    pub(crate) capabilities: Capabilities,
    pub(crate) registers: RegisterFile,
    pub(crate) faults: FaultLog,
    /// The root table address, latched from RTADDR by the last SRTP command.
    pub(crate) root: u64,
    /// The interrupt remapping table address, latched from IRTA by the last SIRTP command.
    pub(crate) interrupt_table: u64,
    pub(crate) contexts: ContextCache,
    pub(crate) iotlb: Iotlb,
    pub(crate) interrupt_entries: InterruptCache,
    pub(crate) events: VecDeque<Event>,
    pub(crate) counters: Counters,
    pub(crate) requesters: Requesters,
    in_progress: PendingCommands,
    pub(crate) tracks_routes: bool,
    pub(crate) stale_routes: Option<RangeInclusive<u16>>,
}

/// Register commands that have taken effect, but that the guest sees as pending until in-flight DMA
/// has finished.
#[derive(Clone, Copy, Debug, Default)]
struct PendingCommands {
    context: bool,
    iotlb: bool,
    translation_enable: bool,
}

impl Unit {
    /// Creates a unit in its reset state: translation and remapping are disabled.
    ///
    /// # Panics
    ///
    /// Panics if `capabilities` violates the constraints documented on its fields.
    #[must_use]
    pub fn new(capabilities: Capabilities) -> Self {
        capabilities.assert_consistent();
        let collapse = capabilities.has(Features::COLLAPSE_FAULTS);
        Self {
            registers: RegisterFile::new(&capabilities),
            faults: FaultLog::new(capabilities.fault_records, collapse),
            root: 0,
            interrupt_table: 0,
            contexts: ContextCache::new(),
            iotlb: Iotlb::new(capabilities.iotlb_entries, capabilities.domain_bits),
            interrupt_entries: InterruptCache::new(),
            events: VecDeque::with_capacity(EVENTS_MAX + MESSAGES_MAX),
            counters: Counters::default(),
            requesters: Requesters::default(),
            in_progress: PendingCommands::default(),
            tracks_routes: false,
            stale_routes: None,
            capabilities,
        }
    }

    /// Resets the unit, as on a guest reboot. Drops pending events, clears the counters, and
    /// reports all mappings and interrupt routes as changed.
    pub fn reset(&mut self) {
        self.replace(Self::new(self.capabilities));
        self.mappings_changed(Scope::All);
    }

    /// Replaces this unit's state with `other`, but keeps the devices attached.
    pub(crate) fn replace(&mut self, other: Self) {
        let old = std::mem::replace(self, other);
        (self.requesters, self.tracks_routes) = (old.requesters, old.tracks_routes);
        self.requesters.invalidate(Scope::All, &EVERYTHING);
        self.invalidate_routes(ALL_ROUTES);
    }

    /// Returns the IOMMU's configuration.
    #[must_use]
    pub fn capabilities(&self) -> &Capabilities {
        &self.capabilities
    }

    /// Returns the statistics gathered since the unit was created or reset.
    #[must_use]
    pub fn counters(&self) -> Counters {
        self.counters
    }

    /// Returns the IOTLB statistics.
    #[must_use]
    pub fn iotlb_counters(&self) -> IotlbCounters {
        self.iotlb.counters()
    }

    /// Returns whether DMA translation is enabled (GSTS.TES).
    #[must_use]
    pub fn is_translation_enabled(&self) -> bool {
        self.global_status() & TE != 0
    }

    /// Returns whether interrupt remapping is enabled (GSTS.IRES).
    #[must_use]
    pub fn is_interrupt_remapping_enabled(&self) -> bool {
        self.global_status() & IRE != 0
    }

    pub(crate) fn global_status(&self) -> u32 {
        self.registers.get(GSTS)
    }

    /// Returns the oldest event that the VMM must handle. While [`EVENTS_MAX`] events are pending,
    /// the invalidation queue stalls, and further MSIs and page responses may be dropped. After
    /// taking all events, call [`process`](Self::process).
    pub fn next_event(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    /// Resumes the invalidation queue if it was waiting for the VMM to handle events. Also call
    /// this once after [`restore`](Self::restore).
    pub fn process<M: GuestMemory + ?Sized>(&mut self, memory: &M) {
        self.run_queue(memory);
    }

    /// Handles a register read. The access must be 4 or 8 bytes long and 4-byte aligned. Any other
    /// access reads as zero.
    pub fn read(&mut self, offset: u64, data: &mut [u8]) {
        self.counters.reads += 1;
        data.fill(0);
        if !self.check_access(offset, data.len()) {
            return;
        }
        self.complete_commands();
        for (at, word) in (offset..).step_by(4).zip(data.as_chunks_mut::<4>().0) {
            word.copy_from_slice(&self.read_word(at).to_le_bytes());
        }
    }

    /// Handles a register write. The access must be 4 or 8 bytes long and 4-byte aligned. Any other
    /// access is ignored.
    ///
    /// Writing IQT processes the invalidation queue, which can hold up to 2^15 descriptors. This
    /// method never blocks. A command that has to wait for DMA or for the VMM completes later.
    pub fn write<M: GuestMemory + ?Sized>(&mut self, memory: &M, offset: u64, data: &[u8]) {
        self.counters.writes += 1;
        if !self.check_access(offset, data.len()) {
            return;
        }
        self.complete_commands();
        self.requesters.renew_comparison_budget();
        for (at, word) in (offset..).step_by(4).zip(data.as_chunks::<4>().0) {
            self.write_word(memory, at, u32::from_le_bytes(*word));
        }
        self.compare_pins(memory);
    }

    fn complete_commands(&mut self) {
        if self.requesters.poll_drained() {
            self.in_progress = PendingCommands::default();
        }
    }

    fn check_access(&mut self, offset: u64, length: usize) -> bool {
        let is_valid = offset.is_multiple_of(4) && offset < LENGTH && matches!(length, 4 | 8);
        self.counters.bad_accesses += u64::from(!is_valid);
        is_valid
    }

    fn read_word(&self, offset: u64) -> u32 {
        match offset {
            // IVA is write-only, as are the source id and function mask in CCMD.
            IVA..IOTLB => 0,
            CCMD => self.registers.get(CCMD) & 0xffff,
            CCMD_HIGH => {
                self.registers.get(CCMD_HIGH) & !3 | u32::from(self.in_progress.context) << 31
            }
            IOTLB_HIGH => self.registers.get(IOTLB_HIGH) | u32::from(self.in_progress.iotlb) << 31,
            // Report the old state until DMA that began before the change has drained.
            GSTS if self.in_progress.translation_enable => self.global_status() ^ TE,
            FSTS => {
                let pending = if self.faults.is_pending() {
                    FSTS_PPF
                } else {
                    0
                };
                self.registers.get(FSTS) & !FSTS_PPF | pending
            }
            FRCD.. => self.faults.get(offset - FRCD).unwrap_or(0),
            _ => self.registers.get(offset),
        }
    }

    fn write_word<M: GuestMemory + ?Sized>(&mut self, memory: &M, offset: u64, value: u32) {
        if offset >= FRCD {
            self.faults.write(offset - FRCD, value);
            return self.update_fault_event();
        }
        self.registers.write(&self.capabilities, offset, value);
        match offset {
            GCMD => self.command(memory, value),
            CCMD_HIGH if value >> 31 != 0 => self.context_command(),
            IOTLB_HIGH if value >> 31 != 0 => self.iotlb_command(),
            FSTS => {
                self.update_fault_event();
                // A queue that stopped because of an error continues when the error is cleared.
                self.run_queue(memory);
            }
            ICS => self.update_completion_event(),
            PRS => self.update_page_request_event(),
            FECTL | IECTL | PECTL => self.send_pending(offset),
            IQT => self.run_queue(memory),
            _ => {}
        }
    }

    /// Executes a write to the global command register. Enable bits only act if they differ from
    /// the current status (VT-d 11.4.4).
    fn command<M: GuestMemory + ?Sized>(&mut self, memory: &M, value: u32) {
        let changed = value ^ self.global_status();
        let has = |feature| self.capabilities.has(feature);
        let (queued, remapping) = (
            has(Features::QUEUED_INVALIDATION),
            has(Features::INTERRUPT_REMAPPING),
        );
        if value & SRTP != 0 {
            self.root = self.registers.get_u64(RTADDR);
            self.registers.set_bits(GSTS, SRTP);
            self.invalidate_translation_caches();
        }
        if value & SIRTP != 0 && remapping {
            self.interrupt_table = self.registers.get_u64(IRTA);
            self.registers.set_bits(GSTS, SIRTP);
            self.interrupt_entries.invalidate_all();
        }
        if changed & TE != 0 {
            self.update_status_bit(TE, value);
            self.in_progress.translation_enable = true;
            self.mappings_changed(Scope::All);
        }
        if changed & IRE != 0 && remapping {
            self.update_status_bit(IRE, value);
        }
        if changed & CFI != 0 && remapping {
            self.update_status_bit(CFI, value);
        }
        if (value & SIRTP | changed & (IRE | CFI)) != 0 && remapping {
            self.invalidate_routes(ALL_ROUTES);
        }
        if changed & QIE != 0 && queued {
            self.update_status_bit(QIE, value);
            if value & QIE == 0 {
                self.registers.set_u64(IQH, 0);
            }
            // Descriptors may have been submitted by setting IQT before QIE.
            self.run_queue(memory);
        }
    }

    fn update_status_bit(&mut self, bit: u32, value: u32) {
        self.registers.clear_bits(GSTS, bit);
        self.registers.set_bits(GSTS, value & bit);
    }

    /// Records a fault, and raises the fault interrupt unless a fault status bit was already set
    /// (VT-d 7.2).
    pub(crate) fn record_fault(&mut self, fault: &Fault) {
        log::debug!("blocked a request of {fault}");
        if fault.unrecorded || self.registers.get(FSTS) & FSTS_PFO != 0 {
            self.counters.faults_unrecorded += 1;
            return;
        }
        let before = self.fault_conditions();
        match self.faults.record(fault) {
            RecordOutcome::RecordedAt(index) => {
                self.counters.faults_recorded += 1;
                // FSTS.FRI points to the first pending record, where the driver starts reading.
                if before & FSTS_PPF == 0 {
                    let index = u32::try_from(index).expect("128 at most") << FSTS_FRI_SHIFT;
                    self.registers.clear_bits(FSTS, 0xff << FSTS_FRI_SHIFT);
                    self.registers.set_bits(FSTS, index);
                }
                self.registers.set_bits(FSTS, FSTS_PPF);
            }
            RecordOutcome::Collapsed => self.counters.faults_unrecorded += 1,
            RecordOutcome::Overflow => {
                self.counters.faults_unrecorded += 1;
                self.registers.set_bits(FSTS, FSTS_PFO);
            }
        }
        self.signal_fault(before);
    }

    /// Returns the fault status bits that cause a fault interrupt.
    pub(crate) fn fault_conditions(&self) -> u32 {
        self.read_word(FSTS) & (FSTS_PFO | FSTS_PPF | FSTS_IQE | FSTS_ICE | FSTS_ITE)
    }

    /// Raises the fault interrupt if the fault status has changed from zero to nonzero. `before` is
    /// the previous status.
    pub(crate) fn signal_fault(&mut self, before: u32) {
        if before == 0 && self.fault_conditions() != 0 {
            self.registers.set_bits(FECTL, INTERRUPT_PENDING);
            self.send_pending(FECTL);
        }
    }

    /// Cancels a pending fault interrupt once software has cleared all status bits.
    fn update_fault_event(&mut self) {
        if !self.faults.is_pending() {
            self.registers.clear_bits(FSTS, FSTS_PPF);
        }
        if self.fault_conditions() == 0 {
            self.registers.clear_bits(FECTL, INTERRUPT_PENDING);
        }
    }

    fn update_completion_event(&mut self) {
        if self.registers.get(ICS) & ICS_IWC == 0 {
            self.registers.clear_bits(IECTL, INTERRUPT_PENDING);
        }
    }

    /// Raises the completion interrupt for a wait descriptor that has its interrupt flag (IF) set
    /// (VT-d 6.5.2.8).
    pub(crate) fn signal_completion(&mut self) {
        if self.registers.get(ICS) & ICS_IWC == 0 {
            self.registers.set_bits(ICS, ICS_IWC);
            self.registers.set_bits(IECTL, INTERRUPT_PENDING);
            self.send_pending(IECTL);
        }
    }

    /// Sends the pending interrupt for an event, unless it is masked. `control` is the offset of
    /// FECTL, IECTL or PECTL. Each of these is followed by its data, address and upper address
    /// registers.
    pub(crate) fn send_pending(&mut self, control: u64) {
        let state = self.registers.get(control);
        if state & INTERRUPT_PENDING == 0 || state & INTERRUPT_MASK != 0 {
            return;
        }
        self.registers.clear_bits(control, INTERRUPT_PENDING);
        self.counters.messages += 1;
        let message = Message {
            address: self.registers.get_u64(control + 8),
            data: self.registers.get(control + 4),
        };
        self.push_message(message);
    }

    /// Queues an MSI, unless an identical one is already pending.
    fn push_message(&mut self, message: Message) {
        let event = Event::Message(message);
        if !self.events.contains(&event) {
            self.push_event(event);
        }
    }

    /// Queues an event, or drops it if the VMM has let the queue fill up.
    pub(crate) fn push_event(&mut self, event: Event) {
        if self.events.len() < EVENTS_MAX + MESSAGES_MAX {
            self.events.push_back(event);
        }
    }

    fn context_command(&mut self) {
        self.counters.register_invalidations += 1;
        let command = self.registers.get_u64(CCMD);
        let granularity =
            self.invalidate_contexts(command >> 61 & 3, command, command >> 16, command >> 32);
        self.in_progress.context = true;
        // Report the granularity that was actually used in CCMD.CAIG.
        let caig = u32_at(granularity << 59, 32);
        self.registers.clear_bits(CCMD_HIGH, 0x9800_0000);
        self.registers.set_bits(CCMD_HIGH, caig);
    }

    fn iotlb_command(&mut self) {
        self.counters.register_invalidations += 1;
        let (command, address) = (self.registers.get_u64(IOTLB), self.registers.get_u64(IVA));
        let granularity = self.invalidate_iotlb(command >> 60 & 3, command >> 32, address);
        self.in_progress.iotlb = true;
        let iaig = u32_at(granularity.unwrap_or(0) << 57, 32);
        self.registers.clear_bits(IOTLB_HIGH, 0x8600_0000);
        self.registers.set_bits(IOTLB_HIGH, iaig);
    }

    fn update_page_request_event(&mut self) {
        if self.registers.get(PRS) & (PRS_PPR | PRS_PRO) == 0 {
            self.registers.clear_bits(PECTL, INTERRUPT_PENDING);
        }
    }
}

/// Extra event queue capacity for MSIs and page responses, which can still arrive after
/// `EVENTS_MAX` has stalled the invalidation queue. A single call adds at most one event of each
/// kind.
pub(crate) const MESSAGES_MAX: usize = 16;
