//! Forwards the chipset's methods and traits.
//!
//! `Deref` cannot do this job: it would reject calls such as `board.skip_idle_to(board.now() + 1)`
//! and paths such as `Board::now`.

use std::any::Any;
use std::num::NonZeroU16;
use std::time::Duration;

use apic::{ApicEvent, LocalApic};
#[cfg(feature = "iommu")]
use pc_chipset::{AssignError, AssignedConfig, AssignedCounts};
use pc_chipset::{
    BoardError, Chipset, Claims, Device, DeviceFailure, DeviceKind, Exits, Outcome, PlugError,
    SaveError, SavedBoard, Signal, SlotDevice, Socket, Waiting,
};
use pc_platform::{Clock, InterruptSource, Mmio, MsrAnswer, NativeTime, PortIo, SteadyTsc};
use pci_config::MsiMessage;
#[cfg(feature = "iommu")]
use vtd::{Counters, IotlbCounters};

use super::Board;

/// Defines methods that call the chipset's methods of the same name. Generic parameters are written
/// in square brackets, because a macro can match those as a group, unlike angle brackets.
macro_rules! forward {
    (&self => $($rest:tt)*) => { forward!(@methods (&Self) $($rest)*); };
    (&mut self => $($rest:tt)*) => { forward!(@methods (&mut Self) $($rest)*); };
    (@methods ($receiver:ty) $(
        $(#[$attribute:meta])*
        $visibility:vis fn $name:ident $([$($generics:tt)*])? ($($argument:ident: $type:ty),*)
        $(-> $result:ty)?;
    )*) => { $(
        #[doc = concat!("See [`pc_chipset::Board::", stringify!($name), "`].")]
        $(#[$attribute])*
        #[inline]
        $visibility fn $name $(<$($generics)*>)? (self: $receiver, $($argument: $type),*)
        $(-> $result)? {
            self.0.$name($($argument),*)
        }
    )* };
}

impl Board {
    /// Maximum number of vCPUs.
    pub const MAX_PROCESSORS: u8 = pc_chipset::Board::MAX_PROCESSORS;
    /// Maximum number of SR-IOV virtual functions per NIC.
    pub const MAX_VIRTUAL_FUNCTIONS: u8 = pc_chipset::Board::MAX_VIRTUAL_FUNCTIONS;
    /// Default [latency](Self::set_port_time) of a port access in nanoseconds: one ISA bus cycle.
    pub const PORT_NS: u64 = pc_chipset::Board::PORT_NS;
    /// Maximum number of deadlines processed by one [`skip_idle`](Self::skip_idle) or clock jump.
    pub const IDLE_STEPS: usize = pc_chipset::Board::IDLE_STEPS;

    forward! { &self =>
        #[must_use] pub fn chipset() -> Chipset;
        #[must_use] pub fn processors() -> usize;
        #[must_use] pub fn outcome() -> Option<Outcome>;

        #[must_use] pub fn now() -> u64;
        #[must_use] pub fn next_deadline() -> Option<u64>;
        #[must_use] pub fn port_time() -> u64;
        #[must_use] pub fn was_due() -> bool;
        #[must_use] pub fn booted_at() -> Option<u64>;
        pub fn check_clock(ticks: u64) -> Result<(), SaveError>;

        #[must_use] pub fn requests_interrupt() -> bool;
        #[must_use] pub fn lapic(processor: usize) -> &LocalApic;
        #[must_use] pub fn lines() -> u32;
        #[must_use] pub fn remaps_interrupts() -> bool;
        #[must_use] pub fn has_pic_interrupt() -> bool;
        #[must_use] pub fn acknowledged() -> &[u64; 16];
        #[must_use] pub fn waiting(processor: usize) -> Waiting;
        pub fn ioapic_routes() -> impl Iterator<Item = (u32, MsiMessage)>;

        #[must_use] pub fn device[T: Any]() -> Option<&T>;
        pub fn devices_of[T: Any]() -> impl Iterator<Item = &T>;
        pub fn forget_written();
        pub fn tell_before_writes(notice: impl Fn(u64, u64) + Send + 'static);
        pub fn exits() -> impl Iterator<Item = (DeviceKind, Exits)>;
        pub fn exits_by_name() -> impl Iterator<Item = (&str, Exits)>;
    }

    forward! { &mut self =>
        pub fn plug[D: SlotDevice](make: impl FnOnce(&Socket) -> D) -> Result<(), PlugError>;
        pub fn put_with[D: Device](make: impl FnOnce(&Socket) -> (D, Claims))
            -> Result<(), PlugError>;
        pub fn with_device[T: Any, A](action: impl FnOnce(&mut T) -> A) -> Option<A>;
        pub fn enable_ecam() -> Result<(), BoardError>;
        pub fn remove_debug_exit();
        pub fn push_input(bytes: &[u8]);
        pub fn push_input_on(port: &str, bytes: &[u8]) -> bool;
        pub fn press_power_button();
        pub fn take_debug_output() -> Vec<u8>;
        pub fn take_failures() -> Vec<DeviceFailure>;
        pub fn finish() -> Vec<DeviceFailure>;

        pub fn set_port_time(ns: u64);
        pub fn set_alarm(ns: u64);
        pub fn set_ns_per_instruction(ns: NonZeroU16);
        pub fn set_time_of_day(since_1970: Duration);
        pub fn skip_idle_to(ns: u64);
        pub fn skip_idle() -> bool;
        pub fn switch_to(processor: usize, retired: u64, sharers: u64);
        pub fn serve(processor: usize, ns: u64);

        pub fn lapic_mut(processor: usize) -> &mut LocalApic;
        pub fn take_signal(processor: usize) -> Option<Signal>;
        pub fn record_interrupts();
        pub fn take_history() -> Vec<ApicEvent>;
        pub fn use_host_controllers();
        pub fn use_split_irqchip();
        pub fn take_line_changes() -> impl Iterator<Item = (u32, bool)> + use<>;
        pub fn divert_messages();
        pub fn take_messages() -> Vec<MsiMessage>;
        pub fn end_of_interrupt(vector: u8);
        pub fn acknowledge_pic() -> Option<u8>;

        pub fn save() -> Result<SavedBoard, SaveError>;
        pub fn restore(saved: &SavedBoard) -> Result<(), SaveError>;
        pub fn contents() -> Vec<(usize, u64)>;
        pub fn compare_contents(saved: &[(usize, u64)]) -> Result<(), SaveError>;
    }

    /// Like [`skip_idle`](Self::skip_idle), but with the wakeup condition `woken`, for SMP guests.
    pub fn skip_idle_until(&mut self, woken: impl Fn(&Self) -> bool) -> bool {
        // Run the loop here rather than in the chipset, because `woken` may inspect this crate's
        // devices.
        for _ in 0..Self::IDLE_STEPS {
            if woken(self) || self.outcome().is_some() {
                return true;
            }
            let Some(deadline) = self.next_deadline() else {
                return false;
            };
            self.skip_idle_to(deadline);
        }
        true
    }
}

#[cfg(feature = "iommu")]
impl Board {
    forward! { &self =>
        #[must_use] pub fn remapping_counters() -> Option<(Counters, IotlbCounters)>;
        #[must_use] pub fn assigned() -> Option<AssignedCounts>;
        #[must_use] pub fn assigned_failure() -> Option<&std::io::Error>;
    }

    forward! { &mut self =>
        pub fn assign(config: AssignedConfig) -> Result<(), AssignError>;
    }
}

// The lint ensures that every method is forwarded, so that a trait's default cannot hide the
// chipset's implementation.
#[warn(clippy::missing_trait_methods)]
impl PortIo for Board {
    forward! { &self =>
        fn takes_strings() -> bool;
        fn takes_string_writes() -> bool;
    }

    forward! { &mut self =>
        fn port_read(port: u16, data: &mut [u8]);
        fn port_write(port: u16, data: &[u8]);
        fn must_wait() -> bool;
        fn port_read_string(port: u16, size: usize, data: &mut [u8]);
        fn port_write_string(port: u16, size: usize, data: &[u8]);
    }
}

#[warn(clippy::missing_trait_methods)]
impl Mmio for Board {
    forward! { &mut self =>
        fn mmio_read(gpa: u64, data: &mut [u8]);
        fn mmio_write(gpa: u64, data: &[u8]);
        fn take_written() -> Option<(u64, u64)>;
    }
}

#[warn(clippy::missing_trait_methods)]
impl InterruptSource for Board {
    forward! { &mut self =>
        fn interrupt_pending() -> bool;
        fn acknowledge() -> Option<u8>;
        fn take_nmi() -> bool;
        fn task_priority() -> u8;
        fn set_task_priority(class: u8);
        fn apic_enabled() -> bool;
        fn msr_read(index: u32) -> Option<u64>;
        fn msr_write(index: u32, value: u64) -> bool;
        fn msr_access(index: u32, written: Option<u64>, refuses: bool) -> Option<MsrAnswer>;
        fn hypercall(registers: [u64; 5], cpl: u8, is_long: bool) -> Option<u64>;
    }
}

#[warn(clippy::missing_trait_methods)]
impl Clock for Board {
    forward! { &mut self =>
        fn set_retired(retired: u64);
        fn tsc() -> u64;
        fn steady_tsc() -> Option<SteadyTsc>;
        fn deadline() -> u64;
    }
}

#[warn(clippy::missing_trait_methods)]
impl NativeTime for Board {
    forward! { &mut self =>
        fn time_left() -> Option<Duration>;
        fn pass(time: Duration);
        fn is_interrupted() -> bool;
        fn is_over() -> bool;
    }
}
