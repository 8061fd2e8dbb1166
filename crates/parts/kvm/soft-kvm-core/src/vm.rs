//! A VM: its memory, irqchip and vCPUs. The VMM runs each vCPU on its own thread.
//!
//! Lock order: vCPUs by ascending ID, VM state, irqfds, irqchip.

pub(crate) mod coalesced_mmio;
pub(crate) mod context;
pub(crate) mod cpuid;
pub(crate) mod debug;
pub(crate) mod delay_loop;
pub(crate) mod hypercalls;
pub(crate) mod layout;
pub(crate) mod mce;
pub(crate) mod msr_exits;
pub(crate) mod msrs;
pub mod native;
pub(crate) mod paravirt;
pub(crate) mod platform;
pub(crate) mod run_page;
pub(crate) mod slots;
pub(crate) mod smm;
pub mod translations;
pub(crate) mod tsc;
pub(crate) mod vcpu;
pub(crate) mod vcpu_handle;

use std::collections::BTreeMap;
use std::ffi::c_int;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use kvm_bindings::*;
use parking_lot::{Mutex, MutexGuard};

use crate::devices::ioeventfd::IoEvents;
use crate::devices::irqchip::Irqchip;
use crate::devices::irqfd::Irqfds;
use crate::sys::clock::{now, wall};
use crate::vm::coalesced_mmio::CoalescedZones;
use crate::vm::msr_exits::MsrRules;
use crate::vm::slots::Slots;
use crate::vm::tsc::SharedTsc;
use crate::vm::vcpu::Vcpu;
use crate::vm::vcpu_handle::VcpuHandle;
use crate::{IoctlResult, VCPU_IDS_MAX};

/// The flags that `KVM_GET_CLOCK` reports and `KVM_SET_CLOCK` accepts.
pub(crate) const CLOCK_FLAGS: u32 = KVM_CLOCK_TSC_STABLE | KVM_CLOCK_REALTIME | KVM_CLOCK_HOST_TSC;

pub(crate) const X2APIC_API_FLAGS: u32 =
    KVM_X2APIC_API_USE_32BIT_IDS | KVM_X2APIC_API_DISABLE_BROADCAST_QUIRK;

/// A virtual machine.
#[derive(Debug, Default)]
pub struct Vm {
    state: Mutex<VmState>,
    pub(crate) irqchip: OnceLock<Arc<Mutex<Irqchip>>>,
    pub(crate) irqfds: OnceLock<Irqfds>,
    pub(crate) ring_file: OnceLock<OwnedFd>,
    /// Incremented by each [`change`](Self::change). vCPUs check it before each run, without the
    /// lock.
    version: Arc<AtomicU64>,
}

#[derive(Debug, Default)]
pub(crate) struct VmState {
    pub(crate) slots: Slots,
    /// All vCPUs by ID. As in KVM, they live as long as the VM: freeing one is slow, and would
    /// delay a VMM that joins its vCPU threads.
    pub(crate) handles: BTreeMap<u32, Arc<VcpuHandle>>,
    version: Arc<AtomicU64>,
    /// The exclusive upper bound of vCPU IDs, if the VMM has set one.
    pub(crate) ids_limit: Option<u32>,
    pub(crate) events: IoEvents,
    pub(crate) zones: CoalescedZones,
    /// The vCPUs' common TSC offset from VM time.
    pub(crate) tsc: Option<SharedTsc>,
    /// kvmclock's offset from VM time.
    pub(crate) clock: u64,
    /// The flags of `KVM_CAP_X2APIC_API`, which may be enabled before the irqchip exists.
    pub(crate) x2apic_api: u32,
    pub(crate) msr_rules: Arc<MsrRules>,
}

impl VmState {
    pub(crate) fn version(&self) -> u64 {
        self.version.load(Ordering::SeqCst)
    }

    pub(crate) fn handles(&self) -> Vec<Arc<VcpuHandle>> {
        self.handles.values().cloned().collect()
    }

    /// `KVM_CAP_MAX_VCPU_ID`, which can be set once, before the first vCPU is created.
    pub(crate) fn limit_ids(&mut self, limit: u64) -> IoctlResult {
        let limit = u32::try_from(limit)
            .ok()
            .filter(|limit| *limit <= VCPU_IDS_MAX);
        if self.ids_limit.is_some() || !self.handles.is_empty() || limit.is_none() {
            return Err(libc::EINVAL);
        }
        self.ids_limit = limit;
        Ok(0)
    }

    pub(crate) fn clock_data(&self) -> kvm_clock_data {
        let now = now();
        kvm_clock_data {
            clock: now.wrapping_add(self.clock),
            flags: CLOCK_FLAGS,
            realtime: wall(),
            host_tsc: now,
            ..kvm_clock_data::default()
        }
    }
}

impl Vm {
    /// `KVM_CREATE_VM`.
    pub fn new() -> Arc<Self> {
        let vm = Self::default();
        vm.lock().version = Arc::clone(&vm.version);
        Arc::new(vm)
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, VmState> {
        self.state.lock()
    }

    pub(crate) fn version(&self) -> u64 {
        self.version.load(Ordering::SeqCst)
    }

    /// Locks the irqchip; `ENXIO` if the VM has none.
    pub(crate) fn irqchip(&self) -> Result<MutexGuard<'_, Irqchip>, c_int> {
        Ok(self.irqchip.get().ok_or(libc::ENXIO)?.lock())
    }

    /// The irqchip's mutex, for callers that lock it later.
    pub(crate) fn shared_irqchip(&self) -> Option<&Mutex<Irqchip>> {
        self.irqchip.get().map(Arc::as_ref)
    }

    /// Locks the irqchip after all signalled irqfds have been delivered to it.
    pub(crate) fn flushed_irqchip(&self) -> Result<MutexGuard<'_, Irqchip>, c_int> {
        self.irqfds.get().inspect(|irqfds| irqfds.flush());
        self.irqchip()
    }

    /// Changes the VM while all vCPUs are stopped. Each calls [`Vcpu::sync_with_vm`] before it
    /// touches memory again, so none uses a stale mapping or dirty bitmap.
    pub(crate) fn change<T>(
        &self,
        change: impl FnOnce(&mut VmState, &mut [MutexGuard<'_, Vcpu>]) -> T,
    ) -> T {
        loop {
            let handles = self.lock().handles();
            let mut vcpus: Vec<_> = handles.iter().map(|handle| handle.lock()).collect();
            let mut state = self.lock();
            // Retry if another thread has created a vCPU in the meantime.
            if state.handles.len() == handles.len() {
                self.version.fetch_add(1, Ordering::SeqCst);
                return change(&mut state, &mut vcpus);
            }
        }
    }
}
