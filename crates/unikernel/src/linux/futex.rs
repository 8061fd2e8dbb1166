//! Futexes: waiting until a word in memory changes, the basis of all kinds of locks.

use alloc::collections::{BTreeMap, VecDeque};
use alloc::sync::Arc;
use core::sync::atomic::{AtomicBool, Ordering};
use core::task::Waker;

use linux_raw_sys::general::{
    FUTEX_CLOCK_REALTIME, FUTEX_CMP_REQUEUE, FUTEX_PRIVATE_FLAG, FUTEX_REQUEUE, FUTEX_WAIT,
    FUTEX_WAIT_BITSET, FUTEX_WAKE, FUTEX_WAKE_BITSET, FUTEX_WAKE_OP,
};
use syscalls::Errno;

use super::process::Process;
use super::task::Task;
use super::{Result, clock, time};
use crate::shared::Shared;
use crate::thread::waker;
use crate::time::{Duration, Instant};

struct Waiter {
    waker: Waker,
    /// The bitset that a wake-up must match.
    bits: u32,
    is_woken: AtomicBool,
}

/// Identifies a futex: its process, unless the memory may be shared, and its address.
pub(super) type Key = (u32, usize);

/// The waiting threads.
static WAITERS: Shared<BTreeMap<Key, VecDeque<Arc<Waiter>>>> = Shared::new(BTreeMap::new());

pub(super) fn futex(
    task: &Arc<Task>,
    [address, operation, value, timeout, second, third]: [usize; 6],
) -> Result {
    let process = &task.process;
    let operation = operation as u32;
    let value = value as u32;
    let owner = if operation & FUTEX_PRIVATE_FLAG == 0 {
        0
    } else {
        process.number
    };
    let (address, second) = ((owner, address), (owner, second));
    match operation & !(FUTEX_PRIVATE_FLAG | FUTEX_CLOCK_REALTIME) {
        FUTEX_WAIT => {
            let span = (timeout != 0)
                .then(|| time::span(process, timeout))
                .transpose()?;
            wait(task, address, value, time::deadline(span), !0)
        }
        FUTEX_WAIT_BITSET => {
            let deadline = match timeout {
                0 => None,
                _ => {
                    let until = time::span(process, timeout)?.as_nanos() as u64;
                    let now = if operation & FUTEX_CLOCK_REALTIME == 0 {
                        Instant::now().as_nanos()
                    } else {
                        clock::now()
                    };
                    Some(Instant::now() + Duration::from_nanos(until.saturating_sub(now)))
                }
            };
            wait(task, address, value, deadline, third as u32)
        }
        FUTEX_WAKE => Ok(wake(address, value, !0)),
        FUTEX_WAKE_BITSET => Ok(wake(address, value, third as u32)),
        FUTEX_CMP_REQUEUE if process.read::<u32>(address.1)? != third as u32 => Err(Errno::EAGAIN),
        FUTEX_REQUEUE | FUTEX_CMP_REQUEUE => Ok(requeue(address, value, second, timeout)),
        FUTEX_WAKE_OP => wake_by(
            process,
            address,
            value,
            second,
            timeout as u32,
            third as u32,
        ),
        _ => Err(Errno::ENOSYS),
    }
}

fn wait(
    task: &Arc<Task>,
    address: Key,
    value: u32,
    deadline: Option<Instant>,
    bits: u32,
) -> Result {
    if task.process.read::<u32>(address.1)? != value {
        return Err(Errno::EAGAIN);
    }
    let waiter = Arc::new(Waiter {
        waker: waker(),
        bits,
        is_woken: AtomicBool::new(false),
    });
    WAITERS.with(|all| {
        let there = all.entry(address).or_default();
        there.push_back(Arc::clone(&waiter));
    });
    let waited = loop {
        let waited = task.wait(deadline);
        if waiter.is_woken.load(Ordering::Relaxed) {
            return Ok(0);
        }
        if let Err(error) = waited {
            break error;
        }
    };
    // The waiter may have been requeued to another address meanwhile.
    WAITERS.with(|all| {
        all.retain(|_, there| {
            there.retain(|other| !Arc::ptr_eq(other, &waiter));
            !there.is_empty()
        });
    });
    Err(waited)
}

/// Wakes at most `count` waiting threads; returns their number.
pub(super) fn wake(address: Key, count: u32, bits: u32) -> usize {
    let mut woken = 0;
    while woken < count as usize {
        let waiter = WAITERS.with(|all| {
            let there = all.get_mut(&address)?;
            let index = there.iter().position(|waiter| waiter.bits & bits != 0)?;
            let waiter = there.remove(index);
            if there.is_empty() {
                all.remove(&address);
            }
            waiter
        });
        let Some(waiter) = waiter else { break };
        waiter.is_woken.store(true, Ordering::Relaxed);
        waiter.waker.wake_by_ref();
        woken += 1;
    }
    woken
}

/// Wakes some threads, and moves others to another address.
fn requeue(address: Key, count: u32, to: Key, others: usize) -> usize {
    let woken = wake(address, count, !0);
    let moved = WAITERS.with(|all| {
        let mut there = all.remove(&address).unwrap_or_default();
        let rest = there.split_off(others.min(there.len()));
        if !rest.is_empty() {
            all.insert(address, rest);
        }
        let moved = there.len();
        if moved > 0 {
            all.entry(to).or_default().extend(there);
        }
        moved
    });
    woken + moved
}

/// Changes the number at `second`, and also wakes threads that wait there if its old value meets
/// the condition in `operation`. futex(2), `FUTEX_WAKE_OP`.
fn wake_by(
    process: &Process,
    address: Key,
    count: u32,
    second: Key,
    others: u32,
    operation: u32,
) -> Result {
    let old = process.read::<u32>(second.1)?;
    let argument = operation >> 12 & 0xfff;
    let argument = if operation >> 31 == 0 {
        argument
    } else {
        1 << (argument & 31)
    };
    let new = match operation >> 28 & 7 {
        0 => argument,
        1 => old.wrapping_add(argument),
        2 => old | argument,
        3 => old & !argument,
        4 => old ^ argument,
        _ => return Err(Errno::ENOSYS),
    };
    process.write(second.1, new)?;
    let than = operation & 0xfff;
    let (is_signed, than_signed) = (old.cast_signed(), than.cast_signed());
    let is_so = match operation >> 24 & 0xf {
        0 => old == than,
        1 => old != than,
        2 => is_signed < than_signed,
        3 => is_signed <= than_signed,
        4 => is_signed > than_signed,
        5 => is_signed >= than_signed,
        _ => return Err(Errno::ENOSYS),
    };
    let woken = wake(address, count, !0);
    Ok(woken + if is_so { wake(second, others, !0) } else { 0 })
}
