//! Encodes the steps that the guest's supervisor takes.

#[path = "../../agent/plan.rs"]
pub(super) mod code;

use super::CANNOT;

/// x86-64 Linux system call numbers, independent of the host's architecture.
#[derive(Clone, Copy)]
pub(super) enum Call {
    Write = 1,
    Lseek = 8,
    Sigaction = 13,
    Access = 21,
    Chdir = 80,
    Mkdir = 83,
    Symlink = 88,
    Chmod = 90,
    Fchmod = 91,
    Chown = 92,
    Umask = 95,
    Setgroups = 116,
    Mknod = 133,
    Setpriority = 141,
    Setrlimit = 160,
    Chroot = 161,
    Mount = 165,
    Umount = 166,
    Sethostname = 170,
    Setxattr = 188,
}

pub(super) const SEEK_CUR: i64 = 1;
pub(super) const W_OK: i64 = 2;
pub(super) const MS_RDONLY: i64 = 1;
pub(super) const MS_REMOUNT: i64 = 1 << 5;
pub(super) const MS_NOATIME: i64 = 1 << 10;
pub(super) const MS_BIND: i64 = 1 << 12;
pub(super) const MS_REC: i64 = 1 << 14;

#[derive(Clone, Copy)]
pub(super) enum Field<'a> {
    Number(i64),
    Text(&'a str),
    Bytes(&'a [u8]),
}

use Field::{Bytes, Number, Text};

/// An encoded list of steps. As in a shell script, a failed step does not end the plan.
#[derive(Clone, Debug, Default)]
pub(super) struct Plan {
    pub(super) bytes: Vec<u8>,
    condition: Option<u8>,
}

impl Plan {
    pub(super) fn step(&mut self, operation: u8, fields: &[Field<'_>]) -> &mut Self {
        let condition = self.condition.take().unwrap_or(code::ALWAYS);
        self.bytes.extend([operation, condition]);
        self.push_number(fields.len() as u64);
        for field in fields {
            match field {
                Number(number) => {
                    self.push_number(code::NUMBER);
                    self.push_number(number.cast_unsigned());
                }
                Text(text) => self.push_string(text.as_bytes()),
                Bytes(bytes) => self.push_string(bytes),
            }
        }
        self
    }

    fn push_number(&mut self, mut number: u64) {
        while number >= 0x80 {
            self.bytes.push(number.to_le_bytes()[0] | 0x80);
            number >>= 7;
        }
        self.bytes.push(number.to_le_bytes()[0]);
    }

    fn push_string(&mut self, bytes: &[u8]) {
        self.push_number(bytes.len() as u64 + 1);
        self.bytes.extend(bytes.iter().chain(&[0]));
    }

    /// Makes the next step conditional on the previous one's success, like a shell's `&&`.
    pub(super) fn and(&mut self) -> &mut Self {
        self.condition = Some(code::AFTER_SUCCESS);
        self
    }

    /// Makes the next step conditional on the previous one's failure, like a shell's `||`.
    pub(super) fn or(&mut self) -> &mut Self {
        self.condition = Some(code::AFTER_FAILURE);
        self
    }

    /// Ends the run if the last step has failed.
    pub(super) fn or_fail(&mut self, action: &str) {
        let message = format!("{CANNOT}{action}");
        self.or().step(code::FAIL, &[Text(&message)]);
    }

    pub(super) fn call(&mut self, call: Call, arguments: &[Field<'_>]) -> &mut Self {
        let fields = [&[Number(call as i64)], arguments].concat();
        self.step(code::SYSTEM_CALL, &fields)
    }

    pub(super) fn mount(
        &mut self,
        [source, target, kind]: [&str; 3],
        flags: i64,
        options: &str,
    ) -> &mut Self {
        let arguments = [
            Text(source),
            Text(target),
            Text(kind),
            Number(flags),
            Text(options),
        ];
        self.call(Call::Mount, &arguments)
    }

    pub(super) fn bind(&mut self, source: &str, target: &str, flags: i64) -> &mut Self {
        self.mount([source, target, ""], MS_BIND | flags, "")
    }

    /// Adds a `RUN` or `EXECUTE` step. `words` are the program's path and its arguments.
    pub(super) fn program_step(&mut self, operation: u8, words: &[&str]) -> &mut Self {
        let fields: Vec<_> = words[..1]
            .iter()
            .chain(words)
            .map(|word| Text(word))
            .collect();
        self.step(operation, &fields)
    }

    pub(super) fn create_directory(&mut self, path: &str) -> &mut Self {
        self.step(code::CREATE_DIRECTORY, &[Text(path)])
    }

    pub(super) fn append(&mut self, path: &str, mode: u32, text: &str) -> &mut Self {
        self.step(code::APPEND, &[Text(path), Number(mode.into()), Text(text)])
    }

    pub(super) fn set_attribute(&mut self, path: &str, name: &str, value: &[u8]) -> &mut Self {
        let length = Number(i64::try_from(value.len()).unwrap_or(0));
        self.call(
            Call::Setxattr,
            &[Text(path), Text(name), Bytes(value), length],
        )
    }

    /// Writes to stderr, which is the console until the command's process exists.
    pub(super) fn print(&mut self, text: &str) -> &mut Self {
        let length = i64::try_from(text.len()).unwrap_or(0);
        self.call(Call::Write, &[Number(2), Text(text), Number(length)])
    }
}
