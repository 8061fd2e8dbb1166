// For the documentation's examples: a processor in real mode, before `code` at 0x7c00.
|code: &[u8]| {
    use x86_dbt::vm_memory::{GuestAddress, GuestMemoryMmap};
    use x86_dbt::{Cpu, Cpuid, Features, Ram, Segment, Vendor};

    let memory = GuestMemoryMmap::<()>::from_ranges(&[(GuestAddress(0), 1 << 20)]).unwrap();
    let cpuid = Cpuid::new(Vendor::Amd, Features::ALL, 0);
    let mut cpu = Cpu::new(cpuid, Ram::new(memory).unwrap()).unwrap();
    let mut state = cpu.state();
    state.segments = [Segment::real(0); 6];
    state.registers.rip = 0x7c00;
    cpu.set_state(&state);
    cpu.write_linear(0x7c00, code);
    cpu
}
