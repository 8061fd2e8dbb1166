#![doc = include_str!("../README.md")]
#![expect(
    clippy::cast_possible_truncation,
    reason = "KVM's structures have lengths and numbers in words of many sizes"
)]

mod allocator;
mod argument;
mod chips;
mod clock;
mod controllers;
mod cpuid;
mod delay;
mod events;
mod guest;
mod host;
mod hypercalls;
mod interpose;
mod machine;
mod msr_exits;
mod native;
mod nmis;
mod objects;
mod pending;
mod platform;
mod presence;
mod processor;
mod request;
mod routes;
mod run_page;
mod seat;
mod shared_memory;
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

fn ioctl(object: &Object, number: u32, size: usize, argument: Argument) -> Answer {
    match object {
        Object::System => system::ioctl(number, argument),
        Object::Machine(machine) => machine.ioctl(number, argument),
        Object::Processor(processor) => processor.ioctl(number, size, argument),
    }
}
