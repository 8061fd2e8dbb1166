#![doc = include_str!("../README.md")]
#![expect(
    clippy::cast_possible_truncation,
    reason = "KVM's structures have lengths and numbers in words of many sizes"
)]

mod allocator;
mod argument;
mod chips;
mod clock;
mod cpuid;
mod delay;
mod eventfd;
mod fork;
mod guest;
mod host;
mod host_memory;
mod hypercalls;
mod interpose;
mod ioeventfd;
mod irqfd;
mod machine;
mod mce;
mod msr_exits;
mod msrs;
mod native;
mod nmis;
mod objects;
mod paravirt;
mod pending;
mod platform;
mod processor;
mod request;
mod routes;
mod run_page;
mod seat;
mod signals;
mod sleep;
mod slots;
mod system;
mod zones;

use std::ffi::c_int;

use argument::Argument;
use objects::Object;

/// What a request answers: a number, or the number of an error.
type Answer = Result<c_int, c_int>;

/// `EINVAL` unless `is_valid`.
fn require(is_valid: bool) -> Answer {
    if is_valid { Ok(0) } else { Err(libc::EINVAL) }
}

fn errno() -> c_int {
    std::io::Error::last_os_error()
        .raw_os_error()
        .unwrap_or(libc::EIO)
}

fn ioctl(object: &Object, request: u32, argument: Argument) -> Answer {
    let _internal = host_memory::Internal::enter();
    match object {
        Object::System => system::ioctl(request, argument),
        Object::Machine(machine) => machine.ioctl(request, argument),
        Object::Processor(processor) => processor.ioctl(request, argument),
        Object::Foreign => Err(libc::EIO),
    }
}
