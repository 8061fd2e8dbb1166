//! Starts the host's udev when the command first needs it, as systemd's socket activation does.
//!
//! Most commands never create a block device, and starting udev would delay them.

use core::ffi::CStr;

use super::streams::CLOSED;
use crate::linux::*;

const BLOCK_DEVICE: &[u8] = b"\0SUBSYSTEM=block\0";
/// Events queue up while udev starts.
const QUEUE_BYTES: i32 = 16 << 20;

pub struct Udev {
    /// The control socket, and the socket for the kernel's events.
    sockets: [Fd; 2],
    path: Text,
    inode: u64,
    program: Text,
}

impl Udev {
    /// Executes [`LISTEN_FOR_UDEV`](crate::plan::LISTEN_FOR_UDEV).
    pub fn listen(path: &CStr, program: &CStr) -> Result<Self> {
        let flags = O_CLOEXEC | O_NONBLOCK;
        let events = syscall!(SOCKET, AF_NETLINK, SOCK_RAW | flags, NETLINK_KOBJECT_UEVENT)?;
        syscall!(
            SETSOCKOPT,
            events,
            SOL_SOCKET,
            SO_RCVBUFFORCE,
            &QUEUE_BYTES,
            4
        )?;
        // udev drops an event without its sender's credentials, and does not ask for them itself.
        syscall!(SETSOCKOPT, events, SOL_SOCKET, SO_PASSCRED, &1_i32, 4)?;
        syscall!(BIND, events, &[AF_NETLINK as u32, 0, 1], 12)?;
        let control = syscall!(SOCKET, AF_UNIX, SOCK_SEQPACKET | flags)?;
        syscall!(SETSOCKOPT, control, SOL_SOCKET, SO_PASSCRED, &1_i32, 4)?;
        // `struct sockaddr_un`.
        let mut address = [0_u8; 110];
        address[0] = AF_UNIX as u8;
        let name = address.get_mut(2..2 + path.count_bytes()).ok_or(EINVAL)?;
        name.copy_from_slice(path.to_bytes());
        syscall!(BIND, control, &address, 110)?;
        syscall!(LISTEN, control, 128)?;
        let text = |path: &CStr| Text::of(format_args!("{}", path.to_str().unwrap_or_default()));
        Ok(Self {
            sockets: [control, events],
            path: text(path),
            inode: inode(path)?,
            program: text(program),
        })
    }

    pub fn awaited(this: Option<&Self>) -> [[i32; 2]; 2] {
        let sockets = this.map_or([CLOSED; 2], |udev| udev.sockets);
        sockets.map(|socket| [socket as i32, POLLIN])
    }

    /// Drops the events of other devices, and returns whether that of a block device is next.
    pub fn has_block_event(&self, buffer: &mut [u8]) -> bool {
        let size = buffer.len() as i64;
        while let Ok(length) = syscall!(RECVFROM, self.sockets[1], &mut *buffer, size, MSG_PEEK) {
            let mut parts = buffer[..length as usize].windows(BLOCK_DEVICE.len());
            if parts.any(|part| part == BLOCK_DEVICE) {
                return true;
            }
            let _ = syscall!(RECVFROM, self.sockets[1], &mut *buffer, size);
        }
        false
    }

    /// Hands the sockets to udev, unless the command has started its own, which replaces the
    /// socket.
    pub fn start(self) {
        if inode(self.path.as_c_str()) == Ok(self.inode) {
            let _ = spawn(|| self.execute());
        }
        self.sockets.into_iter().for_each(close);
    }

    fn execute(&self) -> Result<()> {
        syscall!(SETSID)?;
        syscall!(CHROOT, c"/..")?;
        syscall!(CHDIR, c"/")?;
        let null = syscall!(OPENAT, AT_FDCWD, c"/dev/null", O_RDWR | O_CLOEXEC)?;
        let [control, events] = self.sockets;
        // The ports have the lowest descriptors, so none of these is overwritten.
        for (number, file) in (0..).zip([null, null, null, control, events]) {
            syscall!(DUP2, file, number)?;
        }
        let pid = Text::of(format_args!("LISTEN_PID={}", syscall!(GETPID)?));
        let variables = [
            pid.as_c_str().register(),
            c"LISTEN_FDS=2".register(),
            c"PATH=/usr/sbin:/usr/bin:/sbin:/bin".register(),
            c"SYSTEMD_LOG_TARGET=null".register(),
            0,
        ];
        let program = self.program.as_c_str();
        syscall!(RT_SIGPROCMASK, SIG_SETMASK, &0_u64, 0, 8)?;
        syscall!(EXECVE, program, &[program.register(), 0], &variables).map(drop)
    }
}

fn inode(path: &CStr) -> Result<u64> {
    let mut status = [0_u64; 18];
    syscall!(NEWFSTATAT, AT_FDCWD, path, &mut status)?;
    Ok(status[1])
}
