//! Executes programs as a shell does.

use core::ffi::CStr;

use super::steps::Fields;
use crate::linux::*;
use crate::runtime;

/// Linux limits arguments and variables, with their pointers, to 6 MiB.
const POINTERS_BYTES: usize = 6 << 20;
const SHELL: [&CStr; 4] = [c"/bin/sh", c"-c", c"exec \"$@\"", c"sh"];
/// The maximum number of inherited environment variables. The kernel and init pass on fewer.
const INHERITED_MAX: usize = 64;

/// The next program's environment. Its memory is allocated before any resource limit applies.
pub struct Environment {
    inherited: [Option<&'static CStr>; INHERITED_MAX],
    pointers: &'static mut [[u8; 8]],
    count: usize,
}

impl Environment {
    pub fn new() -> Result<Self> {
        let mut variables = runtime::environment();
        Ok(Self {
            inherited: core::array::from_fn(|_| variables.next()),
            pointers: allocate(POINTERS_BYTES)?.as_chunks_mut().0,
            count: 0,
        })
    }

    /// Applies `variable`, a field of the plan: sets `NAME=VALUE`, or removes `NAME`.
    pub fn set(&mut self, variable: &[u8]) {
        let name = variable
            .split(|&byte| byte == b'=')
            .next()
            .unwrap_or_default();
        for slot in &mut self.inherited {
            slot.take_if(|old| {
                let old = old.to_bytes();
                old.get(name.len()) == Some(&b'=') && old.starts_with(name)
            });
        }
        if name.len() < variable.len() {
            self.push([variable.register()]);
        }
    }

    /// Executes the program that `fields` describe. Returns only on failure.
    pub fn execute(&mut self, mut fields: Fields<'_>) -> Result<()> {
        self.push(self.inherited.into_iter().flatten().map(Argument::register));
        self.push([0]);
        let (paths, start) = (fields.bytes(), self.count);
        self.push(SHELL.map(Argument::register));
        self.push(core::iter::repeat_with(|| fields.number()).take_while(|&word| word != 0));
        let (variables, arguments) = self.pointers.split_at(start);
        syscall!(RT_SIGPROCMASK, SIG_SETMASK, &0_u64, 0, 8)?;
        let mut paths = paths.split(|&byte| byte == 0);
        if let Some(path) = paths.find(|&path| syscall!(ACCESS, path).is_ok()) {
            let _ = syscall!(EXECVE, path, &arguments[SHELL.len()..], variables);
        }
        // Fall back to the shell, which can run a script without `#!`, continue the search in
        // `PATH`, or print an error message.
        syscall!(EXECVE, SHELL[0], arguments, variables).map(drop)
    }

    fn push(&mut self, addresses: impl IntoIterator<Item = i64>) {
        for address in addresses {
            self.pointers[self.count] = address.to_ne_bytes();
            self.count += 1;
        }
    }
}
