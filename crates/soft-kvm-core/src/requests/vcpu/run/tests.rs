use crate::devices::irqchip::Access;
use crate::requests::argument::Argument;
use crate::requests::codes;
use crate::requests::objects::{self, Object};
use crate::vm::Vm;

fn number(number: usize) -> Argument {
    // SAFETY: the requests below take numbers.
    unsafe { Argument::new(std::ptr::without_provenance_mut(number)) }
}

#[test]
fn second_sipi_leaves_no_pending_event() {
    const COMMAND: u64 = 0xfee0_0300;
    let vm = Vm::new();
    vm.ioctl(codes::CREATE_IRQCHIP, number(0)).unwrap();
    vm.ioctl(codes::CREATE_VCPU, number(0)).unwrap();
    let file = vm.ioctl(codes::CREATE_VCPU, number(1)).unwrap();
    let Some(Object::Vcpu(second)) = objects::get(file) else {
        panic!("not a vCPU");
    };
    let send = |command: u32| {
        let mut irqchip = vm.irqchip().unwrap();
        irqchip.access_mmio(COMMAND + 16, 0, Access::Write(&[0, 0, 0, 1]));
        irqchip.access_mmio(COMMAND, 0, Access::Write(&command.to_le_bytes()));
    };
    let has_event = || vm.irqchip().unwrap().has_event(1, true);
    let is_started = || second.is_started(&mut second.handle.lock());
    assert!(!is_started());
    for command in [0x4500, 0x4608, 0x4608] {
        send(command);
        assert!(has_event());
        assert_eq!(is_started(), command != 0x4500);
        assert!(!has_event(), "{command:#x} was consumed");
    }
}

#[test]
fn cpu_model_is_fixed_after_first_run() {
    let vm = Vm::new();
    let file = vm.ioctl(codes::CREATE_VCPU, number(0)).unwrap();
    let Some(Object::Vcpu(vcpu)) = objects::get(file) else {
        panic!("not a vCPU");
    };
    let model = || vcpu.handle.lock().cpuid.clone();
    let first = model();
    // The VMM has set no entries before, so that an empty list is no change for KVM.
    vcpu.handle.lock().has_run = true;
    assert_eq!(vcpu.set_cpuid(&mut vcpu.handle.lock(), Vec::new()), Ok(0));
    assert_eq!(model(), first);
    vcpu.handle.lock().has_run = false;
    assert_eq!(vcpu.set_cpuid(&mut vcpu.handle.lock(), Vec::new()), Ok(0));
    assert_ne!(model(), first);
}
