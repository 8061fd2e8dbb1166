//! Views are transparent wrappers around a [`Cpu`] that group its specialized methods. Each method
//! is defined in the module that implements the feature.
#![expect(unsafe_code, reason = "casts references to transparent wrappers")]

use std::ptr;

use super::Cpu;

macro_rules! view {
    ($(#[$doc:meta])* $view:ident, $get_mut:ident $(, $get:ident)?) => {
        $(#[$doc])*
        #[derive(Debug)]
        #[repr(transparent)]
        pub struct $view(pub(crate) Cpu);

        impl Cpu {
            $(
                #[doc = concat!("The [`", stringify!($view), "`] view, for reading.")]
                #[inline(always)]
                #[must_use]
                pub fn $get(&self) -> &$view {
                    // SAFETY: the view is a transparent wrapper without invariants of its own.
                    unsafe { &*ptr::from_ref(self).cast() }
                }
            )?

            #[doc = concat!("The [`", stringify!($view), "`] view.")]
            #[inline(always)]
            #[must_use]
            pub fn $get_mut(&mut self) -> &mut $view {
                // SAFETY: the view is a transparent wrapper without invariants of its own.
                unsafe { &mut *ptr::from_mut(self).cast() }
            }
        }
    };
}

view! {
    /// Breakpoints, watchpoints and single steps, which the guest cannot observe.
    ///
    /// ```
    /// # use x86_dbt::*;
    /// # let guest = include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doc/guest.rs"));
    /// # let mut cpu = guest(b"\x40\xeb\xfd");
    /// // The guest, at 0x7c00: inc ax; jmp 0x7c00
    /// cpu.debug_mut().add_breakpoint(0x7c01);
    /// let hit = ExitReason::Debug(x86_dbt::debug::StopReason::Address(0x7c01));
    /// assert_eq!(cpu.resume(&mut Isolated, 100), hit);
    /// assert_eq!(cpu.debug_mut().step(&mut Isolated), None);
    /// assert_eq!(cpu.registers().rip, 0x7c00);
    /// ```
    Debugger, debug_mut
}

view! {
    /// Instruction counts and edge coverage.
    ///
    /// ```
    /// # use x86_dbt::*;
    /// # let guest = include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doc/guest.rs"));
    /// # let mut cpu = guest(b"\x40\xeb\xfd");
    /// // The guest, at 0x7c00: inc ax; jmp 0x7c00
    /// cpu.profile_mut().set_coverage(true);
    /// cpu.resume(&mut Isolated, 100);
    /// assert_eq!(cpu.profile_mut().take_new_code(), [0x7c00]);
    /// assert!(cpu.profile().edges().iter().any(|&count| count > 40));
    /// ```
    Profiler, profile_mut, profile
}

view! {
    /// A hypervisor's controls: event injection, INIT and SIPI, MSRs and the TSC.
    ///
    /// ```
    /// # use x86_dbt::*;
    /// # let guest = include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doc/guest.rs"));
    /// # let mut cpu = guest(b"\xf4\x40\xf4");
    /// // The guest, at 0x7c00: hlt; inc ax; hlt
    /// assert_eq!(cpu.resume(&mut Isolated, 100), ExitReason::Halt);
    /// cpu.vmm_mut().wake();
    /// cpu.resume(&mut Isolated, 100);
    /// assert_eq!(cpu.registers().gpr[0], 1);
    /// ```
    Vmm, vmm_mut, vmm
}

view! {
    /// The TLB, shadow paging, and externally written memory.
    ///
    /// ```
    /// # use x86_dbt::*;
    /// # let guest = include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doc/guest.rs"));
    /// # let mut cpu = guest(b"\x40\xeb\xfd");
    /// cpu.mmu_mut().set_a20(false);
    /// assert_eq!(cpu.physical_address(0x10_7c00), Some(0x7c00));
    /// ```
    Mmu, mmu_mut, mmu
}

view! {
    /// The translator's settings, counters and code listings. None of them affects the guest's
    /// behaviour.
    ///
    /// ```
    /// # use x86_dbt::*;
    /// # let guest = include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doc/guest.rs"));
    /// # let mut cpu = guest(b"\x40\xeb\xfd");
    /// // The guest, at 0x7c00: inc ax; jmp 0x7c00
    /// cpu.jit_mut().set_threshold(Some(2));
    /// cpu.resume(&mut Isolated, 1_000);
    /// assert_eq!(cpu.jit().translated_block(0x7c00), Some(0x7c00));
    /// ```
    Jit, jit_mut, jit
}

view! {
    /// Support for running the guest's 64-bit programs directly on the host.
    ///
    /// ```
    /// # use x86_dbt::*;
    /// # let guest = include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doc/guest.rs"));
    /// # let mut cpu = guest(b"\x40\xeb\xfd");
    /// // The guest, at 0x7c00: inc ax; jmp 0x7c00
    /// use x86_dbt::internal::native::{UserStops, UserUnfit};
    /// cpu.native_mut().set_address_spaces(UserStops::Always);
    /// // It never leaves ring 0, so there is no `ExitReason::UserMode`.
    /// assert_eq!(cpu.resume(&mut Isolated, 100), ExitReason::Deadline);
    /// assert_eq!(cpu.native().context(), Err(UserUnfit::Busy));
    /// ```
    Native, native_mut, native
}

view! {
    /// State and counters of nested virtualization: SVM and VMX.
    ///
    /// ```
    /// # use x86_dbt::*;
    /// # let guest = include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doc/guest.rs"));
    /// # let mut cpu = guest(b"\x40\xeb\xfd");
    /// assert!(!cpu.nested().is_in_guest());
    /// // The processor was made without `Cpuid::with_svm`.
    /// assert!(cpu.nested().svm_state().is_none());
    /// ```
    Nested, nested_mut, nested
}
