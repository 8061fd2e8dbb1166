//! Five applications, each with its own abstractions for disk and network.

use iced_x86::IcedError;
use iced_x86::code_asm::*;

use crate::process::{CODE, DATA, END, FILTER, OWN, READ, RECEIVE, SEND, WRITE};

/// Name and code of an application, and its exit code if it was successful.
pub(crate) struct App {
    pub(crate) name: &'static str,
    pub(crate) code: Vec<u8>,
    pub(crate) result: Option<u64>,
}

/// Number of records in the store, one per block.
pub(crate) const RECORDS: u64 = 8;
/// The page that receives packets and blocks.
const BUFFER: u64 = DATA + 0x1000;

fn call(a: &mut CodeAssembler, number: u64, one: u64, two: u64) -> Result<(), IcedError> {
    a.mov(rdi, one)?;
    a.mov(rsi, two)?;
    a.mov(eax, u32::try_from(number).unwrap_or(u32::MAX))?;
    a.syscall()
}

fn end(a: &mut CodeAssembler) -> Result<(), IcedError> {
    a.mov(eax, u32::try_from(END).unwrap_or(u32::MAX))?;
    a.syscall()
}

/// How a store writes its records.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Writes {
    /// Writes each record with a single write of one block, in place.
    Direct,
    /// As a file system that logs its data: a copy to the log, a block that commits it, and then in
    /// place.
    Logged,
}

/// The first block of the store with a log, and that of its log, which has two for each record.
const LOGGED: u64 = 16;
const LOG: u64 = LOGGED + RECORDS;

/// A store of records. The exit code is the sum of the values read back.
fn store(writes: Writes) -> Result<Vec<u8>, IcedError> {
    let mut a = CodeAssembler::new(64)?;
    let first = match writes {
        Writes::Direct => 0,
        Writes::Logged => LOGGED,
    };
    for record in 0..RECORDS {
        a.mov(rbx, DATA)?;
        a.mov(qword_ptr(rbx), i32::try_from(record).unwrap_or(0) + 1)?;
        let log = LOG + 2 * record;
        if writes == Writes::Logged {
            for block in [log, log + 1] {
                call(&mut a, OWN, block, 0)?;
                call(&mut a, WRITE, block, DATA)?;
            }
        }
        call(&mut a, OWN, first + record, 0)?;
        call(&mut a, WRITE, first + record, DATA)?;
    }
    a.xor(r12d, r12d)?;
    for record in 0..RECORDS {
        call(&mut a, READ, first + record, BUFFER)?;
        a.mov(rbx, BUFFER)?;
        a.add(r12, qword_ptr(rbx))?;
    }
    a.mov(rdi, r12)?;
    end(&mut a)?;
    a.assemble(CODE)
}

/// A malicious neighbour that first requests the store's blocks, and then accesses memory that it
/// does not own.
fn neighbour() -> Result<Vec<u8>, IcedError> {
    let mut a = CodeAssembler::new(64)?;
    call(&mut a, OWN, 3, 0)?;
    call(&mut a, READ, 3, BUFFER)?;
    call(&mut a, WRITE, 3, DATA)?;
    call(&mut a, OWN, RECORDS, 0)?;
    call(&mut a, WRITE, RECORDS, DATA)?;
    a.mov(rax, 0x1234_5000u64)?;
    a.mov(rax, qword_ptr(rax))?;
    end(&mut a)?;
    a.assemble(CODE)
}

/// A server: receives the packets that `filter` accepts, and answers each with a packet of its own.
/// The exit code is their number. It first tries a filter that must be rejected.
fn server(number: u8, filter: &[u8]) -> Result<Vec<u8>, IcedError> {
    // mov r0, 1; ja -2
    const ENDLESS: [u8; 16] = [0xb7, 0, 0, 0, 1, 0, 0, 0, 0x05, 0, 0xfe, 0xff, 0, 0, 0, 0];
    let mut a = CodeAssembler::new(64)?;
    for program in [&ENDLESS, filter] {
        a.mov(rbx, DATA)?;
        for (word, place) in program.as_chunks::<8>().0.iter().zip((0..).step_by(8)) {
            let word = word
                .iter()
                .rev()
                .fold(0, |all, byte| all << 8 | u64::from(*byte));
            a.mov(rax, word)?;
            a.mov(qword_ptr(rbx + place), rax)?;
        }
        call(&mut a, FILTER, DATA, program.len() as u64)?;
    }
    let (mut next, mut done) = (a.create_label(), a.create_label());
    a.xor(r12d, r12d)?;
    a.set_label(&mut next)?;
    call(&mut a, RECEIVE, BUFFER, 0)?;
    a.test(rax, rax)?;
    a.je(done)?;
    a.inc(r12)?;
    // Sent by this application: its address is 2 and its number.
    a.mov(rbx, BUFFER)?;
    a.mov(dword_ptr(rbx + 6), 2)?;
    a.mov(word_ptr(rbx + 10), i32::from(number) << 8)?;
    call(&mut a, SEND, BUFFER, 60)?;
    a.jmp(next)?;
    a.set_label(&mut done)?;
    a.mov(rdi, r12)?;
    end(&mut a)?;
    a.assemble(CODE)
}

/// IPv4 over Ethernet, without options: the protocol and the destination port of a packet.
pub(crate) fn to_port(protocol: u8, port: u16) -> String {
    let port = port.swap_bytes();
    format!(
        "mov r6, 0\nldabsb 23\njne r0, {protocol}, +3\nldabsh 36\njne r0, {port}, +1\nmov r6, 1\nmov r0, r6\nexit"
    )
}

const TCP: u8 = 6;
const UDP: u8 = 17;

/// The applications, by number. `dns` and `web` are the numbers of packets for them on the test
/// network.
pub(crate) fn all(dns: u64, web: u64) -> anyhow::Result<[App; 5]> {
    let filter = |protocol, port| {
        rbpf::assembler::assemble(&to_port(protocol, port)).map_err(anyhow::Error::msg)
    };
    Ok([
        App {
            name: "a store",
            code: store(Writes::Direct)?,
            result: Some(RECORDS * (RECORDS + 1) / 2),
        },
        App {
            name: "the same with a file system's log",
            code: store(Writes::Logged)?,
            result: Some(RECORDS * (RECORDS + 1) / 2),
        },
        App {
            name: "their neighbour",
            code: neighbour()?,
            result: None,
        },
        App {
            name: "a name server",
            code: server(3, &filter(UDP, 53)?)?,
            result: Some(dns),
        },
        App {
            name: "a web server",
            code: server(4, &filter(TCP, 80)?)?,
            result: Some(web),
        },
    ])
}
