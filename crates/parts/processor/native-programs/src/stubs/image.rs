//! The program of a stub process: an ELF file of two pages, which contains a script of its initial
//! system calls.

use crate::stubs::code;
use crate::stubs::commands::{Call, cpuid_trap_syscall, rdtsc_trap_syscall};
use crate::stubs::filter::{stop_notification_filter, syscall_filter};
use crate::stubs::layout::{
    CALL, CODE, CONTROL, DATA, FIRST_RAM, HEADER, IMAGE_END, ORDERS_END, PAGE, SCRIPT, SHARED,
    SHARED_END, SHARED_IN_CONTROL, SOCKET, STACK, STOPS, USER_END, WINDOW,
};

/// A system call of the script, with its required result, if any.
struct Step {
    what: &'static str,
    call: i64,
    arguments: [u64; 6],
    answer: Option<u64>,
}

/// The stub's executable, and a description of each script step for error messages.
pub(crate) struct Image {
    pub(crate) bytes: Vec<u8>,
    pub(crate) steps: Vec<&'static str>,
}

/// The data that the script's calls refer to.
struct Data(Vec<u8>);

impl Data {
    fn append_words(&mut self, words: &[u64]) -> u64 {
        let at = WINDOW + DATA + self.0.len() as u64;
        self.0
            .extend(words.iter().flat_map(|word| word.to_le_bytes()));
        at
    }

    /// Adds a `struct sock_fprog` with these instructions.
    fn add_filter(&mut self, filter: &[libc::sock_filter]) -> u64 {
        let words: Vec<_> = filter
            .iter()
            .map(|&libc::sock_filter { code, jt, jf, k }| {
                u64::from(code) | u64::from(jt) << 16 | u64::from(jf) << 24 | u64::from(k) << 32
            })
            .collect();
        let instructions = self.append_words(&words);
        self.append_words(&[words.len() as u64, instructions])
    }

    /// Adds a `struct msghdr` that sends a file with one byte of data.
    fn add_fd_message(&mut self, file: i32) -> u64 {
        let byte = self.append_words(&[0]);
        let bytes = self.append_words(&[byte, 1]);
        let rights = libc::SOL_SOCKET.unsigned_abs() as u64
            | u64::from(libc::SCM_RIGHTS.unsigned_abs()) << 32;
        let files = self.append_words(&[20, rights, file.unsigned_abs().into()]);
        self.append_words(&[0, 0, bytes, 1, files, 24, 0])
    }
}

/// The signals that the stub handles: those that guest code can cause, and SIGALRM for the time
/// limit.
const SIGNALS: [i32; 7] = [
    libc::SIGSYS,
    libc::SIGSEGV,
    libc::SIGBUS,
    libc::SIGILL,
    libc::SIGFPE,
    libc::SIGTRAP,
    libc::SIGALRM,
];
const SA_RESTORER: u64 = 0x0400_0000;
const SYS_MSEAL: i64 = 462;

/// Builds the stub's executable. `parent` is the PID of its parent process, and `files` is the
/// number of memory files that it inherits.
pub(crate) fn image(parent: u32, files: usize) -> Image {
    let mut data = Data(Vec::new());
    let script = build_script(parent, files, &mut data);
    let mut bytes = elf_header();
    bytes.resize(SCRIPT as usize, 0);
    for step in &script {
        let is_free = u64::from(step.answer.is_none()) << 32;
        bytes.extend(encode_syscall(
            step.call.unsigned_abs() | is_free,
            step.arguments,
            step.answer.unwrap_or(0),
        ));
    }
    bytes.extend(encode_syscall(u64::MAX, [0; 6], 0));
    assert!(bytes.len() as u64 <= DATA, "the script has a page's half");
    bytes.resize(DATA as usize, 0);
    bytes.extend(data.0);
    assert!(bytes.len() as u64 <= CODE, "the data has the rest");
    bytes.resize(CODE as usize, 0);
    bytes.extend(code::stub_code_bytes());
    assert!(bytes.len() as u64 <= IMAGE_END, "the code has a page");
    bytes.resize(IMAGE_END as usize, 0);
    let steps = script.iter().map(|step| step.what).collect();
    Image { bytes, steps }
}

/// Encodes a call for the stub.
pub(crate) fn encode_syscall(number: u64, arguments: [u64; 6], answer: u64) -> [u8; CALL as usize] {
    let mut bytes = [0; CALL as usize];
    let words = std::iter::once(number).chain(arguments).chain([answer]);
    for (place, word) in bytes.as_chunks_mut::<8>().0.iter_mut().zip(words) {
        place.copy_from_slice(&word.to_le_bytes());
    }
    bytes
}

fn build_script(parent: u32, files: usize, data: &mut Data) -> Vec<Step> {
    let step = |what, call, arguments: &[u64]| {
        let mut all = [0; 6];
        all[..arguments.len()].copy_from_slice(arguments);
        Step {
            what,
            call,
            arguments: all,
            answer: Some(0),
        }
    };
    let own = |what, from: u64, to: u64, rights: i32, offset| {
        let flags = libc::MAP_SHARED | libc::MAP_FIXED;
        let [rights, flags, file] =
            [rights, flags, CONTROL].map(|value| u64::from(value.unsigned_abs()));
        let arguments = [WINDOW + from, to - from, rights, flags, file, offset];
        Step {
            answer: Some(WINDOW + from),
            ..step(what, libc::SYS_mmap, &arguments)
        }
    };
    let writable = libc::PROT_READ | libc::PROT_WRITE;
    let last = FIRST_RAM.unsigned_abs() as usize + files;
    let mut all = vec![
        step(
            "be killed with its parent (system call prctl PR_SET_PDEATHSIG)",
            libc::SYS_prctl,
            &[libc::PR_SET_PDEATHSIG as u64, libc::SIGKILL as u64],
        ),
        Step {
            answer: Some(parent.into()),
            ..step(
                "have a living parent (system call getppid)",
                libc::SYS_getppid,
                &[],
            )
        },
        own(
            "map its orders (system call mmap)",
            HEADER,
            ORDERS_END,
            libc::PROT_READ,
            0,
        ),
        own(
            "map its stack (system call mmap)",
            SHARED,
            SHARED_END,
            writable,
            SHARED_IN_CONTROL,
        ),
        step(
            "close what it has mapped (system call close)",
            libc::SYS_close,
            &[CONTROL.unsigned_abs().into()],
        ),
        step(
            "close what it inherited (system call close_range)",
            libc::SYS_close_range,
            &[last as u64, u32::MAX.into(), 0],
        ),
        step(
            "unmap what lies before it (system call munmap)",
            libc::SYS_munmap,
            &[0, WINDOW],
        ),
        step(
            "unmap what lies after it (system call munmap)",
            libc::SYS_munmap,
            &[WINDOW + SHARED_END, USER_END - WINDOW - SHARED_END],
        ),
        Step {
            // Ignore the result, because `mseal` exists only since Linux 6.10. On older hosts, the
            // seccomp filter protects these pages.
            answer: None,
            ..step("seal its pages", SYS_MSEAL, &[WINDOW, IMAGE_END])
        },
    ];
    let stack = data.append_words(&[WINDOW + STACK, 0, SHARED_END - STACK]);
    all.push(step(
        "have a stack for signals (system call sigaltstack)",
        libc::SYS_sigaltstack,
        &[stack],
    ));
    let flags = (libc::SA_SIGINFO | libc::SA_ONSTACK) as u64 | SA_RESTORER;
    let action = data.append_words(&[
        code::signal_handler_address(),
        flags,
        code::signal_handler_address(),
        u64::MAX,
    ]);
    for signal in SIGNALS {
        let arguments = [u64::from(signal.unsigned_abs()), action, 0, 8];
        all.push(step(
            "handle signals (system call rt_sigaction)",
            libc::SYS_rt_sigaction,
            &arguments,
        ));
    }
    let name = data.append_words(&[u64::from_le_bytes(*b"user-stu"), u64::from(b'b')]);
    let control = |what, option: i32, value: u64| {
        step(
            what,
            libc::SYS_prctl,
            &[option.unsigned_abs().into(), value],
        )
    };
    let order = |what, (call, arguments, _): Call| step(what, call, &arguments);
    all.extend([
        control(
            "have a name (system call prctl PR_SET_NAME)",
            libc::PR_SET_NAME,
            name,
        ),
        control(
            "keep others from its memory (system call prctl PR_SET_DUMPABLE)",
            libc::PR_SET_DUMPABLE,
            0,
        ),
        order(
            "have RDTSC raise a signal (system call prctl PR_SET_TSC)",
            rdtsc_trap_syscall(true),
        ),
        control(
            "give up new privileges (system call prctl PR_SET_NO_NEW_PRIVS)",
            libc::PR_SET_NO_NEW_PRIVS,
            1,
        ),
    ]);
    if crate::stubs::hides_cpuid() {
        all.push(order(
            "have CPUID raise a signal (system call arch_prctl ARCH_SET_CPUID)",
            cpuid_trap_syscall(true),
        ));
    }
    let close = |what, file: i32| step(what, libc::SYS_close, &[file.unsigned_abs().into()]);
    let filter_mode = libc::SECCOMP_SET_MODE_FILTER.into();
    let listener = data.add_filter(&stop_notification_filter(&code::sites()));
    all.extend([
        Step {
            answer: Some(STOPS.unsigned_abs().into()),
            ..step(
                "report to its monitor (system call seccomp with SECCOMP_FILTER_FLAG_NEW_LISTENER: Linux 5.0, and no other listener)",
                libc::SYS_seccomp,
                &[filter_mode, libc::SECCOMP_FILTER_FLAG_NEW_LISTENER, listener],
            )
        },
        Step {
            answer: Some(1),
            ..step(
                "send a file to its monitor (system call sendmsg)",
                libc::SYS_sendmsg,
                &[SOCKET.unsigned_abs().into(), data.add_fd_message(STOPS)],
            )
        },
        close("close its socket (system call close)", SOCKET),
        close("close what it has sent (system call close)", STOPS),
    ]);
    let program = data.add_filter(&syscall_filter(&code::sites()));
    all.push(step(
        "filter its system calls (system call seccomp)",
        libc::SYS_seccomp,
        &[filter_mode, 0, program],
    ));
    all
}

/// Builds the ELF header and two program headers, one for the image and one for a non-executable
/// stack. Without the latter, every page would be executable.
fn elf_header() -> Vec<u8> {
    const LOAD: u64 = 1;
    const GNU_STACK: u64 = 0x6474_e551;
    let [read_execute, read_write] = [5_u64 << 32, 6 << 32];
    let mut bytes = b"\x7fELF\x02\x01\x01\0\0\0\0\0\0\0\0\0\x02\0\x3e\0\x01\0\0\0".to_vec();
    let words = [
        WINDOW + CODE,
        64,
        0,
        // The next two words hold the flags, the sizes of the ELF header and of a program header,
        // the number of segments (2) and the number of sections (0).
        64 << 32 | 56 << 48,
        2,
        LOAD | read_execute,
        0,
        WINDOW,
        WINDOW,
        IMAGE_END,
        IMAGE_END,
        PAGE,
        GNU_STACK | read_write,
        0,
        0,
        0,
        0,
        0,
        16,
    ];
    bytes.extend(words.iter().flat_map(|word| word.to_le_bytes()));
    bytes
}
