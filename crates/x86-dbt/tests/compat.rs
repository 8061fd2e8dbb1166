//! Tests that the API of earlier releases still compiles and behaves the same.
#![expect(deprecated)]

#[expect(unused_imports, reason = "each name must resolve")]
use x86_dbt::{
    CRYSTAL_HZ, Checkpoint, Clock, Cluster, ClusterPolicy, ClusterRole, CodeNews, Counters, Cpu,
    Cpuid, CpuidEntry, ECX_PCID, ECX_TSC_DEADLINE, ECX_X2APIC, EDX_APIC, EDX_FXSR, EDX_MTRR,
    EDX_SSE, EDX_VME, Exception, Exit, ExitCost, Features, GeneratedCode, GuestInstruction,
    HostCode, HotCode, Incomplete, InstructionCounts, InstructionUnit, InterruptSource,
    Interruptibility, InvalidPhysicalBits, InvalidState, Isolated, Kicker, LacksV3, LinearMemory,
    Mmio, MsrAnswer, NativeTime, NestedWalkCounters, NestedWalks, PagingObserver, Platform, PortIo,
    Progress, Ram, RamError, RealTimeBudget, Registers, RemoteCode, SavedCpu, SavedSpace, SavedSvm,
    SavedTlb, SavedTranslation, SavedVmx, Segment, SendCpu, Sensitive, State, Stats, SteadyTsc,
    StopReason, SvmCounters, SvmState, TableRegister, TlbCounters, TlbStats, Translation,
    TranslatorCounters, TranslatorStats, Treatment, UserChanges, UserContext, UserStops, UserUnfit,
    Vector, VectorState, Vendor, VmxState, WatchKind, WatchedAddress, Watchpoint, WriteNotice,
    grow_thread_heap, set_code_listener, warm_up,
};

use crate::common::Guest;
use crate::exits::watched_increment;

const fn assert_unwind_safe<T: std::panic::UnwindSafe + std::panic::RefUnwindSafe>() {}
const _: () = assert_unwind_safe::<x86_dbt::emulator::Snapshot>();

macro_rules! methods {
    ($($name:ident)*) => { $(let _ = Cpu::$name;)* };
}

const _: fn(&mut Cpu) = |cpu| {
    methods! {
        add_stop began_with_user clear_edges clear_shutdown compare_all_code edges enter_user
        expect_guest expect_outside_writes flush_tlb halt has_code has_come_to_user has_paused
        has_stop hot_code init inject_exception inject_interrupt instruction_counts interruptibility
        into_send is_halted is_in_guest is_interruptible kicker leave_user measure_nested_walks
        memory_written msr nested_walks new next_status_flags note_new_code observe_paging
        page_table_root physical_address ram read_linear recent_code registers remove_stop restore
        retired run run_cluster save set_a20 set_clock_stops set_counting set_coverage
        set_exception_stops set_exempt_code set_fx set_interruptibility set_legacy_invlpg
        set_marker_stops set_msr set_pause_exit set_ram set_registers set_speculative_walks
        set_state set_stops set_system_call_stops set_translation set_tsc_adjust set_tsc_offset
        set_user_context set_user_stops set_vector_state set_watches start_up state stats step
        svm_state svm_stats system_calls take_exempt_accesses take_new_code take_stop
        take_user_changes take_written_code ticks tlb_stats touch_user_page translate_ahead
        translated_block translated_by_width translation_at translator_stats trap_after_step
        tsc_offset unwatch user_context user_entries user_tsc vector_state vmx_state wake watch
        watch_code watch_user_code write_linear
    }
    cpu.on_first_writes(drop);
    let _ = (Ram::go_back, Ram::forget, RemoteCode::take_news);
};

#[test]
fn legacy_run_reports_debug_stop_as_deadline() {
    let (
        Guest {
            mut cpu,
            mut platform,
            ..
        },
        events,
    ) = watched_increment();
    assert_eq!(cpu.run(&mut platform, 100), Exit::Deadline);
    assert_eq!((cpu.take_stop(), cpu.has_stop()), (Some(events[0]), true));
    assert_eq!(cpu.run(&mut platform, 100), Exit::Deadline);
    assert_eq!([cpu.take_stop(), cpu.take_stop()], [Some(events[2]), None]);
    assert_eq!(cpu.run(&mut platform, 100), Exit::Halt);
}

#[test]
fn step_returns_none_after_a_watched_access() {
    let (mut guest, events) = watched_increment();
    assert_eq!(guest.cpu.step(&mut guest.platform), None);
    assert_eq!(guest.cpu.take_stop(), Some(events[0]));
}

#[test]
fn run_reports_pause_as_deadline() {
    let mut cpu = Guest::long_mode(|a| a.pause().unwrap()).cpu;
    cpu.set_pause_exit(true);
    assert_eq!(cpu.run(&mut Isolated, 100), Exit::Deadline);
    assert!(cpu.has_paused() && !cpu.has_come_to_user());
}

/// Compiles only if both globs import the same items.
#[test]
fn root_and_native_globs_are_unambiguous() {
    use x86_dbt::{native::*, *};

    let _: Option<(
        Kicker,
        FxState,
        UserChanges,
        UserContext,
        UserStops,
        UserUnfit,
    )> = None;
}
