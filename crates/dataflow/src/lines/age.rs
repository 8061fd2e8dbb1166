//! The age of old logs, derived from their names.

use std::cmp::Reverse;

/// The part of a name that the log's own name does not have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Age {
    /// Numbers that grow with time, the year first.
    Date(Vec<u64>),
    /// Day and month, or month and day, after the year and before what follows.
    YearLast(u64, [u64; 2], Vec<u64>),
    /// Numbers that grow with time or with age: `logrotate` calls the newest file `app.log.1`, and
    /// log4j the oldest one `app-1.log`.
    Count(Vec<u64>),
}

/// The position of the rotation number or date in a file name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct NamePosition {
    at: usize,
    is_end: bool,
}

impl NamePosition {
    /// Whether the number is a suffix, as in `app.log.1` but not `app.1.log`.
    pub(super) fn is_end(self) -> bool {
        self.is_end
    }
}

/// The time of a file's last modification: seconds and nanoseconds.
type Written = (i64, i64);

/// The additional part of `other` compared with `name`: at its end, before one of its dots, or at
/// its beginning.
pub(super) fn age(name: &str, other: &str) -> Option<(NamePosition, Age)> {
    let dots = name.rmatch_indices('.').map(|(at, _)| at);
    let mut places = std::iter::once(name.len()).chain(dots).chain([0]);
    places.find_map(|at| {
        let (before, after) = name.split_at(at);
        let more = other.strip_prefix(before)?.strip_suffix(after)?;
        let is_separated = if at == 0 {
            more.ends_with(SEPARATORS)
        } else {
            more.starts_with(SEPARATORS)
        };
        let numbers = numbers(more)?;
        // `app2.log` is another log.
        let is_own = is_separated || numbers.iter().any(|number| number.digits >= 6);
        let is_end = at == name.len();
        is_own.then(|| (NamePosition { at, is_end }, date(&numbers)))
    })
}

/// The rank of each of these files, from the oldest to the newest; `None` if it is not clear. `log`
/// is the modification time of the log itself, and `is_end` tells that numbers follow its name.
pub(super) fn order(
    files: &[(&Age, Written)],
    log: Option<Written>,
    is_end: bool,
) -> Option<Vec<usize>> {
    let times: Vec<_> = files.iter().map(|(_, written)| *written).collect();
    let all = || times.iter().copied().chain(log);
    let (first, last) = (all().min()?, all().max()?);
    // Copied files all have the time of the copy.
    let are_original = last.0 - first.0 > 1 || (last.0 - first.0 == 1 && last.1 >= first.1);
    let are_original = are_original && log.is_none_or(|log| log == last);
    let mut orders = orders(files);
    let agrees = |order: &Vec<usize>| {
        are_original && order.is_sorted_by(|one, other| times[*one] <= times[*other])
    };
    let found = if orders.iter().all(|order| *order == orders[0]) {
        orders.pop()
    } else if let Some(place) = orders.iter().position(agrees) {
        Some(orders.swap_remove(place))
    } else if is_end && matches!(files[0].0, Age::Count(_)) {
        Some(orders.swap_remove(0))
    } else {
        are_original.then_some(Vec::new())
    };
    // By modification time, if the names do not determine the order.
    let order = found?;
    let order = if order.is_empty() {
        sorted(files, |place| times[place])
    } else {
        order
    };
    let mut ranks = vec![0; order.len()];
    for (rank, place) in order.into_iter().enumerate() {
        ranks[place] = rank;
    }
    Some(ranks)
}

/// The orders that the names may imply, the usual one first. An empty one stands for the order of
/// modification times.
fn orders(files: &[(&Age, Written)]) -> Vec<Vec<usize>> {
    let (mut dates, mut counts, mut days_last, mut days_first) = (0, 0, true, true);
    for (age, _) in files {
        match age {
            Age::Date(_) => dates += 1,
            Age::Count(_) => counts += 1,
            Age::YearLast(_, [one, other], _) => {
                dates += 1;
                days_last &= *one <= 12;
                days_first &= *other <= 12;
            }
        }
    }
    if counts == files.len() {
        let count = |place: usize| match files[place].0 {
            Age::Count(numbers) => Some(numbers),
            _ => None,
        };
        return vec![
            sorted(files, |place| Reverse(count(place))),
            sorted(files, count),
        ];
    }
    if dates < files.len() {
        // The naming scheme has changed: only the modification times determine the order.
        return vec![Vec::new()];
    }
    let by = |is_day_first: bool| {
        sorted(files, |place| match files[place].0 {
            Age::Date(numbers) | Age::Count(numbers) => numbers.clone(),
            Age::YearLast(year, [one, other], rest) => {
                let (month, day) = if is_day_first {
                    (*other, *one)
                } else {
                    (*one, *other)
                };
                [&[*year, month, day], &rest[..]].concat()
            }
        })
    };
    match (days_first, days_last) {
        (true, false) => vec![by(true)],
        (false, true) => vec![by(false)],
        _ => vec![by(true), by(false)],
    }
}

fn sorted<K: Ord>(files: &[(&Age, Written)], key: impl Fn(usize) -> K) -> Vec<usize> {
    let mut order: Vec<_> = (0..files.len()).collect();
    order.sort_by_key(|place| key(*place));
    order
}

/// A number of a name, or a month by its name.
#[derive(Clone, Copy, Debug)]
struct Number {
    value: u64,
    /// The number of digits; 0 for a month's name.
    digits: usize,
}

/// All numbers in `text`, if it contains nothing else except separators.
fn numbers(text: &str) -> Option<Vec<Number>> {
    let mut numbers = Vec::new();
    let kind = |byte: u8| (byte.is_ascii_digit(), byte.is_ascii_alphabetic());
    for part in text
        .as_bytes()
        .chunk_by(|one, other| kind(*one) == kind(*other))
    {
        let part = std::str::from_utf8(part).ok()?;
        match kind(part.as_bytes()[0]) {
            (true, _) => numbers.push(Number {
                value: part.parse().ok()?,
                digits: part.len(),
            }),
            (_, true) => {
                let part = part.to_ascii_lowercase();
                let month = MONTHS.iter().position(|month| month.starts_with(&part));
                match month.filter(|_| part.len() >= 3) {
                    Some(month) => numbers.push(Number {
                        value: month as u64 + 1,
                        digits: 0,
                    }),
                    None if ZONES.contains(&&part[..]) => {}
                    None => return None,
                }
            }
            _ if part.chars().all(|each| SEPARATORS.contains(&each)) => {}
            _ => return None,
        }
    }
    (!numbers.is_empty()).then_some(numbers)
}

fn date(numbers: &[Number]) -> Age {
    let values: Vec<_> = numbers.iter().map(|number| number.value).collect();
    let is_year = |number: Number| number.digits == 4 && (1970..3000).contains(&number.value);
    match *numbers {
        [first, ..] if first.digits == 8 => {
            let (one, other, year) = (
                first.value / 1_000_000,
                first.value / 10_000 % 100,
                first.value % 10_000,
            );
            let month = first.value / 100 % 100;
            if (1..=12).contains(&month) && first.value / 10_000 >= 1970 {
                Age::Date(values)
            } else {
                Age::YearLast(year, [one, other], values[1..].to_vec())
            }
        }
        [first, ..] if first.digits >= 6 => Age::Date(values),
        [first, _, ..] if is_year(first) => Age::Date(values),
        [one, other, year, ..] if is_year(year) || (other.digits == 0 && year.digits == 2) => {
            let (year, rest) = (year.value, values[3..].to_vec());
            match (one.digits, other.digits) {
                (_, 0) => Age::Date([&[year, other.value, one.value], &rest[..]].concat()),
                (0, _) => Age::Date([&[year, one.value, other.value], &rest[..]].concat()),
                _ => Age::YearLast(year, [one.value, other.value], rest),
            }
        }
        [one, other, last, ..] if [one, other, last].iter().all(|part| part.digits == 2) => {
            Age::Date(values)
        }
        _ => Age::Count(values),
    }
}

const SEPARATORS: &[char] = &['.', '-', '_', ':', '@', '+', ' '];
const ZONES: [&str; 5] = ["t", "z", "w", "utc", "gmt"];
const MONTHS: [&str; 12] = [
    "january",
    "february",
    "march",
    "april",
    "may",
    "june",
    "july",
    "august",
    "september",
    "october",
    "november",
    "december",
];
