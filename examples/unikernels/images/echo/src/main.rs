//! Sends text to an echo service (RFC 862), whose address is on the command line, and compares what
//! comes back.
#![no_std]
#![no_main]

extern crate alloc;

use alloc::vec;
use alloc::vec::Vec;

use unikernel::heap::Pools;
use unikernel::io::{Read, Write};
use unikernel::net::{self, TcpStream};
use unikernel::{command_line, println, thread};

#[global_allocator]
static HEAP: Pools = Pools::new();

unikernel::image!(main);

fn main() -> Result<(), net::Error> {
    let to = command_line()
        .split_whitespace()
        .find_map(|word| word.strip_prefix("echo="));
    let to = to.unwrap_or("10.0.2.2:7");
    println!("from {}", net::address()?);
    let sent: Vec<u8> = (0..100_000_u32).map(|number| (number / 7) as u8).collect();
    let stream = TcpStream::connect(to)?;
    println!("to {}", stream.peer_addr()?);
    let stream = alloc::sync::Arc::new(stream);
    let writer = {
        let (stream, sent) = (stream.clone(), sent.clone());
        thread::spawn(move || (&*stream).write_all(&sent))
    };
    let mut received = vec![0; sent.len()];
    let mut end = 0;
    while end < received.len() {
        match (&*stream).read(&mut received[end..])? {
            0 => break,
            count => end += count,
        }
    }
    writer.join().unwrap()?;
    println!(
        "{end} bytes came back, {}",
        if received == sent {
            "the same"
        } else {
            "others"
        }
    );
    match TcpStream::connect("10.0.2.2:81") {
        Err(error) => println!("port 81: {error}"),
        Ok(_) => println!("port 81 is open"),
    }
    Ok(())
}
