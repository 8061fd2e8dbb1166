//! A vCPU's `kvm_run` mapping, which is shared with the VMM.

use std::ffi::c_int;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::ptr;
use std::sync::Arc;

use kvm_bindings::*;
use x86_dbt::MsrAnswer;

use crate::sys::futex::HaltFutex;
use crate::vm::debug::DebugExit;
use crate::vm::msr_exits::MsrExit;

const PAGE: usize = 4096;
/// One page each for `kvm_run`, PIO data and the coalesced MMIO ring.
pub const RUN_BYTES: usize = 3 * PAGE;
/// The offset of the ring's page. A VM has one ring, which must appear in each vCPU's mapping.
pub const RING_OFFSET: usize = 2 * PAGE;
/// The number of entries in the coalesced MMIO ring.
const RING_ENTRIES: u32 = ((PAGE - size_of::<kvm_coalesced_mmio_ring>()) / ENTRY) as u32;
const ENTRY: usize = size_of::<kvm_coalesced_mmio>();

/// PIO or MMIO.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AddressSpace {
    Port,
    Memory,
}

/// An access to a device that the VMM emulates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DeviceAccess {
    pub(crate) kind: AddressSpace,
    pub(crate) is_write: bool,
    pub(crate) address: u64,
    /// The size of one element in bytes.
    pub(crate) length: u8,
    pub(crate) data: [u8; 8],
    /// The buffer of a string instruction with several elements; replaces `data`.
    pub(crate) string: Option<Box<[u8]>>,
}

/// The vCPU state that every exit reports.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ExitState {
    /// RFLAGS.IF.
    pub(crate) takes_interrupts: bool,
    /// Whether an interrupt can be injected.
    pub(crate) is_ready: bool,
    pub(crate) priority: u8,
    pub(crate) apic_base: u64,
}

/// A mapping of a vCPU's `kvm_run`, PIO data and coalesced MMIO ring.
#[derive(Debug)]
pub struct RunPage(*mut kvm_run);

// SAFETY: all accesses use raw pointers, never references, since the VMM's signal handlers may
// write to the pages at any time.
unsafe impl Send for RunPage {}
// SAFETY: threads access the pages through raw pointers, which assume no exclusive access.
unsafe impl Sync for RunPage {}

impl RunPage {
    /// Maps `file`, which must have at least [`RUN_BYTES`] bytes.
    pub fn map(file: BorrowedFd<'_>) -> Result<Arc<Self>, c_int> {
        Self::new(libc::MAP_SHARED, file.as_raw_fd())
    }

    /// Allocates pages that the VMM does not map.
    pub fn anonymous() -> Result<Arc<Self>, c_int> {
        Self::new(libc::MAP_PRIVATE | libc::MAP_ANONYMOUS, -1)
    }

    fn new(flags: c_int, file: c_int) -> Result<Arc<Self>, c_int> {
        let rights = libc::PROT_READ | libc::PROT_WRITE;
        // SAFETY: this creates a new mapping.
        let pages = unsafe { libc::mmap(ptr::null_mut(), RUN_BYTES, rights, flags, file, 0) };
        if pages == libc::MAP_FAILED {
            return Err(libc::ENOMEM);
        }
        Ok(Arc::new(Self(pages.cast())))
    }

    /// Fills `bytes` from `offset`. Panics if they end beyond [`RUN_BYTES`].
    pub fn read_bytes(&self, offset: usize, bytes: &mut [u8]) {
        assert!(offset.saturating_add(bytes.len()) <= RUN_BYTES);
        // SAFETY: the range is inside the mapping.
        unsafe {
            self.field_pointer::<u8>(offset)
                .copy_to(bytes.as_mut_ptr(), bytes.len());
        };
    }

    /// Copies `bytes` to `offset`. Panics if they end beyond [`RUN_BYTES`].
    pub fn write_bytes(&self, offset: usize, bytes: &[u8]) {
        assert!(offset.saturating_add(bytes.len()) <= RUN_BYTES);
        // SAFETY: the range is inside the mapping.
        unsafe {
            self.field_pointer::<u8>(offset)
                .copy_from(bytes.as_ptr(), bytes.len());
        };
    }

    /// A pointer to the field at `offset`.
    fn field_pointer<T>(&self, offset: usize) -> *mut T {
        self.0.cast::<u8>().wrapping_add(offset).cast()
    }

    fn read<T: Copy>(&self, offset: usize) -> T {
        // SAFETY: all offsets are of fields in the mapping, each aligned for its type.
        unsafe { self.field_pointer::<T>(offset).read_volatile() }
    }

    fn write<T>(&self, offset: usize, value: T) {
        // SAFETY: all offsets are of fields in the writable mapping, each aligned for its type.
        unsafe { self.field_pointer::<T>(offset).write_volatile(value) };
    }

    pub(crate) fn futex(&self) -> HaltFutex {
        // SAFETY: the pages stay mapped for the lifetime of the vCPU.
        unsafe { HaltFutex::new(self.field_pointer(0)) }
    }

    /// Whether the VMM has set `immediate_exit`.
    pub(crate) fn wants_exit(&self) -> bool {
        self.read::<u8>(std::mem::offset_of!(kvm_run, immediate_exit)) != 0
    }

    /// Whether the VMM has set `request_interrupt_window`.
    pub(crate) fn wants_window(&self) -> bool {
        self.read::<u8>(std::mem::offset_of!(kvm_run, request_interrupt_window)) != 0
    }

    pub(crate) fn cr8(&self) -> u64 {
        self.read(std::mem::offset_of!(kvm_run, cr8))
    }

    /// `kvm_valid_regs`: the parts of the state that the VMM wants with each exit.
    pub(crate) fn valid_registers(&self) -> u64 {
        self.read(std::mem::offset_of!(kvm_run, kvm_valid_regs))
    }

    /// `kvm_dirty_regs`: the parts that the VMM has changed.
    pub(crate) fn dirty_registers(&self) -> u64 {
        self.read(std::mem::offset_of!(kvm_run, kvm_dirty_regs))
    }

    pub(crate) fn clear_dirty_registers(&self) {
        self.write(std::mem::offset_of!(kvm_run, kvm_dirty_regs), 0_u64);
    }

    pub(crate) fn registers(&self) -> kvm_sync_regs {
        self.read(std::mem::offset_of!(kvm_run, s))
    }

    pub(crate) fn set_registers(&self, registers: &kvm_sync_regs) {
        self.write(std::mem::offset_of!(kvm_run, s), *registers);
    }

    pub(crate) fn exit_reason(&self) -> u32 {
        self.read(std::mem::offset_of!(kvm_run, exit_reason))
    }

    pub(crate) fn set_exit(&self, reason: u32, common: ExitState) {
        use std::mem::offset_of;
        self.write(offset_of!(kvm_run, exit_reason), reason);
        let (takes, is_ready) = (common.takes_interrupts, common.is_ready);
        self.write(offset_of!(kvm_run, if_flag), u8::from(takes));
        let ready = offset_of!(kvm_run, ready_for_interrupt_injection);
        self.write(ready, u8::from(is_ready));
        self.write(offset_of!(kvm_run, cr8), u64::from(common.priority));
        self.write(offset_of!(kvm_run, apic_base), common.apic_base);
    }

    /// Writes one member of the 256-byte exit union.
    fn set_exit_payload<T>(&self, details: T) {
        self.write(DETAILS, details);
    }

    /// Writes the payload of `KVM_EXIT_IO` or `KVM_EXIT_MMIO`.
    pub(crate) fn set_io_exit(&self, access: &DeviceAccess) {
        match access.kind {
            AddressSpace::Port => {
                let bytes = access.string.as_deref().unwrap_or(&access.data);
                self.write_bytes(PAGE, &bytes[..bytes.len().min(PAGE)]);
                let length = usize::from(access.length);
                let count = access
                    .string
                    .as_ref()
                    .map_or(1, |string| string.len() / length);
                self.set_exit_payload(kvm_run__bindgen_ty_1__bindgen_ty_4 {
                    direction: access.is_write.into(),
                    size: access.length,
                    port: access.address as u16,
                    count: count as u32,
                    data_offset: PAGE as u64,
                });
            }
            AddressSpace::Memory => self.set_exit_payload(kvm_run__bindgen_ty_1__bindgen_ty_6 {
                phys_addr: access.address,
                data: access.data,
                len: access.length.into(),
                is_write: access.is_write.into(),
            }),
        }
    }

    /// The data that the VMM supplied for a read.
    pub(crate) fn read_data(&self, kind: AddressSpace) -> [u8; 8] {
        match kind {
            AddressSpace::Port => self.read(PAGE),
            // In the MMIO exit's payload, `data` follows the 8-byte `phys_addr`.
            AddressSpace::Memory => self.read(DETAILS + size_of::<u64>()),
        }
    }

    /// The data that the VMM supplied for an INS.
    pub(crate) fn string_data(&self, length: usize) -> Vec<u8> {
        let mut bytes = vec![0; length.min(PAGE)];
        self.read_bytes(PAGE, &mut bytes);
        bytes
    }

    /// Writes the payload of `KVM_EXIT_X86_RDMSR` or `KVM_EXIT_X86_WRMSR`.
    pub(crate) fn set_msr_exit(&self, exit: &MsrExit) {
        self.set_exit_payload(kvm_run__bindgen_ty_1__bindgen_ty_23 {
            reason: exit.reason,
            index: exit.index,
            data: exit.written.unwrap_or(0),
            ..kvm_run__bindgen_ty_1__bindgen_ty_23::default()
        });
    }

    /// The VMM's result for an MSR exit.
    pub(crate) fn msr_result(&self) -> MsrAnswer {
        let msr: kvm_run__bindgen_ty_1__bindgen_ty_23 = self.read(DETAILS);
        match msr.error {
            0 => MsrAnswer::Done(msr.data),
            _ => MsrAnswer::Refused,
        }
    }

    /// Writes the payload of `KVM_EXIT_IOAPIC_EOI`.
    pub(crate) fn set_eoi_exit(&self, vector: u8) {
        self.set_exit_payload(kvm_run__bindgen_ty_1__bindgen_ty_21 { vector });
    }

    /// Writes the payload of `KVM_EXIT_DEBUG`.
    pub(crate) fn set_debug_exit(&self, exit: &DebugExit) {
        let arch = kvm_debug_exit_arch {
            exception: exit.exception,
            pad: 0,
            pc: exit.pc,
            dr6: exit.dr6,
            dr7: exit.dr7,
        };
        self.set_exit_payload(kvm_run__bindgen_ty_1__bindgen_ty_5 { arch });
    }

    /// Writes the payload of `KVM_EXIT_INTERNAL_ERROR` for an emulation failure.
    pub(crate) fn set_emulation_failure(&self) {
        const EMULATION: u32 = 1;
        self.set_exit_payload(kvm_run__bindgen_ty_1__bindgen_ty_13 {
            suberror: EMULATION,
            ..kvm_run__bindgen_ty_1__bindgen_ty_13::default()
        });
    }

    pub(crate) fn ring(&self) -> CoalescedRing {
        CoalescedRing(self.field_pointer(RING_OFFSET))
    }
}

/// The offset of the exit union in `kvm_run`.
const DETAILS: usize = std::mem::offset_of!(kvm_run, __bindgen_anon_1);

impl Drop for RunPage {
    fn drop(&mut self) {
        // SAFETY: `new` created this mapping, and the VMM uses a separate one.
        unsafe { libc::munmap(self.0.cast(), RUN_BYTES) };
    }
}

/// The ring of coalesced writes, which the VMM drains later.
#[derive(Debug)]
pub(crate) struct CoalescedRing(*mut u32);

impl CoalescedRing {
    /// Appends a write; `false` if the ring is full.
    pub(crate) fn put(&self, access: &DeviceAccess) -> bool {
        // SAFETY: the page starts with two words: the VMM's read index and our write index.
        let first = unsafe { self.0.read_volatile() };
        let last_ptr = self.0.wrapping_add(1);
        // SAFETY: `last_ptr` is the write index, the second word of the mapped page.
        let last = unsafe { last_ptr.read_volatile() } % RING_ENTRIES;
        let next = (last + 1) % RING_ENTRIES;
        if next == first {
            return false;
        }
        let mut entry = kvm_coalesced_mmio {
            phys_addr: access.address,
            len: access.length.into(),
            data: access.data,
            ..kvm_coalesced_mmio::default()
        };
        entry.__bindgen_anon_1.pio = (access.kind == AddressSpace::Port).into();
        let at = size_of::<kvm_coalesced_mmio_ring>() + last as usize * ENTRY;
        let to = self.0.cast::<u8>().wrapping_add(at).cast();
        // SAFETY: `to` points to an entry within the mapped page, and is aligned for it.
        unsafe { ptr::write_volatile(to, entry) };
        // SAFETY: `last_ptr` is the write index, the second word of the mapped page.
        unsafe { last_ptr.write_volatile(next) };
        true
    }
}
