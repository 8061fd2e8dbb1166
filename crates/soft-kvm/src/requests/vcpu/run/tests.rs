use crate::devices::irqchip::Access;
use crate::requests::argument::Argument;
use crate::requests::codes;
use crate::requests::objects::{self, Object};
use crate::vm::Machine;

fn number(number: usize) -> Argument {
    // SAFETY: the requests below take numbers.
    unsafe { Argument::new(std::ptr::without_provenance_mut(number)) }
}

#[test]
fn a_second_start_up_message_keeps_no_processor_awake() {
    const COMMAND: u64 = 0xfee0_0300;
    let machine = Machine::new();
    machine.ioctl(codes::CREATE_IRQCHIP, number(0)).unwrap();
    machine.ioctl(codes::CREATE_VCPU, number(0)).unwrap();
    let file = machine.ioctl(codes::CREATE_VCPU, number(1)).unwrap();
    let Some(Object::Processor(second)) = objects::get(file) else {
        panic!("no processor");
    };
    let send = |command: u32| {
        let mut chips = machine.chips().unwrap();
        chips.memory(COMMAND + 16, 0, Access::Write(&[0, 0, 0, 1]));
        chips.memory(COMMAND, 0, Access::Write(&command.to_le_bytes()));
    };
    let has_event = || machine.chips().unwrap().has_event(1, true);
    let is_started = || second.is_started(&mut second.seat.guest());
    assert!(!is_started());
    for command in [0x4500, 0x4608, 0x4608] {
        send(command);
        assert!(has_event());
        assert_eq!(is_started(), command != 0x4500);
        assert!(!has_event(), "{command:#x} is done with");
    }
}

#[test]
fn a_processor_that_has_run_keeps_its_model() {
    let machine = Machine::new();
    let file = machine.ioctl(codes::CREATE_VCPU, number(0)).unwrap();
    let Some(Object::Processor(processor)) = objects::get(file) else {
        panic!("no processor");
    };
    let model = || processor.seat.guest().cpuid.clone();
    let first = model();
    // The VMM has set no entries before, so that an empty list is no change for KVM.
    processor.seat.guest().has_run = true;
    assert_eq!(
        processor.describe(&mut processor.seat.guest(), Vec::new()),
        Ok(0)
    );
    assert_eq!(model(), first);
    processor.seat.guest().has_run = false;
    assert_eq!(
        processor.describe(&mut processor.seat.guest(), Vec::new()),
        Ok(0)
    );
    assert_ne!(model(), first);
}
