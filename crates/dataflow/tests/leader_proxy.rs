//! A proxy in front of the leader, which withholds a follower's last commands.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver};
use std::{iter, thread};

use chandy_lamport::Envelope;
use chandy_lamport::internal::frame;

// The length of the greeting, and the first byte of commands, in the protocol `flow/3`.
const GREETING_BYTES: u64 = 8;
const INITIATE: u8 = 1;
const STOP: u8 = 7;
const SUSPEND_SOURCES: u8 = 8;

/// Forwards the connections to `leader` until `is_done` is set. The first one carries the commands.
pub(crate) fn run(listener: &TcpListener, leader: SocketAddr, is_done: &AtomicBool) {
    thread::scope(|scope| {
        for (index, follower) in listener.incoming().enumerate() {
            // The leader may not listen yet.
            let attempts = iter::repeat_with(|| TcpStream::connect(leader));
            let attempts = attempts.take_while(|_| !is_done.load(Ordering::Relaxed));
            let Some(leader) = attempts.flatten().next() else {
                return;
            };
            let follower = follower.unwrap();
            let (from, to) = (follower.try_clone().unwrap(), leader.try_clone().unwrap());
            let (on_reply, replies) = mpsc::channel();
            scope.spawn(move || forward(&from, &to, || _ = on_reply.send(())));
            scope.spawn(move || {
                if index == 0 {
                    withhold_last_commands(&leader, &follower, &replies);
                }
                forward(&leader, &follower, || {});
            });
        }
    });
}

fn forward(mut from: &TcpStream, mut to: &TcpStream, on_read: impl Fn()) {
    let mut bytes = [0; 4 << 10];
    while let Ok(count @ 1..) = from.read(&mut bytes) {
        on_read();
        _ = to.write_all(&bytes[..count]);
    }
    _ = to.shutdown(Shutdown::Write);
}

/// Forwards the commands up to the stop. Those from the final snapshot on arrive only after the
/// leader has sent the stop, and the follower has then sent a heartbeat or reported a failure.
fn withhold_last_commands(leader: &TcpStream, mut follower: &TcpStream, replies: &Receiver<()>) {
    io::copy(&mut leader.take(GREETING_BYTES), &mut follower).unwrap();
    let (mut is_draining, mut withheld) = (false, Vec::new());
    loop {
        let (bytes, command) = read_frame(leader);
        is_draining |= command == [SUSPEND_SOURCES];
        if withheld.is_empty() && !(is_draining && command[0] == INITIATE) {
            follower.write_all(&bytes).unwrap();
            continue;
        }
        withheld.extend(bytes);
        if command[0] == STOP {
            break;
        }
    }
    replies.try_iter().for_each(drop);
    _ = replies.recv();
    _ = follower.write_all(&withheld);
}

/// Returns the bytes of the next frame, and its message.
fn read_frame(mut leader: &TcpStream) -> (Vec<u8>, Vec<u8>) {
    let (mut bytes, mut byte) = (Vec::new(), [0]);
    loop {
        leader
            .read_exact(&mut byte)
            .expect("the leader should send the stop before it closes the link");
        bytes.extend(byte);
        if let Some((Envelope::Data { message, .. }, _)) = frame::decode(&bytes, 1 << 20).unwrap() {
            return (bytes, message.to_vec());
        }
    }
}
