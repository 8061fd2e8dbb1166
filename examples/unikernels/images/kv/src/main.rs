//! An in-memory key-value server for Redis clients, on port 6379.
#![no_std]
#![no_main]

extern crate alloc;

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::arch::x86_64::_rdtsc;

use example_unikernels_services::kv::{Next, Over, Session, Store};
use unikernel::heap::Pools;
use unikernel::io::{Read, Write};
use unikernel::net::{self, TcpListener, TcpStream};
use unikernel::sync::Mutex;
use unikernel::thread::Builder;
use unikernel::time::{Duration, Instant};
use unikernel::{command_line, println, thread};

#[global_allocator]
static HEAP: Pools = Pools::new();

unikernel::image!(main);

fn main() -> Result<(), net::Error> {
    let listener = TcpListener::bind("0.0.0.0:6379")?;
    let limit = command_line()
        .split_whitespace()
        .find_map(|word| word.strip_prefix("maxmemory="));
    let limit = limit
        .and_then(|bytes| bytes.parse().ok())
        .unwrap_or(2 << 20);
    // SAFETY: this only reads the time-stamp counter, which clients cannot observe.
    let seed = unsafe { [_rdtsc(), _rdtsc()] };
    let store = Arc::new(Mutex::new(Store::new(limit, seed)));
    println!(
        "ready on {}:6379, {limit} bytes for keys and values",
        net::address()?
    );
    for stream in listener.incoming() {
        let (mut stream, store) = (stream?, Arc::clone(&store));
        if !has_room(&store) {
            let _ = stream.write_all(b"-ERR max number of clients reached\r\n");
            continue;
        }
        // If there is no memory for a thread, drop the connection.
        let _ = Builder::new().try_spawn(move || {
            // An I/O error only ends this connection.
            let _ = serve(stream, &store);
        });
    }
    Ok(())
}

/// Whether another client fits in the heap, besides the store's unused quota. Retries, because
/// threads of closed connections may not have freed their memory yet.
fn has_room(store: &Mutex<Store>) -> bool {
    for _ in 0..500 {
        if HEAP.free() >= RESERVE + store.lock().unwrap().room() {
            return true;
        }
        thread::sleep(Duration::from_millis(1));
    }
    false
}

/// Heap bytes that must stay free for the system and for other clients.
const RESERVE: usize = 256 << 10;
/// Capacity in bytes that a connection's reply buffer may retain.
const OUTPUT_KEPT: usize = 16 << 10;
/// Milliseconds that a request waits for memory before it is refused.
const MEMORY_WAIT_MS: u32 = 5_000;

fn serve(mut stream: TcpStream, store: &Mutex<Store>) -> Result<(), net::Error> {
    let mut session = Session::new();
    let mut output = Vec::new();
    loop {
        let count = stream.read(session.room())?;
        if count == 0
            || reply_to_requests(&mut stream, &mut session, count, store, &mut output)?.is_err()
        {
            return Ok(());
        }
    }
}

/// Replies to the requests that have arrived. A request whose reply does not fit in memory waits
/// until other replies are sent.
fn reply_to_requests(
    stream: &mut TcpStream,
    session: &mut Session,
    mut count: usize,
    store: &Mutex<Store>,
    output: &mut Vec<u8>,
) -> Result<Result<(), Over>, net::Error> {
    let mut waited = 0;
    loop {
        // Release the buffer of a large reply.
        if output.capacity() > OUTPUT_KEPT {
            *output = Vec::new();
        }
        output.clear();
        let next = {
            let mut store = store.lock().unwrap();
            store.set_time(Instant::now().as_nanos() / 1_000_000);
            let spare = HEAP.free().saturating_sub(RESERVE);
            session.received_within(spare, count, &mut store, output)
        };
        count = 0;
        stream.write_all(output)?;
        match next {
            Err(over) => return Ok(Err(over)),
            Ok(Next::Read) => return Ok(Ok(())),
            Ok(Next::Continue) => waited = 0,
            Ok(Next::Wait) if waited < MEMORY_WAIT_MS => {
                waited += 1;
                thread::sleep(Duration::from_millis(1));
            }
            Ok(Next::Wait) => {
                waited = 0;
                session.refuse(output);
                stream.write_all(output)?;
            }
        }
    }
}
