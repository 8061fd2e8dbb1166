//! KVM holds references to files, not descriptor numbers.

use std::io::Write;

use super::*;

#[test]
fn ioeventfd_outlives_registered_descriptor() {
    let vm = Vm::new(code!("2: out 2, al; out 1, al; jmp 2b"));
    let (mut vcpu, event) = (vm.vcpu(0), eventfd());
    let (assign, deassign) = (2, 6);
    let change = |file: File, flags| {
        request(
            &vm.fd,
            0x79,
            &kvm_ioeventfd {
                addr: 2,
                len: 1,
                fd: file.as_raw_fd(),
                flags,
                ..Default::default()
            },
        )
    };
    assert_eq!(
        change(File::open("/dev/null").unwrap(), assign),
        Err(libc::EINVAL)
    );
    change(event.try_clone().unwrap(), assign).unwrap();
    let unrelated = eventfd();
    assert_eq!(
        (vcpu.run(), take_count(&event), take_count(&unrelated)),
        (IO, 1, 0)
    );
    assert_eq!(change(eventfd(), assign), Err(libc::EEXIST));
    assert_eq!(change(unrelated, deassign), Err(libc::ENOENT));
    change(event.try_clone().unwrap(), deassign).unwrap();
    assert_eq!((vcpu.run(), take_count(&event)), (IO, 0));
}

#[test]
fn irqfd_is_identified_by_its_file() {
    let (vm, mut event) = (Vm::with_irqchip(&[]), eventfd());
    let copies = [(); 3].map(|()| event.try_clone().unwrap());
    let steps = [
        (0, Ok(0)),
        (0, Err(libc::EBUSY)),
        (KVM_IRQFD_FLAG_DEASSIGN, Ok(0)),
    ];
    for (copy, (flags, expected)) in copies.into_iter().zip(steps) {
        let irqfd = kvm_irqfd {
            fd: copy.as_raw_fd().cast_unsigned(),
            gsi: 5,
            flags,
            ..Default::default()
        };
        assert_eq!(request(&vm.fd, 0x76, &irqfd), expected);
    }
    event.write_all(&1_u64.to_ne_bytes()).unwrap();
    vm.fd.get_irqchip(&mut kvm_irqchip::default()).unwrap();
    assert_eq!(take_count(&event), 1);
}

#[test]
fn vm_stays_alive_while_any_duplicate_descriptor_is_open() {
    let is_vm = |file: &File| request(file, 0x48, &0xfffb_c000_u64).is_ok();
    // SAFETY: the test owns both descriptors.
    let replace = |old: &File, new: &File| unsafe { libc::dup2(new.as_raw_fd(), old.as_raw_fd()) };
    // SAFETY: the VM is open until the end of the statement.
    let first = file_from_new_fd(unsafe { libc::dup(Vm::new(&[]).fd.as_raw_fd()) });
    let (second, third) = (first.try_clone().unwrap(), eventfd());
    drop(first);
    replace(&third, &second);
    replace(&second, &eventfd());
    assert!(is_vm(&third) && !is_vm(&second));
}
