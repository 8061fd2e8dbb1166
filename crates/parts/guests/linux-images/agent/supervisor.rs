//! The supervisor: sets up a run according to the host's plan, starts the command, and reports its
//! exit.
//!
//! If `/etc/plan` does not exist, the guest asks the host for a plan. The host may take a snapshot
//! while the guest waits, so all setup that is independent of the run happens before that request.

mod command;
mod discarded;
mod flush;
mod kernel_log;
mod network;
mod ports;
mod private;
mod processes;
mod program;
mod steps;
mod streams;
mod terminal;
mod udev;

use core::ffi::CStr;

use crate::linux::*;
use crate::{plan, tracepoint};
use command::Command;
use flush::Flusher;
use ports::Ports;
use program::Environment;
use steps::{Fields, Steps};

/// The maximum size of a plan. It is several times Linux's limit for arguments and environment
/// variables, because quoting makes them longer.
const PLAN_MAX: usize = 32 << 20;

/// Runs the supervisor. `device` is the name prefix of the ports for stdout and stderr (`ttyS` or
/// `hvc`), or `None` if the command runs on the console.
pub fn main(device: Option<&CStr>) -> Result<()> {
    protect();
    let ports = Ports::open(device)?;
    let own = syscall!(GETPID);
    match supervise(&ports) {
        Err(error) if syscall!(GETPID) == own => {
            fail(&ports, b"softmetal: cannot run the commands", error)
        }
        result => result,
    }
}

fn supervise(ports: &Ports) -> Result<()> {
    let mut command = Command::new(ports)?;
    let mut environment = Environment::new()?;
    let buffer = allocate(PLAN_MAX)?;
    let length = match syscall!(OPENAT, AT_FDCWD, c"/etc/plan", O_CLOEXEC) {
        Ok(file) => read_full(file, buffer)?,
        Err(_) => {
            if syscall!(ACCESS, c"/sys/bus/virtio/drivers/virtiofs").is_ok() {
                let _ = tracepoint::register();
            }
            ports.receive_plan(buffer)?
        }
    };
    execute_plan(
        Steps::new(&buffer[..length]),
        ports,
        &mut command,
        &mut environment,
    )
}

fn execute_plan(
    mut steps: Steps<'_>,
    ports: &Ports,
    command: &mut Command<'_>,
    environment: &mut Environment,
) -> Result<()> {
    let mut flusher = Flusher::default();
    let mut result = Ok(());
    while let Some((operation, condition, mut fields)) = steps.next() {
        match (condition, result) {
            (plan::ALWAYS, _) | (plan::AFTER_SUCCESS, Ok(())) | (plan::AFTER_FAILURE, Err(_)) => {}
            _ => continue,
        }
        result = match operation {
            plan::SYSTEM_CALL => {
                call(fields.number(), &[(); 6].map(|()| fields.number())).map(drop)
            }
            plan::CREATE_DIRECTORY => create_directory(fields.bytes()),
            plan::APPEND => append(fields.path(), fields.number(), fields.bytes()),
            plan::COPY => copy(fields.path(), fields.path()),
            plan::RUN => run(environment, fields),
            plan::EXECUTE => environment.execute(fields),
            plan::SET_VARIABLE => {
                environment.set(fields.bytes());
                Ok(())
            }
            plan::RESEED => reseed(fields.bytes()),
            plan::SET_TIME => ports.set_time(),
            plan::RELAY_KERNEL_LOG => command.kernel_log.relay(fields.number() != 0),
            plan::OPEN_TERMINAL => command.open_terminal(fields.bytes(), fields.bytes()),
            plan::USE_TERMINAL => command.use_terminal(fields.number() as usize),
            plan::USE_OTHER_TERMINAL => {
                command.use_other_terminal(fields.number() as usize, fields.bytes())
            }
            plan::USE_INPUT_FILE => {
                command.use_input_file(fields.path(), [(); 3].map(|()| fields.number()))
            }
            plan::CLOSE_STREAM => {
                command.close_stream(fields.number() as usize);
                Ok(())
            }
            plan::SPAWN => {
                if command.fork([(); 3].map(|()| fields.number() != 0))? != 0 {
                    steps.skip_to(plan::WAIT);
                }
                Ok(())
            }
            plan::WAIT => Ok(command.wait()?),
            plan::REPORT_DISCARDED => discarded::report(ports, fields),
            plan::REPORT_FILES_IN_DEV => discarded::report_files_in_dev(ports),
            plan::FINISH => command.finish(),
            plan::COPY_METADATA => private::copy_metadata(fields.path(), fields.path()),
            plan::WRITE_BACK => private::write_back(fields.path()),
            plan::FLUSH => flusher.flush(ports),
            plan::LISTEN_FOR_UDEV => command.listen_for_udev(fields.path(), fields.path()),
            plan::USE_INPUT_SERVER => command.input.use_server(fields.path()),
            plan::DRAIN_NETWORK => network::drain(ports),
            plan::POWER_OFF => {
                let _ = flusher.flush(ports);
                command.kernel_log.flush(ports);
                power_off(ports, fields.number(), fields.number())
            }
            plan::FAIL => {
                command.kernel_log.flush(ports);
                fail(ports, fields.bytes(), result.err().unwrap_or(0))
            }
            plan::PROBE => syscall!(OPENAT, AT_FDCWD, fields.path()).map(close),
            _ => return Err(EINVAL),
        };
    }
    result
}

fn create_directory(path: &[u8]) -> Result<()> {
    let create = |end: usize| {
        let mut name = [0; PATH_MAX + 1];
        name[..end].copy_from_slice(&path[..end]);
        syscall!(MKDIR, &name, 0o755).map(drop)
    };
    if path.len() > PATH_MAX {
        return Err(EINVAL);
    }
    if create(path.len()) == Err(ENOENT) {
        for end in (1..path.len()).filter(|&end| path[end] == b'/') {
            let _ = create(end);
        }
        create(path.len())?;
    }
    Ok(())
}

fn append(path: &CStr, mode: i64, bytes: &[u8]) -> Result<()> {
    let file = syscall!(OPENAT, AT_FDCWD, path, O_WRONLY | O_CREAT | O_APPEND, mode)?;
    let result = write_all(file, bytes);
    close(file);
    result
}

fn copy(from: &CStr, to: &CStr) -> Result<()> {
    let from = syscall!(OPENAT, AT_FDCWD, from, O_CLOEXEC)?;
    let mut buffer = [0; 4096];
    while let length @ 1.. = read_full(from, &mut buffer)? {
        append(to, 0o644, &buffer[..length])?;
    }
    close(from);
    Ok(())
}

fn run(environment: &mut Environment, arguments: Fields<'_>) -> Result<()> {
    let mut status = 0_i32;
    syscall!(
        WAIT4,
        spawn(|| environment.execute(arguments))?,
        &mut status
    )?;
    (status == 0).then_some(()).ok_or(i64::from(status >> 8))
}

fn reseed(seed: &[u8]) -> Result<()> {
    let file = syscall!(OPENAT, AT_FDCWD, c"/dev/urandom", O_WRONLY | O_CLOEXEC)?;
    write_all(file, seed)?;
    syscall!(IOCTL, file, RNDRESEEDCRNG).map(drop)
}

fn fail(ports: &Ports, message: &[u8], error: i64) -> ! {
    let console = syscall!(OPENAT, AT_FDCWD, c"/dev/console", O_WRONLY | O_NOCTTY);
    let console = console.unwrap_or(ports::CONSOLE);
    let cause = match error {
        ENOENT => Text::of(format_args!(": No such file or directory\n")),
        ENODEV => Text::of(format_args!(": No such device\n")),
        _ => Text::of(format_args!(": os error {error}\n")),
    };
    let _ = write_all(console, message).and_then(|()| write_all(console, cause.as_bytes()));
    ports::drain(console);
    let _ = Flusher::default().flush(ports);
    exit(power_off(ports, 0, 0))
}

fn power_off(ports: &Ports, port: i64, value: i64) -> Result<()> {
    ports.drain();
    ports.report(format_args!("finished"));
    ports::drain(ports.control);
    if port != 0 && syscall!(IOPERM, port, 2, 1).is_ok() {
        // SAFETY: The write has no effect on memory.
        unsafe { core::arch::asm!("out dx, ax", in("dx") port as u16, in("ax") value as u16) };
    }
    syscall!(REBOOT, REBOOT_MAGIC1, REBOOT_MAGIC2, REBOOT_POWER_OFF).map(drop)
}
