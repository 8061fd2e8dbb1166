//! Commands that read and write values.

use alloc::vec::Vec;

use crate::commands::reject_command;
use crate::reply::Replies;
use crate::resp::Request;
use crate::store::{NEVER, Store, Until, allocate};
use crate::text::{append, integer};

/// Executes a value command, or returns `false` if the command is not one. A write that does not
/// fit is refused and changes nothing.
pub(crate) fn handle_command(
    command: &[u8],
    store: &mut Store,
    request: &Request<'_>,
    replies: &mut Replies<'_>,
) -> bool {
    let mut arguments = request.arguments().skip(1);
    let (count, key) = (request.len() - 1, arguments.next().unwrap_or_default());
    let value = arguments.next().unwrap_or_default();
    let all = request.arguments().skip(1);
    let stays = Until::At(NEVER);
    match command {
        b"get" => replies.bulk_string(store.get(key)),
        b"set" => handle_set(store, key, value, arguments, replies),
        b"setnx" if store.get(key).is_some() => replies.integer(0),
        b"setnx" if store.set(key, value, stays) => replies.integer(1),
        b"setnx" => replies.out_of_memory(),
        b"setex" | b"psetex" => {
            let unit = if command == b"setex" { 1000 } else { 1 };
            let value = arguments.next().unwrap_or_default();
            let length = request.arguments().nth(2).unwrap_or_default();
            match expiry_time(store, length, unit) {
                Ok(until) if store.set(key, value, Until::At(until)) => replies.ok(),
                Ok(_) => replies.out_of_memory(),
                Err(error) => error.write_reply(command, replies),
            }
        }
        b"getset" => get_and_set(store, key, value, stays, replies),
        b"getdel" => {
            replies.bulk_string(store.get(key));
            store.remove(key);
        }
        b"append" => {
            let old = store.get(key).unwrap_or_default();
            let length = old.len() + value.len();
            let new = allocate(length).map(|mut new| {
                new.extend(old);
                new.extend(value);
                new
            });
            match new {
                Some(new) if store.charge_budget(length) && store.set(key, &new, Until::Kept) => {
                    replies.count(new.len());
                }
                _ => replies.out_of_memory(),
            }
        }
        b"strlen" => replies.count(store.get(key).unwrap_or_default().len()),
        b"del" | b"unlink" => replies.count(all.filter(|key| store.remove(key)).count()),
        b"exists" | b"touch" => replies.count(all.filter(|key| store.get(key).is_some()).count()),
        b"mget" => {
            replies.begin_array(count);
            all.for_each(|key| replies.bulk_string(store.get(key)));
        }
        b"mset" | b"msetnx" if count % 2 != 0 => reject_command(command, true, replies),
        b"msetnx" if all.step_by(2).any(|key| store.get(key).is_some()) => replies.integer(0),
        b"mset" | b"msetnx" => {
            let mut all = request.arguments().skip(1);
            let pairs = core::iter::from_fn(|| all.next().zip(all.next()));
            match store.set_all(count / 2, pairs) {
                true if command == b"mset" => replies.ok(),
                true => replies.integer(1),
                false => replies.out_of_memory(),
            }
        }
        b"incr" => increment(store, key, Some(1), replies),
        b"decr" => increment(store, key, Some(-1), replies),
        b"incrby" => increment(store, key, integer(value), replies),
        b"decrby" if integer(value) == Some(i64::MIN) => {
            replies.error(format_args!("ERR decrement would overflow"));
        }
        b"decrby" => {
            let amount = integer(value).and_then(i64::checked_neg);
            increment(store, key, amount, replies);
        }
        b"expire" | b"pexpire" => handle_expire(command, store, key, value, replies),
        b"persist" => {
            let expires = store.expires_at(key).is_some_and(|until| until != NEVER);
            replies.integer(i64::from(expires && store.set_expiry(key, NEVER)));
        }
        b"ttl" | b"pttl" => replies.integer(time_left(command, store, key)),
        _ => return false,
    }
    true
}

/// Sets a new value and replies with the old one. Replies with an error instead if the new value
/// does not fit.
fn get_and_set(store: &mut Store, key: &[u8], new: &[u8], until: Until, replies: &mut Replies<'_>) {
    let before = replies.mark();
    replies.bulk_string(store.get(key));
    if !store.set(key, new, until) {
        replies.discard_since(before);
        replies.out_of_memory();
    }
}

/// The options of SET.
#[derive(Default)]
struct Options {
    /// `Some(true)` for XX (the key must exist), `Some(false)` for NX.
    if_there: Option<bool>,
    /// The GET option: reply with the old value.
    is_get: bool,
    until: Option<Until>,
}

fn handle_set<'a>(
    store: &mut Store,
    key: &[u8],
    value: &[u8],
    options: impl Iterator<Item = &'a [u8]>,
    replies: &mut Replies<'_>,
) {
    let options = match Options::parse(store, options) {
        Ok(options) => options,
        Err(error) => return error.write_reply(b"set", replies),
    };
    let (is_there, until) = (
        store.get(key).is_some(),
        options.until.unwrap_or(Until::At(NEVER)),
    );
    match options.if_there {
        Some(wanted) if wanted != is_there && options.is_get => replies.bulk_string(store.get(key)),
        Some(wanted) if wanted != is_there => replies.bulk_string(None),
        _ if options.is_get => get_and_set(store, key, value, until, replies),
        _ if store.set(key, value, until) => replies.ok(),
        _ => replies.out_of_memory(),
    }
}

impl Options {
    fn parse<'a>(
        store: &Store,
        mut words: impl Iterator<Item = &'a [u8]>,
    ) -> Result<Self, ExpiryError> {
        let mut options = Self::default();
        while let Some(word) = words.next() {
            let is = |name: &[u8]| word.eq_ignore_ascii_case(name);
            let may_end = options.until.is_none();
            if (is(b"nx") || is(b"xx")) && options.if_there.is_none_or(|it| it == is(b"xx")) {
                options.if_there = Some(is(b"xx"));
            } else if is(b"get") {
                options.is_get = true;
            } else if is(b"keepttl") && may_end {
                options.until = Some(Until::Kept);
            } else if (is(b"ex") || is(b"px")) && may_end {
                let length = words.next().ok_or(ExpiryError::Syntax)?;
                let until = expiry_time(store, length, if is(b"ex") { 1000 } else { 1 })?;
                options.until = Some(Until::At(until));
            } else if is(b"exat") || is(b"pxat") {
                return Err(ExpiryError::NoCalendar);
            } else {
                return Err(ExpiryError::Syntax);
            }
        }
        Ok(options)
    }
}

/// Why a requested expiry time cannot be set.
enum ExpiryError {
    Syntax,
    Number,
    Time,
    NoClock,
    NoCalendar,
}

impl ExpiryError {
    fn write_reply(&self, command: &[u8], replies: &mut Replies<'_>) {
        let text = match self {
            Self::Syntax => "ERR syntax error",
            Self::Number => "ERR value is not an integer or out of range",
            Self::Time => {
                let command = command.escape_ascii();
                return replies.error(format_args!(
                    "ERR invalid expire time in '{command}' command"
                ));
            }
            Self::NoClock => "ERR nothing can expire here: the server has no clock",
            Self::NoCalendar => {
                "ERR the server does not know the time of day: use EX or PX, which count from now on"
            }
        };
        replies.error(format_args!("{text}"));
    }
}

/// The expiry time for a TTL of `length` times `unit` milliseconds.
fn expiry_time(store: &Store, length: &[u8], unit: u64) -> Result<u64, ExpiryError> {
    let now = store.time().ok_or(ExpiryError::NoClock)?;
    let length = integer(length).ok_or(ExpiryError::Number)?;
    let length = u64::try_from(length).ok().filter(|length| *length > 0);
    let length = length.and_then(|length| length.checked_mul(unit));
    let until = length.and_then(|length| now.checked_add(length));
    until
        .filter(|until| *until != NEVER)
        .ok_or(ExpiryError::Time)
}

/// EXPIRE and PEXPIRE. A time that has passed removes the key.
fn handle_expire(
    command: &[u8],
    store: &mut Store,
    key: &[u8],
    length: &[u8],
    replies: &mut Replies<'_>,
) {
    let unit = if command == b"expire" { 1000 } else { 1 };
    let done = match expiry_time(store, length, unit) {
        Ok(until) => store.set_expiry(key, until),
        Err(ExpiryError::Time) if integer(length).is_some_and(|length| length <= 0) => {
            store.remove(key)
        }
        Err(error) => return error.write_reply(command, replies),
    };
    replies.integer(i64::from(done));
}

/// Handles TTL and PTTL, which reply -1 for a key without expiry and -2 for a missing key.
fn time_left(command: &[u8], store: &Store, key: &[u8]) -> i64 {
    match (store.expires_at(key), store.time()) {
        (None, _) => -2,
        (Some(NEVER), _) | (_, None) => -1,
        (Some(until), Some(now)) => {
            let left = i64::try_from(until - now).unwrap_or(i64::MAX);
            // Redis rounds to the nearest second.
            if command == b"ttl" {
                left.saturating_add(500) / 1000
            } else {
                left
            }
        }
    }
}

fn increment(store: &mut Store, key: &[u8], amount: Option<i64>, replies: &mut Replies<'_>) {
    let value = integer(store.get(key).unwrap_or(b"0"));
    let Some((value, amount)) = value.zip(amount) else {
        replies.error(format_args!("ERR value is not an integer or out of range"));
        return;
    };
    let Some(sum) = value.checked_add(amount) else {
        replies.error(format_args!("ERR increment or decrement would overflow"));
        return;
    };
    let mut text = Vec::new();
    append(&mut text, format_args!("{sum}"));
    if store.set(key, &text, Until::Kept) {
        replies.integer(sum);
    } else {
        replies.out_of_memory();
    }
}
