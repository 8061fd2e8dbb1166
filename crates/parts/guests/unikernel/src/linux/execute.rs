//! Implements `execve`.

use alloc::vec::Vec;

use linux_raw_sys::general::SIGKILL;
use syscalls::Errno;

use super::entry::Registers;
use super::process::Process;
use super::space::AddressSpace;
use super::task::Task;
use super::{Result, control, elf, files, initial_stack, signal};

/// Replaces the process's program. An error after the old address space is freed kills the process.
pub(super) fn execve(task: &Task, registers: &mut Registers) -> Result {
    let process = &task.process;
    let path = process.read_c_string(registers.rdi)?.to_vec();
    let path = files::canonicalize(process, &path)?;
    files::check_executable(process, &path)?;
    if !elf::is_supported_program(&path) {
        return Err(Errno::ENOEXEC);
    }
    // Copy the strings now: they are in the address space that is about to be freed.
    let arguments = read_string_array(process, registers.rsi)?;
    let environment = read_string_array(process, registers.rdx)?;
    let space = AddressSpace::new()?;
    control::close_on_exec(process);
    process.actions.reset_handlers();
    task.reset_for_exec();
    process.replace_address_space(space);
    let started = elf::load(process, &path).and_then(|program| {
        let begun = initial_stack::build(process, &program, &path, &arguments, &environment);
        begun.map_err(|error| alloc::format!("no memory for its stack: {error}"))
    });
    match started {
        Ok(new) => {
            *registers = new;
            Ok(registers.rax)
        }
        Err(reason) => {
            println!("unikernel: {reason}");
            signal::send(task, SIGKILL as usize)
        }
    }
}

/// Reads a null-terminated array of C strings from the program's memory.
fn read_string_array(process: &Process, mut list: usize) -> Result<Vec<Vec<u8>>> {
    let mut strings = Vec::new();
    while list != 0 {
        let text = process.read::<usize>(list)?;
        if text == 0 {
            break;
        }
        if strings.len() == ARGUMENTS_MAX {
            return Err(Errno::E2BIG);
        }
        strings.push(process.read_c_string(text)?.to_vec());
        list += 8;
    }
    Ok(strings)
}

const ARGUMENTS_MAX: usize = 1 << 16;
