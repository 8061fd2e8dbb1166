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
    bitset: u32,
    is_woken: AtomicBool,
}

/// Identifies a futex by process ID and address. The process ID is 0 for a futex that may be shared
/// between processes.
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
        process.id
    };
    let (address, second) = ((owner, address), (owner, second));
    match operation & !(FUTEX_PRIVATE_FLAG | FUTEX_CLOCK_REALTIME) {
        FUTEX_WAIT => {
            let span = (timeout != 0)
                .then(|| time::read_timespec(process, timeout))
                .transpose()?;
            wait(task, address, value, time::deadline_after(span), !0)
        }
        // The timeout of `FUTEX_WAIT_BITSET` is absolute, whereas that of `FUTEX_WAIT` is relative.
        FUTEX_WAIT_BITSET => {
            let deadline = match timeout {
                0 => None,
                _ => {
                    let until = time::read_timespec(process, timeout)?.as_nanos() as u64;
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
        // Here the timeout argument is the maximum number of waiters to requeue.
        FUTEX_REQUEUE | FUTEX_CMP_REQUEUE => Ok(requeue(address, value, second, timeout)),
        FUTEX_WAKE_OP => wake_op(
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
    bitset: u32,
) -> Result {
    // System calls are not preempted, so no wake-up is lost between this check and enqueuing.
    if task.process.read::<u32>(address.1)? != value {
        return Err(Errno::EAGAIN);
    }
    let waiter = Arc::new(Waiter {
        waker: waker(),
        bitset,
        is_woken: AtomicBool::new(false),
    });
    WAITERS.with(|all| {
        let queue = all.entry(address).or_default();
        queue.push_back(Arc::clone(&waiter));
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
        all.retain(|_, queue| {
            queue.retain(|other| !Arc::ptr_eq(other, &waiter));
            !queue.is_empty()
        });
    });
    Err(waited)
}

/// Wakes at most `count` waiting threads; returns their number.
pub(super) fn wake(address: Key, count: u32, bitset: u32) -> usize {
    let mut woken = 0;
    while woken < count as usize {
        let waiter = WAITERS.with(|all| {
            let queue = all.get_mut(&address)?;
            let index = queue
                .iter()
                .position(|waiter| waiter.bitset & bitset != 0)?;
            let waiter = queue.remove(index);
            if queue.is_empty() {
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

/// Wakes up to `count` waiters, and moves up to `second_count` of the remaining waiters to the
/// futex `to`.
fn requeue(address: Key, count: u32, to: Key, second_count: usize) -> usize {
    let woken = wake(address, count, !0);
    let moved = WAITERS.with(|all| {
        let mut queue = all.remove(&address).unwrap_or_default();
        let rest = queue.split_off(second_count.min(queue.len()));
        if !rest.is_empty() {
            all.insert(address, rest);
        }
        let moved = queue.len();
        if moved > 0 {
            all.entry(to).or_default().extend(queue);
        }
        moved
    });
    woken + moved
}

/// Implements `FUTEX_WAKE_OP` from futex(2). Updates the word at `second`, and wakes waiters at
/// `address`. Also wakes waiters at `second` if the word's old value meets the condition in
/// `operation`.
fn wake_op(
    process: &Process,
    address: Key,
    count: u32,
    second: Key,
    second_count: u32,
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
    let operand = operation & 0xfff;
    let (old_signed, operand_signed) = (old.cast_signed(), operand.cast_signed());
    let condition_holds = match operation >> 24 & 0xf {
        0 => old == operand,
        1 => old != operand,
        2 => old_signed < operand_signed,
        3 => old_signed <= operand_signed,
        4 => old_signed > operand_signed,
        5 => old_signed >= operand_signed,
        _ => return Err(Errno::ENOSYS),
    };
    let woken = wake(address, count, !0);
    Ok(woken
        + if condition_holds {
            wake(second, second_count, !0)
        } else {
            0
        })
}
